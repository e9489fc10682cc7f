"""Properties of bulk operations for any selection."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import attrs
import msgspec
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationFailure,
    BulkOperationKind,
    BulkOperationState,
    CertificateSelector,
    compute_bulk_requirements,
    compute_effective_issue_time,
    is_early_renewal_requested,
    validate_selector,
)
from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit
from acme_manager.domain.limits.sizes import MAX_SELECTION_BYTES
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import format_go_time

BEGAN = 1_764_000_000_000
_AT = datetime.fromtimestamp(BEGAN / 1000, UTC)
_moments = st.integers(BEGAN - 10**9, BEGAN + 10**9)


def _some(*values: str) -> st.SearchStrategy[tuple[str, ...]]:
    return st.lists(st.sampled_from(values), max_size=2).map(tuple)


selectors = st.just(CertificateSelector(all=True)) | st.builds(
    CertificateSelector,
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
    BulkOperation,
    id=st.sampled_from(("1", "2", "3")),
    kind=st.sampled_from(BulkOperationKind),
    selector=selectors,
    revoke=st.booleans(),
    reason=st.sampled_from((None, *RevocationReason)),
    same_key=st.booleans(),
    new_key_type=st.sampled_from(("", "ec256")),
    until=st.one_of(st.just(0), _moments),
    calm=st.booleans(),
    started_at=_moments,
    state=st.sampled_from(BulkOperationState),
    total=st.integers(0, 9),
    since=_moments,
    failures=st.lists(st.builds(BulkOperationFailure, key=st.text(), cause=st.text(), error=st.text()), max_size=2).map(
        tuple
    ),
)
certificates = st.builds(
    Certificate,
    owner=st.sampled_from(("web", "mail")),
    issuer=st.sampled_from(("le", "zero")),
    issued_by=st.sampled_from(("", "zero")),
    domain=st.sampled_from(("www.example", "shop.example", "*.example")),
    san=st.sampled_from(("", "a.example, b.test")),
    name=st.sampled_from(("", "shop")),
    quoted_csr=st.sampled_from(("", "LS0t")).map(encode_quoted_text),
    labels=st.sampled_from(("", "team=web", "team=mail,x=1")),
    encryption=st.sampled_from(("", "ECDSA-256", "RSA-2048")),
    serial=st.sampled_from(("1f", "2", "")),
    fingerprint=st.just("f"),
    expires=st.sampled_from(("", format_go_time(_AT + timedelta(days=60)))),
    issued_at=st.one_of(st.just(0), _moments),
)
states = st.builds(
    RenewalState,
    leaf=st.sampled_from(("f", "another")),
    ari=st.one_of(
        st.none(),
        st.integers(-(10**6), 10**6).map(
            lambda seconds: AriRenewalWindow(
                start=_AT + timedelta(seconds=seconds), end=_AT + timedelta(seconds=seconds + 3600)
            )
        ),
    ),
)


@given(operations, certificates, states)
def test_certificate_issued_after_start_is_never_touched(
    operation: BulkOperation, certificate: Certificate, state: RenewalState
) -> None:
    renewed = replace(certificate, issued_at=operation.started_at)
    assert not operation.is_pending_for(renewed, state)
    assert compute_bulk_requirements([operation], renewed, state) == compute_bulk_requirements([], renewed, state)


@given(operations, certificates, states)
def test_each_filter_only_narrows_selection(
    operation: BulkOperation, certificate: Certificate, state: RenewalState
) -> None:
    if operation.is_pending_for(certificate, state):
        for field in attrs.fields(CertificateSelector):
            nothing: dict[str, Any] = {field.name: field.default}
            wider = attrs.evolve(operation.selector, **nothing)
            assert attrs.evolve(operation, selector=wider).is_pending_for(certificate, state)


@given(st.lists(operations, max_size=3), certificates, states)
def test_nothing_is_both_renewed_and_held_and_inactive_operations_renew_nothing(
    bulk_operations: list[BulkOperation], certificate: Certificate, state: RenewalState
) -> None:
    requirements = compute_bulk_requirements(bulk_operations, certificate, state)
    assert not (requirements.force_reason and requirements.hold_reason)
    if requirements.force_reason:
        assert any(
            operation.state is BulkOperationState.RUNNING and operation.is_pending_for(certificate, state)
            for operation in bulk_operations
        )
    assert (
        compute_bulk_requirements(
            [operation for operation in bulk_operations if not operation.state.is_final], certificate, state
        )
        == requirements
    )
    if requirements.new_key:
        assert certificate.csr
        assert requirements.hold_reason


@given(operations, certificates, states)
def test_leaked_key_is_never_reused_automatically(
    operation: BulkOperation, certificate: Certificate, state: RenewalState
) -> None:
    leaked = attrs.evolve(
        operation,
        kind=BulkOperationKind.REPLACE,
        revoke=True,
        reason=RevocationReason.keyCompromise,
        same_key=False,
        state=BulkOperationState.RUNNING,
    )
    assume(leaked.is_pending_for(certificate, state))
    requirements = compute_bulk_requirements([leaked], certificate, state)
    assert bool(requirements.force_reason) is not bool(certificate.csr)
    assert requirements.revoke is RevocationReason.keyCompromise


@given(operations)
def test_operation_record_round_trips(operation: BulkOperation) -> None:
    assert msgspec.json.decode(msgspec.json.encode(operation), type=BulkOperation) == operation


@given(st.lists(st.tuples(st.sampled_from(BulkOperationState), st.integers(0, 10**6)), max_size=8))
def test_paused_time_does_not_count_and_final_states_are_final(steps: list[tuple[BulkOperationState, int]]) -> None:
    now, ran = BEGAN, 0
    operation = BulkOperation(
        id="1", kind=BulkOperationKind.RENEW, selector=CertificateSelector(all=True), started_at=now, total=1, since=now
    )
    assert operation.compute_running_time(now - 5) == 0, "another leader's clock"
    for state, later in steps:
        now += later
        ran += later if operation.state is BulkOperationState.RUNNING else 0
        before = operation
        try:
            operation = operation.transition_to(state, now)
        except ValueError:
            continue
        assert not before.state.is_final
        assert (operation.ended_at == now) is state.is_final
    assert operation.compute_running_time(now) == ran


@given(
    st.builds(TokenBucketLimit, st.integers(1, 300), st.sampled_from((60.0, 10_800.0, 604_800.0))),
    st.timedeltas(timedelta(days=-9), timedelta(days=9)),
    st.integers(1, 40),
    st.sampled_from((0, 0.1)),
)
def test_estimated_duration_matches_spending_tokens_one_by_one(
    limit: TokenBucketLimit, full: timedelta, count: int, keep: float
) -> None:
    at, full_at = _AT, _AT + min(full, limit.interval * limit.count)
    foretold = limit.compute_wait_for_tokens(full_at, at, count, reserve=keep)
    for number in range(count):
        at += limit.compute_wait_for_tokens(full_at, at, reserve=keep)
        if number < count - 1:
            full_at = limit.spend_token(full_at, at)
    assert foretold == at - _AT


def test_a_ca_wants_early_what_it_wants_by_now_or_in_the_first_half_of_its_life() -> None:
    certificate = Certificate(issued_at=BEGAN, expires=format_go_time(_AT + timedelta(days=90)))
    for day, early in ((0, True), (1, True), (43, True), (45, False)):
        start = _AT + timedelta(days=day)
        state = RenewalState(ari=AriRenewalWindow(start=start, end=start + timedelta(days=1)))
        assert is_early_renewal_requested(certificate, state, BEGAN) is early
        assert not is_early_renewal_requested(replace(certificate, expires=""), state, BEGAN - 10**10)
    assert not is_early_renewal_requested(certificate, RenewalState(), BEGAN)


def test_a_certificate_that_was_ordered_too_early_for_an_operation_is_still_covered_by_it() -> None:
    leaked = BulkOperation(
        id="7",
        kind=BulkOperationKind.REPLACE,
        selector=CertificateSelector(all=True),
        revoke=True,
        reason=RevocationReason.keyCompromise,
        started_at=BEGAN,
        total=1,
        since=BEGAN,
    )
    new = Certificate(owner="web", domain="www.example", quoted_csr=encode_quoted_text("LS0t"))
    assert compute_bulk_requirements([leaked], new, RenewalState()).new_key == "7"
    assert compute_effective_issue_time([leaked], new, RenewalState(), BEGAN + 5000, ()) == BEGAN - 1
    assert compute_effective_issue_time([leaked], new, RenewalState(), BEGAN - 5000, ("7",)) == BEGAN
    usual = attrs.evolve(leaked, id="8", reason=RevocationReason.superseded)
    assert (
        compute_bulk_requirements([usual, leaked], Certificate(), RenewalState()).revoke
        is RevocationReason.keyCompromise
    )
    paused = attrs.evolve(leaked, state=BulkOperationState.PAUSED, new_key_type="rsa4096")
    assert compute_effective_issue_time([paused], Certificate(), RenewalState(), BEGAN + 5000, ("7",)) == BEGAN - 1


def test_replacement_gets_requested_key_type() -> None:
    operation = BulkOperation(
        id="7",
        kind=BulkOperationKind.REPLACE,
        selector=CertificateSelector(all=True),
        new_key_type="ec256",
        started_at=BEGAN,
        total=1,
        since=BEGAN,
    )
    requirements = compute_bulk_requirements([operation], Certificate(issued_at=BEGAN - 1), RenewalState())
    assert (requirements.force_reason, requirements.new_key_type) == ("key replacement (operation 7)", "ec256")
    assert (requirements.scheduled_at, requirements.respect_calendar, requirements.move_to) == (0, False, "")
    both = [attrs.evolve(operation, id="8", new_key_type=""), operation]
    assert compute_bulk_requirements(both, Certificate(issued_at=BEGAN - 1), RenewalState()).new_key_type == "ec256"


def test_moved_certificate_is_scheduled_within_available_time() -> None:
    end = BEGAN + 10**9
    operation = BulkOperation(
        id="7",
        kind=BulkOperationKind.MOVE,
        selector=CertificateSelector(all=True),
        to="zero",
        until=end,
        calm=True,
        started_at=BEGAN,
        total=1,
        since=BEGAN,
    )
    requirements = [
        compute_bulk_requirements([operation], Certificate(domain=f"{name}.example"), RenewalState())
        for name in range(20)
    ]
    assert {(each.respect_calendar, each.move_to) for each in requirements} == {(True, "zero")}
    assert (
        compute_bulk_requirements([attrs.evolve(operation, until=0)], Certificate(), RenewalState()).scheduled_at
        == BEGAN
    ), "so it is calm"
    assert not operation.is_pending_for(Certificate(issuer="zero"), RenewalState()), "it is there already"
    new = Certificate(issuer="le")
    assert [
        compute_effective_issue_time([operation], new, RenewalState(), end, handled_ids) for handled_ids in ((), ("7",))
    ] == [
        BEGAN - 1,
        end,
    ]
    assert (
        BEGAN
        <= min(each.scheduled_at for each in requirements)
        < BEGAN + 10**9 / 2
        < max(each.scheduled_at for each in requirements)
        < end
    )


def test_selection_limits_total_number_of_values() -> None:
    validate_selector(CertificateSelector(serials=("a" * (MAX_SELECTION_BYTES - 1), "b")))
    with pytest.raises(InvalidRequest, match="split it into several operations"):
        validate_selector(CertificateSelector(serials=("a" * MAX_SELECTION_BYTES,), owners=("b",)))
