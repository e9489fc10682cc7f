from __future__ import annotations

from datetime import UTC, datetime

import pytest

from acme_manager.domain.renewal.calendar import parse_renewal_calendar, parse_time_span, parse_time_zone


@pytest.mark.parametrize(
    ("span", "within", "outside"),
    [
        ("mon-fri", "2026-11-27", "2026-11-28"),
        ("fri-mon", "2026-11-29", "2026-12-01"),
        ("sat,tue", "2026-12-01", "2026-11-29"),
        ("nov-jan", "2027-01-31", "2026-10-31"),
        ("12-20..01-06", "2028-01-06", "2028-01-07"),
        ("12-20..01-06", "2026-12-20", "2026-12-19"),
        ("12-24..12-24", "2026-12-24", "2026-12-25"),
        ("2026-12-24", "2026-12-24", "2027-12-24"),
        ("2026-12-20..2027-01-06", "2027-01-06", "2026-12-19"),
        ("tue 22:00-04:00", "2026-11-25 03:59", "2026-11-25 04:00"),
        ("tue 22:00-04:00", "2026-11-24 22:00", "2026-11-24 03:59"),
        ("06:59-07:59", "2026-11-24 07:58", "2026-11-24 07:59"),
        ("06:30-24:00", "2026-11-24 23:59", "2026-11-24 06:29"),
    ],
)
def test_window_covers_its_days_and_hours(span: str, within: str, outside: str) -> None:
    calendar = parse_renewal_calendar([span], [], "Europe/Berlin")
    assert calendar.describe_restriction_at(datetime.fromisoformat(within).replace(tzinfo=calendar.zone)) is None
    restriction = f"the renewal windows '{span}' (Europe/Berlin)"
    assert (
        calendar.describe_restriction_at(datetime.fromisoformat(outside).replace(tzinfo=calendar.zone)) == restriction
    )


@pytest.mark.parametrize(
    "text",
    [
        "",
        "mon tue",
        "mon..fri",
        "mon-dec",
        "12-20..2027-01-06",
        "20261220..20261224",
        "02-30",
        "24:00-06:00",
        "06:60-07:00",
        "06:00-06:00",
        "2027-12-24..2026-12-24",
    ],
)
def test_invalid_time_span_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"^(is not|has|ends) "):
        parse_time_span(text)


def test_time_zone_must_be_in_iana_database() -> None:
    assert parse_time_zone("UTC") is UTC
    assert str(parse_time_zone("Europe/Berlin")) == "Europe/Berlin"
    for name in ("Mars", "", "../etc"):
        with pytest.raises(ValueError, match="IANA database"):
            parse_time_zone(name)
