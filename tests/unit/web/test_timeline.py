"""The layout of the charts on the overview page."""

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.services.catalogue.views import CertificateTimeline, RenewalCalendarDay
from acme_manager.web.certificate import TIMELINE_LENGTH, CertificateLifetimeBar
from acme_manager.web.overview import HISTOGRAM_HEIGHT, RenewalHistogram

ISSUED = datetime(2026, 11, 1, tzinfo=UTC)


def life(length: timedelta, now: float, *, planned: bool = True) -> CertificateTimeline:
    """Return a lifetime with the renewal window from 60 % to 80 %, and the renewal planned at 70 %."""
    return CertificateTimeline(
        issued=ISSUED,
        expiry=ISSUED + length,
        now=ISSUED + length * now,
        window=(ISSUED + length * 0.6, ISSUED + length * 0.8) if planned else None,
        planned=ISSUED + length * 0.7 if planned else None,
    )


@pytest.mark.parametrize("days", [6, 398])
@pytest.mark.parametrize(("now", "state"), [(0.5, "early"), (0.65, "open"), (0.9, "late"), (1.1, "over")])
def test_state_follows_renewal_window_for_any_lifetime(days: int, now: float, state: str) -> None:
    drawn = CertificateLifetimeBar("www.example", life(timedelta(days=days), now))
    assert drawn.state == state
    assert (drawn.window, drawn.planned, drawn.now) == ((600, 800), 700, round(TIMELINE_LENGTH * min(now, 1)))


def test_timeline_has_a_text_description() -> None:
    assert CertificateLifetimeBar("www.example", life(timedelta(days=10), 0.65)).words == (
        "www.example is valid from 1 Nov 2026 00:00 UTC to 11 Nov 2026 00:00 UTC. Its renewal window is from 7 Nov 2026"
        " 00:00 UTC to 9 Nov 2026 00:00 UTC. Renewal is planned for 8 Nov 2026 00:00 UTC. 65% of its"
        " lifetime has passed; the renewal window is open."
    )
    unplanned = CertificateLifetimeBar("www.example", life(timedelta(days=10), 0.5, planned=False))
    assert (unplanned.window, unplanned.planned, unplanned.state) == (None, None, "unplanned")
    assert unplanned.words.endswith("50% of its lifetime has passed; no renewal is planned.")


def days(*renewals: int) -> list[RenewalCalendarDay]:
    return [
        RenewalCalendarDay(date(2026, 11, 24) + timedelta(days=number), count, 0)
        for number, count in enumerate(renewals)
    ]


def test_busiest_day_has_full_height_and_single_renewal_is_visible() -> None:
    drawn = RenewalHistogram(days(1, 0, 1000))
    assert [column.parts for column in drawn.columns] == [{"planned": (116, 4)}, {}, {"planned": (20, 100)}]
    assert drawn.busiest is not None
    assert drawn.words == "Planned renewals in the next 3 days: 1,001 in total, 1 today, at most 1,000 on 26 Nov."


def test_bulk_operation_does_not_flatten_other_columns() -> None:
    first, second = days(88, 4)
    drawn = RenewalHistogram([replace(first, forced=86), second])
    assert [column.parts for column in drawn.columns] == [
        {"planned": (70, 50), "forced": (0, 70)},
        {"planned": (20, 100)},
    ]
    assert drawn.columns[0].words == "Tue 24 Nov: 2, and 86 in bulk operations"
    assert drawn.words.endswith("6 in total, 2 today, at most 4 on 25 Nov; 86 more in bulk operations.")
    assert RenewalHistogram([replace(first, renewals=86, forced=86)]).columns[0].parts == {"forced": (20, 100)}


def test_chart_is_drawn_without_renewals() -> None:
    drawn = RenewalHistogram(days(0, 0))
    assert (drawn.total, drawn.busiest, [column.parts for column in drawn.columns]) == (0, None, [{}, {}])
    assert drawn.words == "Planned renewals in the next 2 days: 0 in total."


@given(st.lists(st.tuples(st.integers(0, 10**6), st.integers(0, 10**6)), min_size=1, max_size=60))
def test_columns_stay_inside_and_do_not_overlap(renewals: list[tuple[int, int]]) -> None:
    forced = [replace(day, forced=min(both)) for day, both in zip(days(*map(max, renewals)), renewals, strict=True)]
    drawn = RenewalHistogram(forced)
    ends = [0, *(column.x + column.width for column in drawn.columns)]
    for left, column in zip(ends, drawn.columns, strict=False):
        assert left <= column.x
        assert sum(height for _, height in column.parts.values()) == HISTOGRAM_HEIGHT - min(
            [HISTOGRAM_HEIGHT, *(top for top, _ in column.parts.values())]
        )
        assert all(top >= 0 for top, _ in column.parts.values())
    assert ends[-1] <= drawn.width
