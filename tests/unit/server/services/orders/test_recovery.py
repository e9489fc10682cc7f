from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.recovery import RecoveryAction, choose_recovery_action, find_replaced_leaf

CERTIFICATE = Certificate(owner="alice", issuer="test", domain="example.com", labels="env=test")
LEFT = OrderRecord(certificate=CERTIFICATE, csr=b"csr", expected=3, order=PlacedOrder("https://ca.test/order/1"))


@pytest.mark.parametrize(
    ("changes", "version", "deleted", "expected"),
    [
        ({}, 3, False, RecoveryAction.RESUME),
        ({"labels": "env=prod"}, 3, False, RecoveryAction.RESUME),
        ({"san": "www.example.com"}, 3, False, RecoveryAction.ABANDON),
        ({}, 4, False, RecoveryAction.FINISH),
        ({"san": "www.example.com"}, 4, False, RecoveryAction.FINISH),
        ({}, 4, True, RecoveryAction.RESUME),  # its certificate was deleted and requested again
        ({}, 2, False, RecoveryAction.ABANDON),  # storage has been restored from before the order
    ],
)
def test_leftover_order_is_resumed_only_for_its_original_request(
    changes: dict[str, str], version: int, deleted: bool, expected: RecoveryAction
) -> None:
    assert choose_recovery_action(LEFT, replace(CERTIFICATE, **changes), version, is_deleted=deleted) is expected


@pytest.mark.parametrize(
    ("changes", "replaces"),
    [({}, True), ({"san": "b.example"}, True), ({"moved_to": "other"}, False), ({"domain": "b.example"}, False)],
)
def test_replaces_is_sent_for_a_certificate_of_the_same_ca_with_a_shared_name(
    changes: dict[str, str], replaces: bool
) -> None:
    leaf, issuer = ("-----BEGIN CERTIFICATE-----\nMA==\n-----END CERTIFICATE-----\n" for _ in range(2))
    current = StoredCertificate(certificate=CERTIFICATE, cert=leaf + issuer)
    assert find_replaced_leaf(replace(CERTIFICATE, **changes), current) == (leaf if replaces else "")
    assert find_replaced_leaf(replace(CERTIFICATE, **changes), None) == ""
    assert find_replaced_leaf(CERTIFICATE, StoredCertificate(certificate=CERTIFICATE, cert="of another program")) == ""
