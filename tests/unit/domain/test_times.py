from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

import pytest

from acme_manager.domain.times import (
    format_approximate_duration,
    format_go_duration,
    format_go_time,
    parse_go_duration,
    parse_go_time,
    parse_http_date,
    parse_prometheus_duration,
    parse_setting_duration,
    to_unix_milliseconds,
)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("30m", 1800),
        ("1h30m", 5400),
        ("1.5h", 5400),
        ("300ms", 0.3),
        ("1us", 1e-6),
        ("1µs", 1e-6),
        ("1\u03bcs", 1e-6),
        ("7ns", 7e-9),
        ("-1m30s", -90),
        ("+5s", 5),
        (".5s", 0.5),
        ("1.s", 1),
        ("0", 0),
        ("-0", 0),
        ("0s", 0),
        ("1s1s", 2),
        ("2540400h10m10.000000000s", 9145440610.0),
    ],
)
def test_go_durations_are_read_into_seconds(text: str, seconds: float) -> None:
    assert parse_go_duration(text) == pytest.approx(seconds, rel=1e-12)


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("", "such as 30s"),
        ("-", "such as 30s"),
        (".s", "such as 30s"),
        ("s", "such as 30s"),
        ("1 s", "without spaces"),
        ("30", "30s for seconds"),
        ("1h30", "has no unit"),
        ("--1s", "such as 30s"),
        ("0-", "such as 30s"),
        ("1d", "write 24h for a day"),
        ("2w", "write 24h for a day"),
        ("\u0661s", "such as 30s"),
        ("3000000h", "292 years"),
    ],
)
def test_a_bad_go_duration_is_refused_with_the_remedy(text: str, remedy: str) -> None:
    with pytest.raises(ValueError, match=remedy):
        parse_go_duration(text)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (1800, "30m"),
        (3600, "1h"),
        (60, "1m"),
        (1, "1s"),
        (5400, "1h30m"),
        (3605, "1h5s"),
        (1.5, "1.5s"),
        (0.001, "1ms"),
        (0.2, "200ms"),
        (0.0005, "500us"),
        (3e-9, "3ns"),
        (0, "0s"),
        (-90, "-1m30s"),
    ],
)
def test_go_duration_is_formatted_compactly(seconds: float, text: str) -> None:
    assert format_go_duration(seconds) == text


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("30d", 30 * 86400),
        ("1y", 365 * 86400),
        ("2w", 14 * 86400),
        ("1h30m", 5400),
        ("5m6s", 306),
        ("250ms", 0.25),
        ("1m5ms", 60.005),
        ("0", 0),
        ("0s", 0),
        ("1y2w3d4h5m6s7ms", ((365 + 14 + 3) * 86400 + 4 * 3600 + 5 * 60 + 6) + 0.007),
    ],
)
def test_prometheus_durations_are_read_into_seconds(text: str, seconds: float) -> None:
    assert parse_prometheus_duration(text) == pytest.approx(seconds, rel=1e-12)


@pytest.mark.parametrize("text", ["", "1", "d", "1.5d", "-1d", "1h1d", "1d1d", "1d ", "\u0661d", "30 d", "1ns"])
def test_a_bad_prometheus_duration_is_refused_with_an_example(text: str) -> None:
    with pytest.raises(ValueError, match="such as 30d or 1d12h"):
        parse_prometheus_duration(text)


def test_a_go_duration_has_64_bits_of_nanoseconds() -> None:
    assert parse_go_duration(f"{2**63 - 1}ns") == 2**63 / 10**9
    with pytest.raises(ValueError, match="292 years"):
        parse_go_duration(f"{2**63}ns")


def test_a_prometheus_duration_beyond_64_bits_of_nanoseconds_is_refused() -> None:
    assert parse_prometheus_duration("9223372036854ms") == 9223372036.854
    for text in ("300y", "9223372036855ms"):
        with pytest.raises(ValueError, match="292 years"):
            parse_prometheus_duration(text)


AT = datetime(2025, 2, 9, 11, 9, 1, tzinfo=UTC)


def test_a_time_is_written_as_go_prints_it() -> None:
    assert format_go_time(AT) == "2025-02-09 11:09:01 +0000 UTC"
    assert format_go_time(AT.astimezone(timezone(timedelta(hours=5, minutes=30)))) == "2025-02-09 11:09:01 +0000 UTC"


@pytest.mark.parametrize(
    "text",
    [
        "2025-02-09 11:09:01 +0000 UTC",
        "2025-02-09 11:09:01.123456789 +0000 UTC",
        "2025-02-09 12:09:01 +0100 CET",
        "2025-02-09 05:39:01 -0530 XST",
        "2025-02-09 11:09:01 +0000 UTC m=+0.000012345",  # a monotonic reading that Go once left in a record
    ],
)
def test_all_go_time_formats_are_parsed(text: str) -> None:
    assert parse_go_time(text) == AT


@pytest.mark.parametrize(
    "text",
    [
        "",
        "2025-02-09",
        "2025-02-30 11:09:01 +0000 UTC",
        "yesterday",
        "0001-01-01 00:00:00 +0100 CET",
        "9999-12-31 23:59:59 -0100 UTC",
    ],
)
def test_invalid_go_time_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"time|day"):
        parse_go_time(text)


def test_milliseconds_are_unix_time() -> None:
    assert to_unix_milliseconds(AT) == 1739099341000


@pytest.mark.parametrize("text", ["Tue, 24 Nov 2026 12:00:00 GMT", "Tue, 24 Nov 2026 12:00:00 -0000", "yesterday", ""])
def test_http_date_is_parsed_or_none(text: str) -> None:
    assert parse_http_date(text) == (datetime(2026, 11, 24, 12, tzinfo=UTC) if "2026" in text else None)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (-1, "0 seconds"),
        (1.2, "1 second"),
        (119, "119 seconds"),
        (120, "2 minutes"),
        (7200, "2 hours"),
        (129_600, "36 hours"),
        (2 * 86400, "2 days"),
        (60.88 * 86400, "2 months"),
        (730.5 * 86400, "2 years"),
    ],
)
def test_approximate_duration_uses_largest_unit_with_at_least_two(seconds: float, text: str) -> None:
    assert format_approximate_duration(seconds) == text


def test_settings_take_days_as_well_as_go_durations() -> None:
    assert [parse_setting_duration(text) for text in ("1.5h", "1d12h", "1w")] == [5400, 129600, 604800]
