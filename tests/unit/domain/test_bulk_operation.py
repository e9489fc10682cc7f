from __future__ import annotations

from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.bulk_operation import (
    BulkOperation,
    BulkOperationKind,
    CertificateSelector,
    find_required_revocation_reason,
    get_key_type,
    parse_rfc3339_to_milliseconds,
    validate_selector,
)
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.renewal_plan import RenewalState
from acme_manager.domain.request import RevocationReason
from acme_manager.errors import InvalidRequest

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
    ("field", "those", "others"),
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
def test_a_field_selects_the_certificates_that_have_what_it_says(field: str, those: Any, others: Any) -> None:
    assert CertificateSelector(**{field: those}).matches(SHOP, RenewalState(), ISSUED)
    assert not CertificateSelector(**{field: others}).matches(SHOP, RenewalState(), ISSUED)


def test_a_key_that_nobody_has_seen_yet_is_of_the_type_that_was_asked_for() -> None:
    new = replace(SHOP, encryption="")
    assert [get_key_type(one) for one in (new, replace(new, key_type="RSA2048"))] == ["ec256", "rsa2048"]


@pytest.mark.parametrize("field", ["issuers", "owners", "names", "key_types", "serials", "labels"])
def test_a_script_whose_variable_is_empty_selects_nothing(field: str) -> None:
    with pytest.raises(InvalidRequest, match=f"'{field}' has an empty value"):
        validate_selector(CertificateSelector(**{field: ("x", " ")}))  # type: ignore[arg-type]


def test_an_instant_has_an_offset() -> None:
    assert parse_rfc3339_to_milliseconds("", "since") == 0
    assert parse_rfc3339_to_milliseconds("2025-11-24T17:00:00+01:00", "since") == ISSUED
    for text in ("2025-11-24T16:00:00", "soon"):
        with pytest.raises(InvalidRequest, match="must be a time like"):
            parse_rfc3339_to_milliseconds(text, "since")


def test_a_selection_has_no_patterns_that_take_too_long() -> None:
    validate_selector(CertificateSelector(all=True))
    with pytest.raises(InvalidRequest, match="nothing is selected"):
        validate_selector(CertificateSelector())
    with pytest.raises(InvalidRequest, match="selects everything"):
        validate_selector(CertificateSelector(all=True, names=("*",)))
    with pytest.raises(InvalidRequest):
        validate_selector(CertificateSelector(names=tuple(f"*x{number}*" for number in range(5000))))


def test_an_operation_that_renews_or_revokes_wants_the_old_certificate_revoked_for_its_reason() -> None:
    def wants(**changes: Any) -> RevocationReason | None:
        at = ISSUED + 1
        one = BulkOperation(
            id="1",
            kind=BulkOperationKind.RENEW,
            selector=CertificateSelector(all=True),
            started_at=at,
            total=1,
            since=at,
        )
        return find_required_revocation_reason([attrs.evolve(one, **changes)], SHOP, RenewalState())

    assert wants() is None
    assert wants(revoke=True) is RevocationReason.superseded
    assert wants(kind=BulkOperationKind.REVOKE, reason=RevocationReason.keyCompromise) is RevocationReason.keyCompromise


def test_an_operation_has_the_certificates_of_acme_clients_replaced_and_then_ends_them() -> None:
    """Here it names one of two that a client uses beside the current one."""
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


def test_a_key_that_a_client_makes_stays_when_a_type_has_to_go_and_not_when_others_know_it() -> None:
    made_there, selector = replace(SHOP, acme_account="x"), CertificateSelector(all=True)
    one = BulkOperation(
        id="1", kind=BulkOperationKind.REPLACE, selector=selector, started_at=ISSUED + 1, total=1, since=0
    )
    typed = attrs.evolve(one, new_key_type="ec256")
    assert typed.should_skip_key_type_change(made_there)
    assert not typed.is_pending_for(made_there, RenewalState())
    assert typed.is_pending_for(SHOP, RenewalState())
    assert attrs.evolve(typed, reason=RevocationReason.keyCompromise).is_pending_for(made_there, RenewalState())
