"""The renewal calendar: renewal windows and freezes, in the syntax of the configuration.

A span consists of days, hours, or both: `[DAYS] [HH:MM-HH:MM]`. DAYS is one of

- weekdays: `tue`, `mon-fri`, `sat,sun`;
- months, each year: `dec`, `nov-jan`;
- dates: `2026-12-24`, `2026-12-20..2027-01-06`, or each year `12-24`, `12-20..01-06`; both ends included.

The end of a range of hours is not included; `24:00` is the end of a day, and `22:00-04:00` continues into the next day.
Hours are local time in the configured time zone, including daylight saving time.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from itertools import chain
from zoneinfo import ZoneInfo

import attrs
import msgspec

_WEEKDAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_HOURS = re.compile(r"(\d\d):([0-5]\d)-(\d\d):([0-5]\d)", re.ASCII)
_DATE = re.compile(r"(?:\d{4}-)?\d\d-\d\d", re.ASCII)
_MINUTES_PER_DAY = 24 * 60
_DAY = timedelta(days=1)
_SYNTAX_HINT = (
    "use days, hours or both, such as 'tue 06:00-10:00', 'mon-fri', '22:00-04:00', 'dec', 'nov-jan', '2026-12-24', "
    "'2026-12-20..2027-01-06' or, each year, '12-20..01-06'"
)

DayPredicate = Callable[[date], bool]


@attrs.frozen
class RecurringTimeSpan:
    """A recurring span of time. `start` and `end` are minutes of the day.

    If `end` is not after `start`, the span ends on the next day, and `days` applies to the day of the start.
    """

    text: str
    days: DayPredicate = attrs.field(repr=False, eq=False)
    start: int
    end: int

    def contains(self, local_time: datetime) -> bool:
        """Return whether a local time is in the span."""
        today = local_time.date()
        minute = local_time.hour * 60 + local_time.minute
        if self.start < self.end:
            return self.start <= minute < self.end and self.days(today)
        return (minute >= self.start and self.days(today)) or (minute < self.end and self.days(today - _DAY))


class AllowedRenewalPeriod(msgspec.Struct, frozen=True):
    """A period in which renewals are allowed; `end` is not included."""

    start: datetime
    end: datetime


class RenewalCalendar(msgspec.Struct, frozen=True):
    """Renewal windows (none: always allowed), freezes that take precedence over them, and the time zone of both."""

    windows: tuple[RecurringTimeSpan, ...] = ()
    freezes: tuple[RecurringTimeSpan, ...] = ()
    zone: tzinfo = UTC

    @property
    def is_empty(self) -> bool:
        """Whether renewals are always allowed."""
        return not (self.windows or self.freezes)

    def describe_restriction_at(self, at: datetime) -> str | None:
        """Describe the freeze or the renewal windows that rule out a time; None if the time is allowed."""
        if self.is_empty:
            return None
        local = at.astimezone(self.zone)
        active_freeze = next((freeze for freeze in self.freezes if freeze.contains(local)), None)
        if active_freeze is not None:
            return f"the renewal freeze '{active_freeze.text}' ({self.zone})"
        if self.windows and not any(window.contains(local) for window in self.windows):
            return f"the renewal windows {', '.join(repr(window.text) for window in self.windows)} ({self.zone})"
        return None

    def find_next_allowed_period(self, at: datetime, until: datetime) -> AllowedRenewalPeriod | None:
        """Return the first allowed period between two times, clipped to them; None if there is none."""
        return next(self._iter_allowed_periods(at, until), None)

    def find_last_allowed_period(self, at: datetime, since: datetime) -> AllowedRenewalPeriod | None:
        """Return the last allowed period between two times, clipped to them; None if there is none."""
        return next(iter(deque(self._iter_allowed_periods(since, at), maxlen=1)), None)

    def _iter_allowed_periods(self, after: datetime, before: datetime) -> Iterator[AllowedRenewalPeriod]:
        start: datetime | None = None
        edges = chain([after], self._iter_period_boundaries(after, before)) if after < before else ()
        for edge in edges:
            closed = self.describe_restriction_at(edge) is not None
            if start is None and not closed:
                start = edge
            elif start is not None and closed:
                yield AllowedRenewalPeriod(start, edge)
                start = None
        if start is not None:
            yield AllowedRenewalPeriod(start, before)

    def _iter_period_boundaries(self, after: datetime, before: datetime) -> Iterator[datetime]:
        """Yield every time between two others at which an allowed period may start or end, in order."""
        spans = (*self.windows, *self.freezes)
        minutes = {minute % _MINUTES_PER_DAY for span in spans for minute in (span.start, span.end)}
        day = after.astimezone(self.zone).date()
        last_day = before.astimezone(self.zone).date()
        while day <= last_day:
            midnight = datetime.combine(day, time(), self.zone)
            local_times = [midnight + timedelta(minutes=minute) for minute in minutes]
            if midnight.utcoffset() != (midnight + _DAY).utcoffset():
                # The clocks change: an hour occurs twice, or is skipped with anything that starts or ends in it.
                local_times += [local_time.replace(fold=1) for local_time in local_times]
                local_times += [midnight.astimezone(UTC) + half * timedelta(minutes=30) for half in range(50)]
            tomorrow = (midnight + _DAY).astimezone(UTC)  # its own edges follow in the next step, to keep the order
            edges = {local_time.astimezone(UTC) for local_time in local_times}
            yield from (edge for edge in sorted(edges) if edge < tomorrow and after < edge < before)
            day += _DAY


def parse_renewal_calendar(windows: Iterable[str], freezes: Iterable[str], zone: str) -> RenewalCalendar:
    """Parse `common.renewal_windows`, `renewal_freezes` and `renewal_timezone`. Raises ValueError."""
    return RenewalCalendar(
        tuple(map(parse_time_span, windows)), tuple(map(parse_time_span, freezes)), parse_time_zone(zone)
    )


def parse_time_zone(name: str) -> tzinfo:
    """Return the time zone with an IANA name. Raises ValueError."""
    try:
        return UTC if name == "UTC" else ZoneInfo(name)  # UTC works without the database
    except (ValueError, OSError, LookupError):
        raise ValueError(
            "must be a time zone from the IANA database, such as UTC, Europe/Berlin or America/New_York"
        ) from None


def parse_time_span(text: str) -> RecurringTimeSpan:
    """Parse one span. Raises ValueError with a description of the valid syntax."""
    words = text.lower().split()
    hours = _HOURS.fullmatch(words[-1]) if words else None
    start, end = _parse_hour_range(*hours.groups()) if hours else (0, _MINUTES_PER_DAY)
    days = words[:-1] if hours else words
    if not words or len(days) > 1:
        raise ValueError(f"is not a valid time span: {_SYNTAX_HINT}")
    return RecurringTimeSpan(" ".join(words), _parse_days(days[0]) if days else lambda _day: True, start, end)


def _parse_hour_range(*digits: str) -> tuple[int, int]:
    """Return the start and end of a range of hours as minutes of the day. Raises ValueError."""
    hour, minute, end_hour, end_minute = map(int, digits)
    start = hour * 60 + minute
    end = end_hour * 60 + end_minute
    if start >= _MINUTES_PER_DAY or end > _MINUTES_PER_DAY or start == end:
        raise ValueError(
            "has invalid hours: the start must be 00:00 to 23:59, and the end a different time up to 24:00"
        )
    return start, end


def _parse_days(text: str) -> DayPredicate:
    first, dots, second = text.partition("..")
    if dots or _DATE.fullmatch(first):
        return _parse_date_range(first, second if dots else first)
    ranges = [
        (first, last if dash else first) for first, dash, last in (part.partition("-") for part in text.split(","))
    ]
    names = _WEEKDAYS if text[:3] in _WEEKDAYS else _MONTHS
    if not all(name in names for ends in ranges for name in ends):
        raise ValueError(f"has invalid days or hours: {_SYNTAX_HINT}")
    selected = set[int]()
    for first, last in ranges:  # a range may wrap around, as in `nov-jan`
        begin = names.index(first)
        end = names.index(last)
        selected.update((begin + step) % len(names) for step in range((end - begin) % len(names) + 1))
    return lambda day: (day.weekday() if names is _WEEKDAYS else day.month - 1) in selected


def _parse_date_range(first: str, last: str) -> DayPredicate:
    if not (_DATE.fullmatch(first) and _DATE.fullmatch(last)) or len(first) != len(last):
        raise ValueError(f"has invalid dates: {_SYNTAX_HINT}")
    yearly = len(first) == len("12-24")
    try:
        # 2024 was a leap year, so 02-29 is valid.
        ends = [date.fromisoformat(f"2024-{text}" if yearly else text) for text in (first, last)]
    except ValueError:
        raise ValueError(f"has a date that does not exist: {_SYNTAX_HINT}") from None
    if yearly:
        low, high = ((day.month, day.day) for day in ends)
        if low <= high:
            return lambda day: low <= (day.month, day.day) <= high
        return lambda day: (day.month, day.day) >= low or (day.month, day.day) <= high
    if ends[0] > ends[1]:
        raise ValueError("ends before it starts: correct the year, or the order of its dates")
    return lambda day: ends[0] <= day <= ends[1]
