"""Properties of renewal calendars in every time zone."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.renewal.calendar import RenewalCalendar, parse_renewal_calendar
from tests.property.strategies import calendars, instants


@given(calendars, instants, st.integers(0, 40 * 24))
def test_opening_is_allowed_from_start_to_end_and_no_earlier_time_is(
    calendar: RenewalCalendar, at: datetime, hours: int
) -> None:
    until = at + timedelta(hours=hours)
    opening = calendar.find_next_allowed_period(at, until)
    start, end = (opening.start, opening.end) if opening else (until, until)
    assert at <= start <= end <= until
    assert (start < end) == (opening is not None)
    for instant in [at + step * (until - at) / 200 for step in range(200)] if hours else []:
        assert instant >= end or (calendar.describe_restriction_at(instant) is None) == (start <= instant)


@given(calendars, instants, st.integers(0, 40 * 24))
def test_no_opening_follows_the_last_opening(calendar: RenewalCalendar, at: datetime, hours: int) -> None:
    since = at - timedelta(hours=hours)
    opening = calendar.find_last_allowed_period(at, since)
    start, end = (opening.start, opening.end) if opening else (since, since)
    assert since <= start <= end <= at
    assert (start < end) == (opening is not None)
    for instant in [since + step * (at - since) / 200 for step in range(200)] if hours else []:
        assert instant < start or (calendar.describe_restriction_at(instant) is None) == (start <= instant < end)


def test_daylight_saving_changes_remove_no_allowed_time() -> None:
    calendar = parse_renewal_calendar(["02:30-04:00"], [], "Europe/Berlin")  # on this day 02:30 does not exist
    opening = calendar.find_next_allowed_period(datetime(2026, 3, 29, tzinfo=UTC), datetime(2026, 3, 30, tzinfo=UTC))
    assert opening is not None
    assert (opening.start, opening.end) == tuple(datetime(2026, 3, 29, hour, tzinfo=UTC) for hour in (1, 2))
    frozen = parse_renewal_calendar([], ["02:15-02:45"], "Europe/Berlin")  # on this day it comes twice
    first = frozen.find_next_allowed_period(
        datetime(2026, 10, 25, 0, 15, tzinfo=UTC), datetime(2026, 10, 25, 6, tzinfo=UTC)
    )
    assert first is not None
    assert (first.start.minute, first.end) == (45, datetime(2026, 10, 25, 1, 15, tzinfo=UTC))
    after = parse_renewal_calendar(["00:00-00:01"], [], "America/New_York")  # on the day after such a day
    short = after.find_next_allowed_period(datetime(2029, 3, 12, 3, tzinfo=UTC), datetime(2029, 3, 13, tzinfo=UTC))
    assert short is not None
    assert (short.start.hour, short.end - short.start) == (4, timedelta(minutes=1))


def test_calendars_with_equal_text_are_equal() -> None:
    assert parse_renewal_calendar(["tue"], ["dec"], "UTC") == parse_renewal_calendar(["tue"], ["dec"], "UTC")
