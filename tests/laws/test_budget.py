from __future__ import annotations

from datetime import UTC, datetime, timedelta

from hypothesis import example, given
from hypothesis import strategies as st

from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS
from acme_manager.domain.limits.ca_budget import (
    ACCOUNT_BUCKET,
    PlannedOrder,
    RateLimitBucket,
    charge_order,
    compute_batch_delay,
    compute_order_delay,
    iter_buckets_for_names,
    list_refundable_buckets,
    list_required_buckets,
    refund_failed_order,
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
delays = st.lists(st.tuples(st.floats(0, 2), st.floats(0, 1)), max_size=60)  # in intervals; in lags


def window(limit: TokenBucketLimit) -> timedelta:
    return limit.interval * limit.count


@given(limits, st.floats(-2, 3), st.floats(0, 1))
def test_a_wait_is_exact(limit: TokenBucketLimit, drained: float, keep: float) -> None:
    full_at = START + window(limit) * drained
    wait = limit.compute_wait_for_tokens(full_at, START, reserve=keep)
    later = START + timedelta(seconds=wait.total_seconds())  # callers get seconds
    # A bucket beyond empty counts as empty: for such a one this holds once it is believed.
    if full_at - START <= window(limit) + limit.lag:
        assert limit.compute_wait_for_tokens(full_at, later, reserve=keep) == NONE
        assert not wait or limit.compute_wait_for_tokens(full_at, later - MOMENT, reserve=keep) == MOMENT
    assert wait <= window(limit) + limit.lag


@given(limits, st.floats(-2, 3))
def test_token_is_available_exactly_when_wait_is_zero(limit: TokenBucketLimit, drained: float) -> None:
    full_at = START + window(limit) * drained
    assert 0 <= limit.count_available_tokens(full_at, START) <= limit.count
    assert (limit.count_available_tokens(full_at, START) > 0) == (limit.compute_wait_for_tokens(full_at, START) == NONE)


@given(limits, delays)
def test_waiting_client_is_never_refused_by_ca_within_lag(
    limit: TokenBucketLimit, delays: list[tuple[float, float]]
) -> None:
    now = full_at = START
    ca = TokenBucket(limit.count, timedelta(seconds=limit.period), START)
    due: list[datetime] = []
    for pause, lag in delays:
        now += limit.interval * pause
        now += limit.compute_wait_for_tokens(full_at, now)
        for counted in sorted(at for at in due if at <= now):
            ca.take(counted)
            due.remove(counted)
        assert ca.missing(now) == NONE
        full_at = limit.spend_token(full_at, now)
        due.append(now + limit.lag * lag)


@given(limits, delays)
def test_no_period_exceeds_bucket_capacity_plus_refill(
    limit: TokenBucketLimit, delays: list[tuple[float, float]]
) -> None:
    now = full_at = START
    spent: list[datetime] = []
    for pause, _ in delays:
        now += limit.interval * pause
        now += limit.compute_wait_for_tokens(full_at, now)
        full_at = limit.spend_token(full_at, now)
        spent.append(now)
    for first, begin in enumerate(spent):
        for last in range(first, len(spent)):
            assert last - first + 1 <= limit.count + (spent[last] - begin) / limit.interval


@given(limits, delays)
def test_unchecked_spending_at_most_empties_bucket(limit: TokenBucketLimit, delays: list[tuple[float, float]]) -> None:
    now = full_at = START
    for pause, _ in delays:
        now += limit.interval * pause
        before, full_at = full_at, limit.spend_token(full_at, now)
        assert full_at >= before
        assert full_at - now <= window(limit) + limit.lag
        assert full_at <= limit.compute_latest_plausible_full_time(
            now - timedelta(seconds=TOLERATED_CLOCK_SKEW_SECONDS)
        ), "another node's clock may be behind"
        assert limit.compute_wait_for_tokens(full_at, now) <= limit.interval + limit.lag


@given(st.integers(20, 2000), st.floats(60, 10**8), st.integers(1, 500))
def test_reserved_share_stays_available(count: int, period: float, orders: int) -> None:
    limit, now, full_at = TokenBucketLimit(count, period), START, START
    for _ in range(orders):
        now += limit.compute_wait_for_tokens(full_at, now, reserve=0.1)
        full_at = limit.spend_token(full_at, now)
    # The lag counts as spent at first: it is a twentieth of the bucket at most.
    assert limit.count_available_tokens(full_at, now + limit.lag) >= int(count * 0.1)


# The token has already been refilled.
@example(TokenBucketLimit(1, 3600.0), [(0.0, False, 2.2), (2.0, True, 1.0), (0.3, True, 1.0)])
# Half of the token has been refilled.
@example(TokenBucketLimit(2, 3600.0), [(0.0, False, 0.75), (0.5, True, 0.0), (0.0, True, 0.0), (0.0, True, 0.0)])
@given(small_limits, st.lists(st.tuples(st.floats(0, 2), st.booleans(), st.floats(0, 3)), max_size=40))
def test_refunding_failed_orders_causes_no_refusal(
    limit: TokenBucketLimit, orders: list[tuple[float, bool, float]]
) -> None:
    at_the_ca = CaRateLimits(preset="none", certificates_per_set=limit)
    planned_order = PlannedOrder(identifiers=(parse_identifier("a.example"),))
    key = next(iter(charge_order(at_the_ca, {}, planned_order, START)))
    buckets = list_refundable_buckets(at_the_ca, {}, planned_order, START)
    assert [RateLimitBucket.from_key(key)] == buckets == [RateLimitBucket(RateLimitKind.SET, key.partition("/")[2])]
    ca, now, full_at = TokenBucket(limit.count, timedelta(seconds=limit.period), START), START, START
    ends: list[tuple[datetime, datetime, bool]] = []  # of an order, its placement, whether it got a certificate

    def settle(until: datetime) -> None:
        nonlocal full_at
        for end, placed, issued in sorted(entry for entry in ends if entry[0] <= until):
            ends.remove((end, placed, issued))
            if issued:
                ca.take(end)
            else:
                full_at = refund_failed_order(at_the_ca, {key: full_at}, buckets, placed, end).get(key, full_at)

    for pause, issued, length in orders:
        settle(now + limit.interval * pause)
        now += limit.interval * pause
        while wait := limit.compute_wait_for_tokens(full_at, now):
            settle(now + wait)
            now += wait
        assert ca.missing(now) == NONE
        full_at = charge_order(at_the_ca, {key: full_at}, planned_order, now)[key]
        # A certificate is there within the lag, or not at all; a failure may take longer.
        ends.append((now + (limit.lag * min(length, 1) if issued else limit.interval * length), now, issued))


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
        ledger |= charge_order(ca, ledger, placed_order, START)
    required_buckets = list_required_buckets(ca, planned_order)
    assert compute_order_delay(ca, ledger, planned_order, START) == compute_batch_delay(
        ca, ledger, dict.fromkeys(required_buckets, 1), START
    )
    assert (ACCOUNT_BUCKET in required_buckets) == (
        ca.renewals_exempt is RenewalExemption.NONE
        or not (planned_order.ari or (planned_order.renewal and ca.renewals_exempt is RenewalExemption.ALL))
    )


@given(cas, wanted_orders)
def test_failed_order_refunds_everything_but_its_order_token(ca: CaRateLimits, planned_order: PlannedOrder) -> None:
    taken = charge_order(ca, {}, planned_order, START)
    back = list_refundable_buckets(ca, {}, planned_order, START)
    assert {bucket.key for bucket in back} == taken.keys() - {ACCOUNT_BUCKET.key}
    given = refund_failed_order(ca, taken, back, START, START)
    assert all(charge_order(ca, given, planned_order, START)[key] == taken[key] for key in given), (
        "as if it had never been placed"
    )
    for _ in range(4):
        taken |= charge_order(ca, taken, planned_order, START)
    waits = ca.renewals_exempt is RenewalExemption.NONE or not planned_order.ari
    assert list_refundable_buckets(ca, taken, planned_order, START) == (back if waits else []), (
        "who does not wait takes nothing then"
    )
    assert (
        refund_failed_order(ca, {}, back, START, START)
        == refund_failed_order(CaRateLimits(preset="none"), taken, back, START, START)
        == {}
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
