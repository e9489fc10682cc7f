from __future__ import annotations

from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.errors import RateLimited
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.limits.order_limits import RequestLimit, Usage, count_order, refund_order

ID = CertificateId("alice", "test", "example.com")
START = datetime(2026, 11, 24, 12, tzinfo=UTC)

limits = st.builds(RequestLimit, st.floats(0.5, 10_000), st.integers(1, 5))
delays = st.lists(st.integers(0, 3_000_000), max_size=40)  # milliseconds


@given(limits, delays)
def test_no_window_exceeds_limit_and_waiting_as_advised_gets_a_slot(limit: RequestLimit, delays: list[int]) -> None:
    usage: Usage | None = None
    at, taken = START, list[datetime]()
    for pause in delays:
        at += timedelta(milliseconds=pause)
        try:
            usage = count_order(usage, ID, limit, at)
        except RateLimited as refused:
            later = at + timedelta(seconds=refused.retry_after, milliseconds=1)
            assert count_order(usage, ID, limit, later).request_count == 1
        else:
            taken.append(at)
            assert (
                sum(usage.start <= taken_at <= usage.end() for taken_at in taken)
                == usage.request_count
                <= limit.max_requests
            )


@given(limits, delays)
def test_released_slot_is_fully_restored(limit: RequestLimit, delays: list[int]) -> None:
    usage: Usage | None = None
    at = START
    for pause in delays:
        at += timedelta(milliseconds=pause)
        try:
            spent = count_order(usage, ID, limit, at)
        except RateLimited:
            continue
        left = refund_order(spent, spent)
        assert left == (usage if spent.request_count > 1 else None)
        usage = spent
