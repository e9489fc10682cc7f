"""Properties of the ACME order state machine: the choice of the next step, and progress."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.domain.orders.order import (
    POLL_BACKOFF,
    AbandonOrderStep,
    AcmeStatus,
    AnswerChallengesStep,
    CaOrder,
    DownloadCertificateStep,
    FinalizeOrderStep,
    WaitForOrderStep,
    choose_next_order_step,
    compute_poll_delay,
    merge_order_response,
)
from acme_manager.server.issuance.rate_limiter import AdaptiveRateLimiter

times = st.floats(0, 1e9)
orders = st.builds(
    CaOrder,
    url=st.just("https://ca.test/order/1"),
    status=st.sampled_from(AcmeStatus),
    finalize=st.just("https://ca.test/finalize/1"),
    certificate=st.sampled_from(["", "https://ca.test/certificate/1"]),
    answered=st.booleans(),
    finalized=st.booleans(),
    poll_count=st.integers(0, 10_000),
    retry_at=times,
)


def test_an_order_goes_from_its_challenges_to_its_certificate() -> None:
    order = CaOrder(url="u", status=AcmeStatus.PENDING)
    steps = [order, replace(order, status=AcmeStatus.READY)]
    steps.append(replace(order, status=AcmeStatus.VALID, certificate="c"))
    assert [choose_next_order_step(step) for step in steps] == [
        AnswerChallengesStep(),
        FinalizeOrderStep(),
        DownloadCertificateStep(),
    ]


@given(orders, times)
def test_wait_is_in_future_and_respects_retry_after(order: CaOrder, now: float) -> None:
    next_step = choose_next_order_step(order, now)
    if isinstance(next_step, WaitForOrderStep):
        assert next_step.at > now
        assert next_step.at >= order.retry_at
        assert next_step.at <= max(order.retry_at, now + POLL_BACKOFF.max_delay)


@given(orders, times)
def test_no_step_is_repeated(order: CaOrder, now: float) -> None:
    for status in AcmeStatus:
        done = replace(order, status=status, answered=True, finalized=True)
        assert not isinstance(choose_next_order_step(done, now), AnswerChallengesStep | FinalizeOrderStep)


@given(orders)
def test_an_order_that_is_taken_has_no_use_for_another_csr(order: CaOrder) -> None:
    assert not order.is_csr_accepted or not isinstance(
        choose_next_order_step(order), FinalizeOrderStep | AnswerChallengesStep | AbandonOrderStep
    )
    assert order.is_csr_accepted is (order.status in {"processing", "valid"})


@given(orders, times)
def test_only_dead_end_states_are_abandoned(order: CaOrder, now: float) -> None:
    hopeful = {AcmeStatus.PENDING, AcmeStatus.READY, AcmeStatus.PROCESSING, AcmeStatus.VALID}
    assert isinstance(choose_next_order_step(order, now), AbandonOrderStep) is (order.status not in hopeful)


@given(orders, times)
def test_a_certificate_is_fetched_only_from_a_valid_order(order: CaOrder, now: float) -> None:
    expected = order.status is AcmeStatus.VALID and bool(order.certificate)
    assert isinstance(choose_next_order_step(order, now), DownloadCertificateStep) is expected


@given(st.lists(orders, min_size=1, max_size=30), times)
def test_no_ca_response_erases_progress_or_causes_busy_polling(answers: list[CaOrder], now: float) -> None:
    order = replace(answers[0], answered=False, finalized=False, poll_count=0)
    counts = {AnswerChallengesStep: 0, FinalizeOrderStep: 0}
    for answer in answers:
        next_step = choose_next_order_step(order, now)
        match next_step:
            case WaitForOrderStep(at):
                now = at
                order = merge_order_response(order, answer)
            case AnswerChallengesStep():
                counts[AnswerChallengesStep] += 1
                order = replace(order, answered=True)
            case FinalizeOrderStep():
                counts[FinalizeOrderStep] += 1
                order = replace(merge_order_response(order, answer), finalized=True)
            case DownloadCertificateStep() | AbandonOrderStep():
                break
    assert max(counts.values()) <= 1


def test_fields_omitted_from_later_response_are_kept() -> None:
    """OpenBao and Vault leave out authorizations that have failed."""
    first = CaOrder(url="u", status=AcmeStatus.PENDING, authorizations=("a", "b"), finalize="f", poll_count=7)
    later = merge_order_response(first, CaOrder(url="u", status=AcmeStatus.INVALID, authorizations=("b",)))
    assert (later.authorizations, later.finalize, later.poll_count) == (("a", "b"), "f", 0)


@given(st.sampled_from([AcmeStatus.PENDING, AcmeStatus.PROCESSING]), st.integers(1, 600))
def test_slow_ca_is_polled_with_backoff(status: AcmeStatus, seconds: int) -> None:
    answer, now, poll_count = CaOrder(url="", status=status), 0.0, 0
    order = replace(answer, answered=True)
    while now < seconds:
        next_step = choose_next_order_step(order, now)
        assert isinstance(next_step, WaitForOrderStep)
        order, now, poll_count = merge_order_response(order, answer), next_step.at, poll_count + 1
    assert seconds / POLL_BACKOFF.max_delay <= poll_count <= seconds / POLL_BACKOFF.max_delay + 12


def test_a_ca_is_asked_at_once_and_then_after_a_tenth_of_a_second() -> None:
    assert [compute_poll_delay(polls) for polls in range(3)] == [0.01, 0.1, pytest.approx(0.15)]


@given(st.integers(0, 10_000))
def test_backoff_never_shrinks_or_exceeds_maximum(polls: int) -> None:
    assert 0 < compute_poll_delay(polls) <= compute_poll_delay(polls + 1) <= POLL_BACKOFF.max_delay


@given(st.text())
def test_a_status_that_a_ca_invents_is_unknown_and_given_up(text: str) -> None:
    status = AcmeStatus(text)
    assert status == text or status is AcmeStatus.UNKNOWN


@given(st.integers(1, 50), st.lists(st.floats(0, 3), max_size=200))
def test_requests_per_second_never_exceed_burst_plus_rate(rate: int, gaps: list[float]) -> None:
    pace, now, sent = AdaptiveRateLimiter(rate=rate, max_rate=rate), 0.0, []
    for gap in gaps:
        now += gap
        while wait := pace.try_acquire(now):
            now += wait
        sent.append(now)
        pace.record_success(now, requests_queued=True)
    for index, first in enumerate(sent):
        within = [at for at in sent[index:] if at < first + 1 - 1e-6]
        assert len(within) <= rate + max(1, rate / 8)


@given(st.floats(1, 1000), st.lists(st.tuples(st.floats(0, 5), st.booleans(), st.floats(0, 10**6)), max_size=100))
def test_requests_continue_after_any_ca_response(max_rate: float, answers: list[tuple[float, bool, float]]) -> None:
    pace, now = AdaptiveRateLimiter(rate=min(18, max_rate), max_rate=max_rate), 0.0
    for gap, busy, wait in answers:
        now += gap
        while pause := pace.try_acquire(now):
            assert 0 <= pause <= 11
            now += pause
        if busy:
            pace.record_overload(now, wait)
        else:
            pace.record_success(now, requests_queued=True)
        assert 1 <= pace.rate <= max_rate
