from __future__ import annotations

from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.bulk_operation import (
    Operation,
    OperationKind,
    Selector,
    check_selector,
    instant_of,
    key_type_of,
    revocation_of,
)
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.renewal_plan import RenewalState
from acme_manager.domain.request import Reason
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
    assert Selector(**{field: those}).matches(SHOP, RenewalState(), ISSUED)
    assert not Selector(**{field: others}).matches(SHOP, RenewalState(), ISSUED)


def test_a_key_that_nobody_has_seen_yet_is_of_the_type_that_was_asked_for() -> None:
    new = replace(SHOP, encryption="")
    assert [key_type_of(one) for one in (new, replace(new, key_type="RSA2048"))] == ["ec256", "rsa2048"]


@pytest.mark.parametrize("field", ["issuers", "owners", "names", "key_types", "serials", "labels"])
def test_a_script_whose_variable_is_empty_selects_nothing(field: str) -> None:
    with pytest.raises(InvalidRequest, match=f"'{field}' has an empty value"):
        check_selector(Selector(**{field: ("x", " ")}))  # type: ignore[arg-type]


def test_an_instant_has_an_offset() -> None:
    assert instant_of("", "since") == 0
    assert instant_of("2025-11-24T17:00:00+01:00", "since") == ISSUED
    for text in ("2025-11-24T16:00:00", "soon"):
        with pytest.raises(InvalidRequest, match="must be a time like"):
            instant_of(text, "since")


def test_a_selection_has_no_patterns_that_take_too_long() -> None:
    check_selector(Selector(all=True))
    with pytest.raises(InvalidRequest, match="nothing is selected"):
        check_selector(Selector())
    with pytest.raises(InvalidRequest, match="selects everything"):
        check_selector(Selector(all=True, names=("*",)))
    with pytest.raises(InvalidRequest):
        check_selector(Selector(names=tuple(f"*x{number}*" for number in range(5000))))


def test_an_operation_that_renews_or_revokes_wants_the_old_certificate_revoked_for_its_reason() -> None:
    def wants(**changes: Any) -> Reason | None:
        at = ISSUED + 1
        one = Operation(id="1", kind=OperationKind.RENEW, selector=Selector(all=True), started_at=at, total=1, since=at)
        return revocation_of([attrs.evolve(one, **changes)], SHOP, RenewalState())

    assert wants() is None
    assert wants(revoke=True) is Reason.superseded
    assert wants(kind=OperationKind.REVOKE, reason=Reason.keyCompromise) is Reason.keyCompromise


def test_an_operation_has_the_certificates_of_acme_clients_replaced_and_then_ends_them() -> None:
    """Here it names one of two that a client uses beside the current one."""
    used = replace(SHOP, acme_account="x", others=f"a1:1:{ISSUED + 9},b2:1:{ISSUED + 9}")
    selector = Selector(serials=("a1",), issuers=("le",))
    renewal = Operation(id="1", kind=OperationKind.REPLACE, selector=selector, started_at=ISSUED + 1, total=1, since=0)
    assert renewal.awaits(used, ISSUED) == renewal.awaits(replace(used, moved_to="other"), ISSUED) == {"a1"}
    assert renewal.awaits(replace(used, acme_account=""), ISSUED) == set()
    assert attrs.evolve(renewal, selector=Selector(all=True)).awaits(used, ISSUED) == set(), "it names none"
    elsewhere = replace(used, acme_account="")
    assert renewal.ends(used, ISSUED) == renewal.ends(elsewhere, ISSUED) == set()
    revoking = attrs.evolve(renewal, revoke=True)
    assert (revoking.ends(used, ISSUED), revoking.ends(elsewhere, ISSUED)) == (set(), {"a1"})
    revocation = attrs.evolve(renewal, kind=OperationKind.REVOKE)
    assert (revocation.awaits(used, ISSUED), revocation.ends(used, ISSUED)) == (set(), {"a1"})
    assert revocation.ends(used, ISSUED + 10) == set()


def test_a_key_that_a_client_makes_stays_when_a_type_has_to_go_and_not_when_others_know_it() -> None:
    made_there, selector = replace(SHOP, acme_account="x"), Selector(all=True)
    one = Operation(id="1", kind=OperationKind.REPLACE, selector=selector, started_at=ISSUED + 1, total=1, since=0)
    typed = attrs.evolve(one, new_key_type="ec256")
    assert typed.spares(made_there)
    assert not typed.covers(made_there, RenewalState())
    assert typed.covers(SHOP, RenewalState())
    assert attrs.evolve(typed, reason=Reason.keyCompromise).covers(made_there, RenewalState())
