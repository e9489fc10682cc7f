"""Tests `certainly_passed_time`, which is in the past if the clock was right at any moment of the last day."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.util.clock import OBSERVATION_WINDOW_SECONDS, SystemClock

NOW = datetime(2026, 12, 22, 12, tzinfo=UTC)
YEAR = timedelta(days=365)
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MINUTE = 60.0


def passed_time_after(*spans: tuple[float, timedelta]) -> datetime:
    """Return the certainly passed time after spans of (hours, clock offset). The clock is read every minute."""
    readings = SystemClock()
    now = 0.0
    for hours, ahead in spans:
        for _ in range(round(hours * 60)):
            now += MINUTE
            readings.add_reading(now, NOW + timedelta(seconds=now) + ahead)
    return readings.certainly_passed_time()


def test_nothing_has_passed_until_the_process_has_run_for_a_day() -> None:
    assert passed_time_after((22.9, timedelta())) == EPOCH
    assert passed_time_after((23.1, timedelta())) == NOW + timedelta(minutes=1)
    assert SystemClock().certainly_passed_time() == EPOCH


def test_certainly_passed_time_lags_by_a_day() -> None:
    assert (
        timedelta(hours=23)
        <= NOW + timedelta(hours=100) - passed_time_after((100, timedelta()))
        <= timedelta(hours=23.5)
    )


def test_clock_that_is_ahead_for_hours_is_ignored() -> None:
    assert passed_time_after((48, timedelta()), (20, YEAR)) < NOW + timedelta(hours=48)
    assert passed_time_after((48, timedelta()), (20, YEAR), (20, timedelta())) < NOW + timedelta(hours=88)


def test_clock_jump_is_trusted_after_a_day() -> None:
    assert passed_time_after((48, timedelta()), (24, YEAR)) > NOW + YEAR


def test_a_clock_that_was_ahead_since_the_start_is_not_believed_after_its_correction() -> None:
    assert passed_time_after((48, YEAR), (0.1, timedelta())) < NOW + timedelta(hours=49)


def test_slower_peer_clock_limits_passed_time() -> None:
    clock = SystemClock()
    before = SystemClock().now() - YEAR
    for now in (0.0, OBSERVATION_WINDOW_SECONDS, 2 * OBSERVATION_WINDOW_SECONDS):
        clock.sample_clocks(now, [before])
    assert clock.certainly_passed_time() == before


@pytest.mark.exhaustive
@given(st.lists(st.tuples(st.floats(1, 30), st.integers(-400, 400)), max_size=8), st.floats(1, 22))
def test_passed_time_is_never_in_future_if_clock_was_right_in_last_day(
    before: list[tuple[float, int]], wrong_for: float
) -> None:
    spans = [(hours, timedelta(days=days)) for hours, days in before]
    lived = sum(round(hours * 60) for hours, _ in [*spans, (0.1, 0), (wrong_for, 0)])
    assert passed_time_after(*spans, (0.1, timedelta()), (wrong_for, YEAR)) <= NOW + timedelta(minutes=lived)
