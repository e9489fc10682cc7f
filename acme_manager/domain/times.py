"""Times and durations as text: Go's (`1h30m`, RFC 3339) in flags and records, Prometheus's (`30d`) in tokens.

Durations are parsed into seconds. Sources: Go's `time.ParseDuration` and `model.ParseDuration` of prometheus/common.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, tzinfo
from email.utils import parsedate_to_datetime
from fractions import Fraction

from acme_manager.common.errors import InvalidRequest

SECONDS_PER_DAY = 86400
MILLISECONDS_PER_DAY = 1000 * SECONDS_PER_DAY

_MAX_NANOSECONDS = 2**63 - 1  # both programs count in 64-bit nanoseconds: about 292 years

_GO_UNITS = {
    "ns": 1,
    "us": 10**3,
    "µs": 10**3,  # U+00B5, the micro sign
    "μs": 10**3,  # U+03BC, the Greek letter
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
}
_GO_PART = re.compile(r"([0-9]*)(?:\.([0-9]*))?([^0-9.+-]*)")

_PROMETHEUS_UNITS = {
    "y": 365 * SECONDS_PER_DAY,
    "w": 7 * SECONDS_PER_DAY,
    "d": SECONDS_PER_DAY,
    "h": 3600,
    "m": 60,
    "s": 1,
}
_PROMETHEUS_DURATION = re.compile(
    "".join(rf"(?:([0-9]+){unit}(?!s))?" for unit in "ywdhm") + r"(?:([0-9]+)s)?(?:([0-9]+)ms)?"
)
_GO_TIME = re.compile(r"(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d)(?:\.\d+)? ([+-]\d\d)(\d\d)(?: \S+)?(?: m=\S+)?")
_DISPLAY_UNITS = (
    (SECONDS_PER_DAY * 365.25, "year"),
    (SECONDS_PER_DAY * 30.44, "month"),
    (SECONDS_PER_DAY, "day"),
    (3600, "hour"),
    (60, "minute"),
    (1, "second"),
)
_MIN_COUNT_PER_UNIT = 2  # "36 hours", not "1 day"; "23 days", not "0 months"


def parse_go_duration(text: str) -> float:
    """Parse a Go duration such as `1h30m`, `-1.5s` or `0` into seconds. Raises ValueError, which says what is valid."""
    if text in {"0", "+0", "-0"}:
        return 0.0
    unsigned = text[1:] if text[:1] in {"-", "+"} else text
    if not unsigned:
        raise ValueError(f"'{text}' is not a valid duration: use numbers with units, such as 30s, 5m or 1h30m")
    total = Fraction(0)
    position = 0
    while position < len(unsigned):
        match = _GO_PART.match(unsigned, position)
        whole, fraction, unit = match.groups() if match else ("", None, "")
        if match is None or not (whole or fraction) or (not unit and match.end() < len(unsigned)):
            raise ValueError(f"'{text}' is not a valid duration: use numbers with units, such as 30s, 5m or 1h30m")
        if not unit and match.end() == len(unsigned):
            raise ValueError(f"'{text}' has no unit: use {text}s for seconds or {text}m for minutes")
        if unit not in _GO_UNITS:
            raise ValueError(
                f"'{text}' has an unknown unit '{unit}': use ns, us, ms, s, m or h, without spaces; write 24h for a day"
            )
        total += Fraction(f"{whole or 0}.{fraction or 0}") * _GO_UNITS[unit]
        position = match.end()
    if total > _MAX_NANOSECONDS:
        raise ValueError(f"'{text}' is too long: the limit is 292 years")
    return float(total / 10**9) * (-1 if text[0] == "-" else 1)


def format_go_duration(seconds: float) -> str:
    """Format seconds as Go reads them, without parts that are zero: `30m`, `1h30m`, `1.5s`, `200ms`, `0s`."""
    nanoseconds = round(Fraction(seconds) * 10**9)
    sign = "-" if nanoseconds < 0 else ""
    rest = abs(nanoseconds)
    if rest == 0:
        return "0s"
    if rest < _GO_UNITS["s"]:
        unit = next(unit for unit in ("ms", "us", "ns") if rest >= _GO_UNITS[unit])
        return f"{sign}{_format_exact_decimal(rest, _GO_UNITS[unit])}{unit}"
    hours, rest = divmod(rest, _GO_UNITS["h"])
    minutes, rest = divmod(rest, _GO_UNITS["m"])
    parts = [(str(hours), "h"), (str(minutes), "m"), (_format_exact_decimal(rest, _GO_UNITS["s"]), "s")]
    return sign + "".join(number + unit for number, unit in parts if number != "0")


def _format_exact_decimal(amount: int, unit: int) -> str:
    """Return `amount / unit` as an exact decimal; `unit` is a power of ten."""
    whole, fraction = divmod(amount, unit)
    digits = str(fraction).zfill(len(str(unit)) - 1).rstrip("0") if fraction else ""
    return f"{whole}.{digits}" if digits else str(whole)


def parse_prometheus_duration(text: str) -> float:
    """Parse a Prometheus duration such as `1y2w3d4h5m6s7ms` or `0` into seconds; a year has 365 days, a day 24 hours.

    Units must be in that order, each at most once, with whole numbers. Raises ValueError, which says what is valid.
    """
    if text == "0":
        return 0.0
    match = _PROMETHEUS_DURATION.fullmatch(text)
    if match is None or not text:
        raise ValueError(
            f"'{text}' is not a valid duration: use whole numbers with units from long to short, such as 30d or 1d12h"
        )
    *numbers, milliseconds = (int(number or 0) for number in match.groups())
    total = sum(number * unit for number, unit in zip(numbers, _PROMETHEUS_UNITS.values(), strict=True))
    if total * 10**9 + milliseconds * 10**6 > _MAX_NANOSECONDS:
        raise ValueError(f"'{text}' is too long: the limit is 292 years")
    return total + milliseconds / 1000


def parse_setting_duration(text: str) -> float:
    """Parse the duration in a flag or setting into seconds: in Go's syntax, or with days, weeks or years.

    Raises ValueError, which says what is valid.
    """
    return parse_prometheus_duration(text) if has_days_or_longer_units(text) else parse_go_duration(text)


def has_days_or_longer_units(text: str) -> bool:
    """Return True if a duration has a unit that Go's syntax lacks."""
    return re.search("[0-9][ywd]", text) is not None


def format_go_time(at: datetime) -> str:
    """Format an aware time in UTC, to the second."""
    return at.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S +0000 UTC")


def format_rfc3339(at: datetime) -> str:
    """Format an aware time like `2025-02-09T11:09:01Z`."""
    return at.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def format_unix_seconds(unix_seconds: float) -> str:
    """Format a Unix time in RFC 3339, to the second."""
    return format_rfc3339(datetime.fromtimestamp(unix_seconds, UTC))


def format_unix_milliseconds(unix_ms: int) -> str:
    """Format Unix milliseconds in RFC 3339, to the second."""
    return format_rfc3339(from_unix_milliseconds(unix_ms))


def format_utc_time(at: datetime) -> str:
    """Format an aware time for a message, like `2025-02-09 11:09 UTC`."""
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def format_utc_time_with_month_name(at: datetime) -> str:
    """Format an aware time like `9 Feb 2025 11:09 UTC`."""
    return f"{at.astimezone(UTC):%-d %b %Y %H:%M} UTC"


def parse_go_time(text: str) -> datetime:
    """Parse a time in Go's format; the offset is used, the zone's name is ignored. Raises ValueError."""
    match = _GO_TIME.fullmatch(text)
    if match is None:
        raise ValueError(f"'{text}' is not a time such as '2025-02-09 11:09:01 +0000 UTC'")
    day, clock, hours, minutes = match.groups()
    try:
        return datetime.fromisoformat(f"{day}T{clock}{hours}:{minutes}").astimezone(UTC)
    except OverflowError as error:
        raise ValueError(f"'{text}' is not a valid time: in UTC it is before year 1 or after year 9999") from error


def parse_http_date(text: str) -> datetime | None:
    """Parse the `Date` of an HTTP response (RFC 9110 section 5.6.7); None if it has none that can be read."""
    try:
        parsed = parsedate_to_datetime(text)
    except ValueError:
        return None
    return parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)


def to_unix_milliseconds(at: datetime) -> int:
    """Return the Unix time in milliseconds, as in `updated_at`."""
    return int(at.timestamp() * 1000)


def from_unix_milliseconds(unix_ms: float) -> datetime:
    """Convert Unix milliseconds to a time in UTC."""
    return datetime.fromtimestamp(unix_ms / 1000, UTC)


def format_approximate_duration(seconds: float) -> str:
    """Format a duration in the largest unit of which there are two or more: `36 hours`, `6 days`."""
    for length, unit in _DISPLAY_UNITS:
        if seconds >= _MIN_COUNT_PER_UNIT * length:
            return f"{round(seconds / length)} {unit}s"
    return f"{max(0, round(seconds))} second{'' if round(seconds) == 1 else 's'}"


def parse_timestamp(value: datetime | str | int | float | None, zone: tzinfo = UTC) -> datetime | None:
    """Convert an aware datetime, RFC 3339, Go's time format or Unix milliseconds to UTC; else return None.

    `zone` applies to text without a time zone, such as a date.
    """
    if value is None or value in {"", 0}:
        return None
    if isinstance(value, datetime):
        return value.astimezone(UTC)
    if isinstance(value, int | float):
        return from_unix_milliseconds(value)
    for parse in (datetime.fromisoformat, parse_go_time):
        try:
            parsed = parse(value)
            return (parsed if parsed.tzinfo else parsed.replace(tzinfo=zone)).astimezone(UTC)
        except (ValueError, OverflowError):  # the latter if the year is out of range in UTC
            continue
    return None


def parse_rfc3339_to_milliseconds(text: str, field: str) -> int:
    """Return the Unix milliseconds of an RFC 3339 time; 0 for an empty text. Raises InvalidRequest."""
    if not text:
        return 0
    try:
        parsed = datetime.fromisoformat(text)
        if parsed.tzinfo is None:
            raise ValueError("no offset")
    except ValueError as error:
        raise InvalidRequest(
            f"'{field}' must be a time like '2026-11-24T12:00:00Z', not '{text[:40]}'", field
        ) from error
    return to_unix_milliseconds(parsed)


def format_clock_offset(seconds: float) -> str:
    """Format how far a clock is ahead of another: `2 hours ahead of`, or `2 hours behind` if negative."""
    return f"{format_approximate_duration(abs(seconds))} {'ahead of' if seconds > 0 else 'behind'}"
