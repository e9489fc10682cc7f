"""The layout of the chart of expiries by week."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.server.services.monitoring.catalogue.expiry import WEEK, ExpirySummary, ExpiryWeek
from acme_manager.server.web.overview.expiry_chart import MIN_SEGMENT_HEIGHT, PLOT_HEIGHT, ExpiryChart
from tests.unit.server.services.harness import NOW


def draw(*counts: tuple[int, int]) -> ExpiryChart:
    """Return the chart for weeks with these numbers of certificates without and with a problem."""
    weeks = [
        ExpiryWeek(start=NOW + index * WEEK, total=healthy + failing, with_problem=failing)
        for index, (healthy, failing) in enumerate(counts)
    ]
    return ExpiryChart(ExpirySummary(weeks=weeks, later=0))


@pytest.mark.parametrize(
    ("peak", "labels"),
    [
        (0, "0 1"),
        (3, "0 1 2 3"),
        (7, "0 2 4 6 8"),
        (101, "0 50 100 150"),
        (1234, "0 500 1k 1.5k"),
        (100_000, "0 50k 100k"),
    ],
)
def test_axis_has_round_numbers_and_covers_the_peak(peak: int, labels: str) -> None:
    chart = draw((peak, 0))
    assert [label for _, label in chart.ticks] == labels.split()
    assert (chart.ticks[0][0], chart.ticks[-1][0]) == (0, PLOT_HEIGHT)


@given(st.lists(st.tuples(st.integers(0, 10**6), st.integers(0, 10**6)), min_size=1, max_size=13))
def test_every_certificate_is_visible_and_columns_fit(counts: list[tuple[int, int]]) -> None:
    chart = draw(*counts)
    for (healthy, failing), column in zip(counts, chart.columns, strict=True):
        assert (column.problem_height >= MIN_SEGMENT_HEIGHT) == bool(failing)
        assert (column.height - column.problem_height >= MIN_SEGMENT_HEIGHT) == bool(healthy)
        assert column.height <= PLOT_HEIGHT + MIN_SEGMENT_HEIGHT
    assert chart.healthy_count + chart.problem_count == sum(map(sum, counts))
