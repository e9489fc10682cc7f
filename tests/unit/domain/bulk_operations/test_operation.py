from __future__ import annotations

from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    CertificateSelector,
    compute_bulk_requirements,
    get_key_type,
    validate_selector,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import parse_rfc3339_to_milliseconds

ISSUED = 1_764_000_000_000
SHOP = Certificate(
    owner="web",
    issuer="le",
    issued_by="zero",
    name="shop",
    domain="shop.example",
    san="www.example,shop.test",
    labels="team=web,env=prod",
    encryption="ECDSA-256",
    serial="01f",
    expires="2026-02-22 12:00:00 +0000 UTC",
    issued_at=ISSUED,
)


@pytest.mark.parametrize(
    ("field", "matching", "not_matching"),
    [
        ("issuers", ("le",), ("other",)),
        ("issuers", ("other", "zero"), ("other",)),
        ("owners", ("mail", "web"), ("mail",)),
        ("names", ("*.test",), ("*.other",)),
        ("names", ("shop",), ("sho",)),
        ("key_types", ("rsa2048", "ec256"), ("rsa2048",)),
        ("serials", ("1f",), ("1",)),
        ("labels", ("team=web", "env"), ("team=web", "site")),
        ("issued_before", ISSUED + 1, ISSUED),
    ],
)
def test_selector_field_matches_certificates(field: str, matching: Any, not_matching: Any) -> None:
    assert CertificateSelector(**{field: matching}).matches(SHOP, RenewalState(), ISSUED)
    assert not CertificateSelector(**{field: not_matching}).matches(SHOP, RenewalState(), ISSUED)


def test_key_type_falls_back_to_requested_type() -> None:
    new = replace(SHOP, encryption="")
    assert [get_key_type(certificate) for certificate in (new, replace(new, key_type="RSA2048"))] == [
        "ec256",
        "rsa2048",
    ]


@pytest.mark.parametrize("field", ["issuers", "owners", "names", "key_types", "serials", "labels"])
def test_empty_selector_value_is_rejected(field: str) -> None:
    with pytest.raises(InvalidRequest, match=f"'{field}' has an empty value"):
        validate_selector(CertificateSelector(**{field: ("x", " ")}))  # type: ignore[arg-type]


def test_timestamp_requires_utc_offset() -> None:
    assert parse_rfc3339_to_milliseconds("", "since") == 0
    assert parse_rfc3339_to_milliseconds("2025-11-24T17:00:00+01:00", "since") == ISSUED
    for text in ("2025-11-24T16:00:00", "soon"):
        with pytest.raises(InvalidRequest, match="must be a time like"):
            parse_rfc3339_to_milliseconds(text, "since")


def test_selector_must_not_be_empty_contradictory_or_too_complex() -> None:
    validate_selector(CertificateSelector(all=True))
    with pytest.raises(InvalidRequest, match="nothing is selected"):
        validate_selector(CertificateSelector())
    with pytest.raises(InvalidRequest, match="selects everything"):
        validate_selector(CertificateSelector(all=True, names=("*",)))
    with pytest.raises(InvalidRequest):
        validate_selector(CertificateSelector(names=tuple(f"*x{number}*" for number in range(5000))))


def test_required_revocation_reason_follows_operation_kind() -> None:
    def required_reason(**changes: Any) -> RevocationReason | None:
        at = ISSUED + 1
        operation = BulkOperation(
            id="1",
            kind=BulkOperationKind.RENEW,
            selector=CertificateSelector(all=True),
            started_at=at,
            total=1,
            since=at,
        )
        return compute_bulk_requirements([attrs.evolve(operation, **changes)], SHOP, RenewalState()).revoke

    assert required_reason() is None
    assert required_reason(revoke=True) is RevocationReason.superseded
    assert (
        required_reason(kind=BulkOperationKind.REVOKE, reason=RevocationReason.keyCompromise)
        is RevocationReason.keyCompromise
    )


def test_acme_client_certificates_are_revoked_only_after_replacement() -> None:
    """The selector names one of two certificates that a client uses in addition to the current one."""
    used = replace(SHOP, acme_account="x", others=f"a1:1:{ISSUED + 9},b2:1:{ISSUED + 9}")
    selector = CertificateSelector(serials=("a1",), issuers=("le",))
    renewal = BulkOperation(
        id="1", kind=BulkOperationKind.REPLACE, selector=selector, started_at=ISSUED + 1, total=1, since=0
    )
    assert (
        renewal.find_serials_awaiting_renewal(used, ISSUED)
        == renewal.find_serials_awaiting_renewal(replace(used, moved_to="other"), ISSUED)
        == {"a1"}
    )
    assert renewal.find_serials_awaiting_renewal(replace(used, acme_account=""), ISSUED) == set()
    assert (
        attrs.evolve(renewal, selector=CertificateSelector(all=True)).find_serials_awaiting_renewal(used, ISSUED)
        == set()
    ), "it names none"
    elsewhere = replace(used, acme_account="")
    assert renewal.find_serials_to_revoke(used, ISSUED) == renewal.find_serials_to_revoke(elsewhere, ISSUED) == set()
    revoking = attrs.evolve(renewal, revoke=True)
    assert (revoking.find_serials_to_revoke(used, ISSUED), revoking.find_serials_to_revoke(elsewhere, ISSUED)) == (
        set(),
        {"a1"},
    )
    revocation = attrs.evolve(renewal, kind=BulkOperationKind.REVOKE)
    assert (
        revocation.find_serials_awaiting_renewal(used, ISSUED),
        revocation.find_serials_to_revoke(used, ISSUED),
    ) == (set(), {"a1"})
    assert revocation.find_serials_to_revoke(used, ISSUED + 10) == set()


def test_key_type_change_skips_client_keys_unless_compromised() -> None:
    with_client_key = replace(SHOP, acme_account="x")
    selector = CertificateSelector(all=True)
    operation = BulkOperation(
        id="1", kind=BulkOperationKind.REPLACE, selector=selector, started_at=ISSUED + 1, total=1, since=0
    )
    typed = attrs.evolve(operation, new_key_type="ec256")
    assert typed.should_skip_key_type_change(with_client_key)
    assert not typed.is_pending_for(with_client_key, RenewalState())
    assert typed.is_pending_for(SHOP, RenewalState())
    assert attrs.evolve(typed, reason=RevocationReason.keyCompromise).is_pending_for(with_client_key, RenewalState())
