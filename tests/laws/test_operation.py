"""What holds of operations on many certificates, whatever is selected."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import attrs
import msgspec
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.domain.bulk_operation import (
    Failure,
    Operation,
    OperationKind,
    OperationState,
    Selector,
    check_selector,
    demands_on,
    issued_at,
    wanted_early,
)
from acme_manager.domain.certificate import Certificate, quoted
from acme_manager.domain.rate_limits import Limit
from acme_manager.domain.renewal_plan import RenewalState, Suggestion
from acme_manager.domain.request import Reason
from acme_manager.domain.sizes import SELECTION_TEXT
from acme_manager.domain.times import format_time
from acme_manager.errors import InvalidRequest

BEGAN = 1_764_000_000_000
_AT = datetime.fromtimestamp(BEGAN / 1000, UTC)
_moments = st.integers(BEGAN - 10**9, BEGAN + 10**9)


def _some(*values: str) -> st.SearchStrategy[tuple[str, ...]]:
    return st.lists(st.sampled_from(values), max_size=2).map(tuple)


selectors = st.just(Selector(all=True)) | st.builds(
    Selector,
    issuers=_some("le", "zero"),
    owners=_some("web", "mail"),
    names=_some("*.example", "www.*", "a[", "shop"),
    key_types=_some("ec256", "rsa2048"),
    serials=_some("1f", "2"),
    labels=_some("team", "team=web", "team=", "x=1=2"),
    ari=st.booleans(),
    issued_before=st.sampled_from((0, BEGAN, BEGAN - 10**8)),
)
operations = st.builds(
    Operation,
    id=st.sampled_from(("1", "2", "3")),
    kind=st.sampled_from(OperationKind),
    selector=selectors,
    revoke=st.booleans(),
    reason=st.sampled_from((None, *Reason)),
    same_key=st.booleans(),
    new_key_type=st.sampled_from(("", "ec256")),
    until=st.one_of(st.just(0), _moments),
    calm=st.booleans(),
    started_at=_moments,
    state=st.sampled_from(OperationState),
    total=st.integers(0, 9),
    since=_moments,
    failures=st.lists(st.builds(Failure, key=st.text(), cause=st.text(), error=st.text()), max_size=2).map(tuple),
)
certificates = st.builds(
    Certificate,
    owner=st.sampled_from(("web", "mail")),
    issuer=st.sampled_from(("le", "zero")),
    issued_by=st.sampled_from(("", "zero")),
    domain=st.sampled_from(("www.example", "shop.example", "*.example")),
    san=st.sampled_from(("", "a.example, b.test")),
    name=st.sampled_from(("", "shop")),
    quoted_csr=st.sampled_from(("", "LS0t")).map(quoted),
    labels=st.sampled_from(("", "team=web", "team=mail,x=1")),
    encryption=st.sampled_from(("", "ECDSA-256", "RSA-2048")),
    serial=st.sampled_from(("1f", "2", "")),
    fingerprint=st.just("f"),
    expires=st.sampled_from(("", format_time(_AT + timedelta(days=60)))),
    issued_at=st.one_of(st.just(0), _moments),
)
states = st.builds(
    RenewalState,
    leaf=st.sampled_from(("f", "another")),
    ari=st.one_of(
        st.none(),
        st.integers(-(10**6), 10**6).map(
            lambda seconds: Suggestion(
                start=_AT + timedelta(seconds=seconds), end=_AT + timedelta(seconds=seconds + 3600)
            )
        ),
    ),
)


@given(operations, certificates, states)
def test_what_was_made_since_it_began_is_never_touched_again(
    operation: Operation, certificate: Certificate, state: RenewalState
) -> None:
    renewed = replace(certificate, issued_at=operation.started_at)
    assert not operation.covers(renewed, state)
    assert demands_on([operation], renewed, state) == demands_on([], renewed, state)


@given(operations, certificates, states)
def test_every_field_that_says_something_can_only_make_a_selection_smaller(
    operation: Operation, certificate: Certificate, state: RenewalState
) -> None:
    if operation.covers(certificate, state):
        for field in attrs.fields(Selector):
            nothing: dict[str, Any] = {field.name: field.default}
            wider = attrs.evolve(operation.selector, **nothing)
            assert attrs.evolve(operation, selector=wider).covers(certificate, state)


@given(st.lists(operations, max_size=3), certificates, states)
def test_nothing_is_both_renewed_and_held_back_and_what_is_over_or_paused_renews_nothing(
    found: list[Operation], certificate: Certificate, state: RenewalState
) -> None:
    asked = demands_on(found, certificate, state)
    assert not (asked.forced and asked.held)
    if asked.forced:
        assert any(one.state is OperationState.RUNNING and one.covers(certificate, state) for one in found)
    assert demands_on([one for one in found if not one.state.over], certificate, state) == asked
    if asked.new_key:
        assert certificate.csr
        assert asked.held


@given(operations, certificates, states)
def test_a_leaked_key_is_never_used_again_by_itself(
    operation: Operation, certificate: Certificate, state: RenewalState
) -> None:
    leaked = attrs.evolve(
        operation,
        kind=OperationKind.REPLACE,
        revoke=True,
        reason=Reason.keyCompromise,
        same_key=False,
        state=OperationState.RUNNING,
    )
    assume(leaked.covers(certificate, state))
    asked = demands_on([leaked], certificate, state)
    assert bool(asked.forced) is not bool(certificate.csr)
    assert asked.revoke is Reason.keyCompromise


@given(operations)
def test_a_record_says_the_same_after_it_was_stored(operation: Operation) -> None:
    assert msgspec.json.decode(msgspec.json.encode(operation), type=Operation) == operation


@given(st.lists(st.tuples(st.sampled_from(OperationState), st.integers(0, 10**6)), max_size=8))
def test_pauses_are_no_time_and_nothing_leaves_an_end(steps: list[tuple[OperationState, int]]) -> None:
    now, ran = BEGAN, 0
    operation = Operation(
        id="1", kind=OperationKind.RENEW, selector=Selector(all=True), started_at=now, total=1, since=now
    )
    assert operation.active_at(now - 5) == 0, "another leader's clock"
    for state, later in steps:
        now += later
        ran += later if operation.state is OperationState.RUNNING else 0
        before = operation
        try:
            operation = operation.moved_to(state, now)
        except ValueError:
            continue
        assert not before.state.over
        assert (operation.ended_at == now) is state.over
    assert operation.active_at(now) == ran


@given(
    st.builds(Limit, st.integers(1, 300), st.sampled_from((60.0, 10_800.0, 604_800.0))),
    st.timedeltas(timedelta(days=-9), timedelta(days=9)),
    st.integers(1, 40),
    st.sampled_from((0, 0.1)),
)
def test_the_time_that_is_foretold_is_what_it_takes_to_spend_one_token_after_the_other(
    limit: Limit, full: timedelta, count: int, keep: float
) -> None:
    at, full_at = _AT, _AT + min(full, limit.interval * limit.count)
    foretold = limit.wait(full_at, at, count, keep=keep)
    for number in range(count):
        at += limit.wait(full_at, at, keep=keep)
        if number < count - 1:
            full_at = limit.spend(full_at, at)
    assert foretold <= at - _AT <= foretold + limit.lag * count


def test_a_ca_wants_early_what_it_wants_by_now_or_in_the_first_half_of_its_life() -> None:
    certificate = Certificate(issued_at=BEGAN, expires=format_time(_AT + timedelta(days=90)))
    for day, early in ((0, True), (1, True), (43, True), (45, False)):
        start = _AT + timedelta(days=day)
        state = RenewalState(ari=Suggestion(start=start, end=start + timedelta(days=1)))
        assert wanted_early(certificate, state, BEGAN) is early
        assert not wanted_early(replace(certificate, expires=""), state, BEGAN - 10**10)
    assert not wanted_early(certificate, RenewalState(), BEGAN)


def test_a_certificate_that_was_ordered_too_early_for_an_operation_is_still_covered_by_it() -> None:
    leaked = Operation(
        id="7",
        kind=OperationKind.REPLACE,
        selector=Selector(all=True),
        revoke=True,
        reason=Reason.keyCompromise,
        started_at=BEGAN,
        total=1,
        since=BEGAN,
    )
    new = Certificate(owner="web", domain="www.example", quoted_csr=quoted("LS0t"))
    assert demands_on([leaked], new, RenewalState()).new_key == "7"
    assert issued_at([leaked], new, RenewalState(), BEGAN + 5000, ()) == BEGAN - 1
    assert issued_at([leaked], new, RenewalState(), BEGAN - 5000, ("7",)) == BEGAN
    usual = attrs.evolve(leaked, id="8", reason=Reason.superseded)
    assert demands_on([usual, leaked], Certificate(), RenewalState()).revoke is Reason.keyCompromise
    paused = attrs.evolve(leaked, state=OperationState.PAUSED, new_key_type="rsa4096")
    assert issued_at([paused], Certificate(), RenewalState(), BEGAN + 5000, ("7",)) == BEGAN - 1


def test_what_is_replaced_gets_the_type_of_key_that_is_wanted() -> None:
    one = Operation(
        id="7",
        kind=OperationKind.REPLACE,
        selector=Selector(all=True),
        new_key_type="ec256",
        started_at=BEGAN,
        total=1,
        since=BEGAN,
    )
    asked = demands_on([one], Certificate(issued_at=BEGAN - 1), RenewalState())
    assert (asked.forced, asked.new_key_type) == ("bulk operation 7: replace", "ec256")
    assert (asked.turn, asked.calm, asked.move_to) == (0, False, "")
    both = [attrs.evolve(one, id="8", new_key_type=""), one]
    assert demands_on(both, Certificate(issued_at=BEGAN - 1), RenewalState()).new_key_type == "ec256"


def test_what_is_moved_has_its_turn_in_the_time_that_there_is() -> None:
    end = BEGAN + 10**9
    one = Operation(
        id="7",
        kind=OperationKind.MOVE,
        selector=Selector(all=True),
        to="zero",
        until=end,
        calm=True,
        started_at=BEGAN,
        total=1,
        since=BEGAN,
    )
    asked = [demands_on([one], Certificate(domain=f"{name}.example"), RenewalState()) for name in range(20)]
    assert {(each.calm, each.move_to) for each in asked} == {(True, "zero")}
    assert demands_on([attrs.evolve(one, until=0)], Certificate(), RenewalState()).turn == BEGAN, "so it is calm"
    assert not one.covers(Certificate(issuer="zero"), RenewalState()), "it is there already"
    new = Certificate(issuer="le")
    assert [issued_at([one], new, RenewalState(), end, heeded) for heeded in ((), ("7",))] == [BEGAN - 1, end]
    assert BEGAN <= min(each.turn for each in asked) < BEGAN + 10**9 / 2 < max(each.turn for each in asked) < end


def test_a_selection_has_room_for_so_many_texts_together() -> None:
    check_selector(Selector(serials=("a" * (SELECTION_TEXT - 1), "b")))
    with pytest.raises(InvalidRequest, match="split it into several operations"):
        check_selector(Selector(serials=("a" * SELECTION_TEXT,), owners=("b",)))
