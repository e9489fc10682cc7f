from __future__ import annotations

from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS
from acme_manager.domain.limits.ca_budget import (
    ACCOUNT_BUCKET,
    PlannedOrder,
    RateLimitBucket,
    compute_batch_delay,
    compute_order_delay,
    draw_from_buckets,
    iter_buckets_for_names,
    list_charged_buckets,
    list_required_buckets,
)
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, RateLimitKind, RenewalExemption, TokenBucketLimit
from tests.fakes.limits import TokenBucket

START = datetime(2026, 11, 24, 12, tzinfo=UTC)
MOMENT = timedelta(microseconds=1)
NONE = timedelta()

limits = st.builds(
    TokenBucketLimit,
    st.integers(1, 2000),
    st.one_of(st.sampled_from([1.0, 3600.0, 10800.0, 604800.0]), st.floats(0.5, 10**8)),
)
small_limits = st.builds(TokenBucketLimit, st.integers(1, 4), st.just(3600.0))
delays = st.lists(st.floats(0, 2), max_size=60)  # in intervals


def window(limit: TokenBucketLimit) -> timedelta:
    return limit.interval * limit.count


@given(limits, st.floats(-2, 3), st.floats(0, 1))
def test_a_wait_is_exact(limit: TokenBucketLimit, drained: float, keep: float) -> None:
    full_at = START + window(limit) * drained
    wait = limit.compute_wait_for_tokens(full_at, START, reserve=keep)
    later = START + timedelta(seconds=wait.total_seconds())  # callers get seconds
    # A bucket beyond empty counts as empty: for such a one this holds once it is believed.
    if full_at - START <= window(limit):
        assert limit.compute_wait_for_tokens(full_at, later, reserve=keep) == NONE
        assert not wait or limit.compute_wait_for_tokens(full_at, later - MOMENT, reserve=keep) == MOMENT
    assert wait <= window(limit)


@given(limits, st.floats(-2, 3))
def test_token_is_available_exactly_when_wait_is_zero(limit: TokenBucketLimit, drained: float) -> None:
    full_at = START + window(limit) * drained
    assert 0 <= limit.count_available_tokens(full_at, START) <= limit.count
    assert (limit.count_available_tokens(full_at, START) > 0) == (limit.compute_wait_for_tokens(full_at, START) == NONE)


@given(limits, delays)
def test_waiting_client_is_never_refused_by_ca(limit: TokenBucketLimit, delays: list[float]) -> None:
    now = full_at = START
    ca = TokenBucket(limit.count, timedelta(seconds=limit.period), START)
    for pause in delays:
        now += limit.interval * pause
        now += limit.compute_wait_for_tokens(full_at, now)
        assert ca.missing(now) == NONE
        full_at = limit.spend_token(full_at, now)
        ca.take(now)


@given(limits, delays)
def test_no_period_exceeds_bucket_capacity_plus_refill(limit: TokenBucketLimit, delays: list[float]) -> None:
    now = full_at = START
    spent: list[datetime] = []
    for pause in delays:
        now += limit.interval * pause
        now += limit.compute_wait_for_tokens(full_at, now)
        full_at = limit.spend_token(full_at, now)
        spent.append(now)
    for first, begin in enumerate(spent):
        for last in range(first, len(spent)):
            assert last - first + 1 <= limit.count + (spent[last] - begin) / limit.interval


@given(limits, delays)
def test_unchecked_spending_at_most_empties_bucket(limit: TokenBucketLimit, delays: list[float]) -> None:
    now = full_at = START
    for pause in delays:
        now += limit.interval * pause
        before, full_at = full_at, limit.spend_token(full_at, now)
        assert full_at >= before
        assert full_at - now <= window(limit)
        assert full_at <= limit.compute_latest_plausible_full_time(
            now - timedelta(seconds=TOLERATED_CLOCK_SKEW_SECONDS)
        ), "another node's clock may be behind"
        assert limit.compute_wait_for_tokens(full_at, now) <= limit.interval


@given(st.integers(20, 2000), st.floats(60, 10**8), st.integers(1, 500))
def test_reserved_share_stays_available(count: int, period: float, orders: int) -> None:
    limit, now, full_at = TokenBucketLimit(count, period), START, START
    for _ in range(orders):
        now += limit.compute_wait_for_tokens(full_at, now, reserve=0.1)
        full_at = limit.spend_token(full_at, now)
    assert limit.count_available_tokens(full_at, now) >= int(count * 0.1)


names = st.lists(st.sampled_from(["a.test", "b.a.test", "c.test", "2001:db8::1"]), min_size=1, max_size=3, unique=True)
wanted_orders = st.builds(
    PlannedOrder,
    identifiers=names.map(lambda domains: tuple(map(parse_identifier, domains))),
    renewal=st.booleans(),
    ari=st.booleans(),
    can_wait=st.just(True),
)
cas = st.builds(
    CaRateLimits,
    preset=st.just("none"),
    new_orders=st.none() | small_limits,
    certificates_per_domain=st.none() | small_limits,
    certificates_per_set=st.none() | small_limits,
    renewals_exempt=st.sampled_from(RenewalExemption),
)


@given(cas, st.lists(wanted_orders, max_size=9), wanted_orders)
def test_next_order_waits_as_long_as_batch_estimate_predicts(
    ca: CaRateLimits, placed: list[PlannedOrder], planned_order: PlannedOrder
) -> None:
    ledger: dict[str, datetime] = {}
    for placed_order in placed:
        ledger |= draw_from_buckets(ca, ledger, list_charged_buckets(ca, placed_order), START)
    required_buckets = list_required_buckets(ca, planned_order)
    assert compute_order_delay(ca, ledger, planned_order, START) == compute_batch_delay(
        ca, ledger, dict.fromkeys(required_buckets, 1), START
    )
    assert (ACCOUNT_BUCKET in required_buckets) == (
        ca.renewals_exempt is RenewalExemption.NONE
        or not (planned_order.ari or (planned_order.renewal and ca.renewals_exempt is RenewalExemption.ALL))
    )


def test_spending_uses_keys_compatible_with_other_versions() -> None:
    (bucket,) = iter_buckets_for_names(RateLimitKind.SET, map(parse_identifier, ("b.example", "a.example")))
    assert bucket.key == "certificates_per_set/a.example and 1 more #2a191a2b08b137ec"
    assert [
        bucket.display_name for bucket in iter_buckets_for_names(RateLimitKind.SET, [parse_identifier("a.example")])
    ] == ["a.example"]
    assert (ACCOUNT_BUCKET.pause_key, ACCOUNT_BUCKET.pause_recorded_key) == (
        "paused/new_orders/",
        "noted/paused/new_orders/",
    )


@given(st.sampled_from(RateLimitKind), st.sampled_from(["a.example", "192.0.2.1", ""]), st.sampled_from(["", " #1f"]))
def test_a_bucket_is_found_by_its_keys_and_shown_without_a_hash(kind: RateLimitKind, about: str, hashed: str) -> None:
    bucket = RateLimitBucket(kind, about + hashed)
    assert RateLimitBucket.from_key(bucket.key) == RateLimitBucket.from_pause_key(bucket.pause_key) == bucket
    assert (
        RateLimitBucket.from_key(bucket.pause_key)
        is RateLimitBucket.from_key(bucket.pause_recorded_key)
        is RateLimitBucket.from_pause_key(bucket.key)
        is None
    )
    assert bucket.display_name == about
    assert about in bucket.describe_limit(TokenBucketLimit(1, 3600.0)) or kind is RateLimitKind.ORDERS
