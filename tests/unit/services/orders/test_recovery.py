from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate, StoredCertificate
from acme_manager.ports.issuance import PlacedOrder
from acme_manager.services.orders.records import OrderRecord
from acme_manager.services.orders.recovery import RecoveryAction, choose_recovery_action, find_replaced_leaf

WANTED = Certificate(owner="alice", issuer="test", domain="example.com", labels="env=test")
LEFT = OrderRecord(certificate=WANTED, csr=b"csr", expected=3, order=PlacedOrder("https://ca.test/order/1"))


@pytest.mark.parametrize(
    ("changes", "version", "gone", "expected"),
    [
        ({}, 3, False, RecoveryAction.RESUME),
        ({"labels": "env=prod"}, 3, False, RecoveryAction.RESUME),
        ({"san": "www.example.com"}, 3, False, RecoveryAction.ABANDON),
        ({}, 4, False, RecoveryAction.FINISH),
        ({"san": "www.example.com"}, 4, False, RecoveryAction.FINISH),
        ({}, 4, True, RecoveryAction.RESUME),  # its certificate was deleted, and is wanted again
        ({}, 2, False, RecoveryAction.ABANDON),  # storage has been restored from before the order
    ],
)
def test_an_order_that_was_left_goes_on_only_for_what_it_was_placed(
    changes: dict[str, str], version: int, gone: bool, expected: RecoveryAction
) -> None:
    assert choose_recovery_action(LEFT, replace(WANTED, **changes), version, is_deleted=gone) is expected


@pytest.mark.parametrize(
    ("changes", "replaces"),
    [({}, True), ({"san": "b.example"}, True), ({"moved_to": "other"}, False), ({"domain": "b.example"}, False)],
)
def test_a_ca_is_told_that_its_own_certificate_for_one_of_the_names_is_replaced(
    changes: dict[str, str], replaces: bool
) -> None:
    leaf, issuer = ("-----BEGIN CERTIFICATE-----\nMA==\n-----END CERTIFICATE-----\n" for _ in range(2))
    current = StoredCertificate(certificate=WANTED, cert=leaf + issuer)
    assert find_replaced_leaf(replace(WANTED, **changes), current) == (leaf if replaces else "")
    assert find_replaced_leaf(replace(WANTED, **changes), None) == ""
    assert find_replaced_leaf(WANTED, StoredCertificate(certificate=WANTED, cert="of another program")) == ""
