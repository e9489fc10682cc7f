from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import islice
from operator import itemgetter

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from acme_manager.domain.alerts.forecast import (
    FORECAST_HORIZON_SECONDS,
    NEVER,
    CertificateRenewalCycle,
    OutageForecast,
    PredictedOutage,
    can_renew_all_in_time,
    simulate_rate_limited_orders,
)
from acme_manager.domain.limits.ca_budget import INTERACTIVE_RESERVE_SHARE
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit

DAY = 86400.0
ENDS = st.one_of(st.just(NEVER), st.floats(-5 * DAY, 100 * DAY))  # of what has to work; seen from now, which is 0


@st.composite
def terms(draw):
    life = draw(st.sampled_from([DAY, 6 * DAY, 47 * DAY, 90 * DAY, 398 * DAY]))
    due = draw(st.floats(-0.4, 0.66)) * life
    return CertificateRenewalCycle(expires=due + life / draw(st.sampled_from([2, 3, 3, 6])), due=due, lifetime=life)


def next_age(term: CertificateRenewalCycle) -> float:
    """Return the age at which later certificates are renewed: as long before expiry as this one, or earlier."""
    return term.lifetime - min(term.expires - term.due, term.lifetime / 3)


def first_error(term: CertificateRenewalCycle, works: float, back: float) -> float:
    """Live on, with deliveries that take as long as they may. What doesn't work now comes `back`; later, it doesn't."""
    expires, due = term.expires, max(term.due, 0.0)
    while expires < FORECAST_HORIZON_SECONDS:
        at = due if due + term.slack < works else max(due, back) if works <= 0 else NEVER
        if at + term.slack >= expires:
            return expires
        expires, due = at + term.lifetime, at + next_age(term)
    return NEVER


@given(terms(), ENDS, st.floats(0, 100 * DAY))
def test_no_outage_occurs_before_forecast_time(term, works, back) -> None:
    assert first_error(term, works, back) >= min(term.predict_expiry(works, 0.0), FORECAST_HORIZON_SECONDS) - 1


@given(terms(), st.floats(0.1, 1) | st.integers(1, 50))
@example(CertificateRenewalCycle(expires=3 * DAY, due=0.0, lifetime=6 * DAY), 22)  # expires exactly at the horizon
def test_forecast_is_exact_when_issuance_fails_just_before_renewal(term, ages) -> None:
    works = max(term.due, 0.0) + ages * next_age(term) + term.slack - 0.01
    # Times from the horizon on are infinite, which no tolerance would cover.
    predicted = min(term.predict_expiry(works, 0.0), FORECAST_HORIZON_SECONDS)
    simulated = min(first_error(term, works, NEVER), FORECAST_HORIZON_SECONDS)
    assert predicted == pytest.approx(simulated, abs=1)


@given(terms())
def test_no_outage_is_forecast_without_obstacles(term) -> None:
    assert term.predict_expiry(NEVER, 0.0) == NEVER or term.expires < term.lifetime / 20 + max(0.0, term.due)


@st.composite
def fleets(draw):
    """Certificates that are due now or soon, and a limit that may be too low for them.

    None is due in the very moment in which there is room: then a rounding error decides who is next.
    """
    limit = TokenBucketLimit(draw(st.integers(1, 20)), draw(st.sampled_from([1.03 * DAY, 7.07 * DAY, 101 * DAY])))
    return draw(st.lists(terms(), min_size=1, max_size=30)), limit, draw(st.floats(0, 7 * DAY))


@given(fleets())
def test_no_certificate_expires_in_a_queue_before_the_time_that_was_forecast(fleet) -> None:
    cycles, limit, used = fleet
    cycles = [cycle for cycle in cycles if cycle.expires - cycle.slack > 0]
    start = datetime(2026, 1, 1, tzinfo=UTC)
    full = start + timedelta(seconds=min(used, limit.period))
    promised = FORECAST_HORIZON_SECONDS
    for at, error, _ in simulate_rate_limited_orders(cycles, limit, (full - start).total_seconds(), 0.0):
        promised = min(promised, error)
        if at >= promised:
            break
    if cycles and can_renew_all_in_time(
        len(cycles), min(cycle.expires - max(cycle.due, 0.0) for cycle in cycles), limit
    ):
        assert promised == FORECAST_HORIZON_SECONDS
    # The same with the limit itself.
    lives, now = [[cycle.expires, cycle.due, cycle] for cycle in cycles], 0.0
    while now < promised:
        schedule = min((schedule for schedule in lives if schedule[1] <= now), key=itemgetter(0), default=None)
        if schedule is None:
            now = min(map(itemgetter(1), lives), default=FORECAST_HORIZON_SECONDS)
        elif wait := limit.compute_wait_for_tokens(
            full, start + timedelta(seconds=now), reserve=INTERACTIVE_RESERVE_SHARE
        ):
            now += wait.total_seconds()
            assert schedule[0] > min(now, promised - 1)
        else:
            full = limit.spend_token(full, start + timedelta(seconds=now))
            schedule[:2] = now + schedule[2].lifetime, now + schedule[2].renewal_age


def test_orders_reserve_a_tenth_of_limit_and_half_a_day_for_deployment() -> None:
    few, many = TokenBucketLimit(10, 100 * DAY), TokenBucketLimit(300, 3 * 3600.0)
    orders = simulate_rate_limited_orders(
        [CertificateRenewalCycle(expires=30 * DAY, due=0.0, lifetime=90 * DAY)] * 10, few, 0.0, 0.0
    )
    assert [round(at / DAY, 3) for at, *_ in islice(orders, 10)] == [0] * 9 + [10]
    assert can_renew_all_in_time(1000, 1.1 * DAY, many)
    assert not can_renew_all_in_time(1000, DAY, many)


OUTAGES = st.builds(
    PredictedOutage,
    at=st.floats(0, FORECAST_HORIZON_SECONDS),
    certificate=st.sampled_from("ab"),
    obstacle=st.sampled_from(["", "x", "y"]),
)


@given(st.lists(OUTAGES))
def test_forecast_finds_first_outage_per_certificate_and_obstacle(outages) -> None:
    forecast = OutageForecast.from_outages(0.0, outages, 7)
    assert (forecast.unverified_count, forecast.find_first_outage_time()) == (7, None)
    assert forecast.first == min(outages, key=lambda outage: outage.at, default=None)
    for name in ("x", "y", "z", "a", "b"):
        times = [outage.at for outage in outages if name == (outage.obstacle or outage.certificate)]
        first = datetime.fromtimestamp(min(times), UTC) if times else None
        assert forecast.find_first_outage_time([name] if name > "c" else (), [name]) == first
