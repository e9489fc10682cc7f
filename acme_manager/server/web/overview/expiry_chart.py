"""Lays out the chart of expiries by week.

Horizontal positions are percentages and vertical ones are pixels, so that the chart fits any width without scaling its
text.
"""

from __future__ import annotations

import itertools
import math
from datetime import UTC, timedelta

import msgspec

from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.monitoring.catalogue.expiry import WEEK, ExpirySummary, ExpiryWeek
from acme_manager.server.web.rendering.filters import format_count

PLOT_HEIGHT = 180
MIN_SEGMENT_HEIGHT = 3  # keeps one failing certificate visible among thousands
_MAX_AXIS_STEPS = 4


class ChartColumn(msgspec.Struct, frozen=True, kw_only=True):
    """The column of one week. The segment of certificates with a problem is the lower part of its `height`."""

    left: float
    label: str
    count_label: str
    description: str
    link: str
    height: int
    problem_height: int


class ExpiryChart:
    """A stacked column chart. `ticks` has the height and the label of each grid line."""

    def __init__(self, summary: ExpirySummary) -> None:
        peak = max(1, *(week.total for week in summary.weeks))
        step = _choose_axis_step(peak)
        self._axis_maximum = step * math.ceil(peak / step)
        self.plot_height = PLOT_HEIGHT
        self.column_width = 100 / len(summary.weeks)
        self.ticks = [
            (round(PLOT_HEIGHT * count / self._axis_maximum), _abbreviate_count(count))
            for count in range(0, self._axis_maximum + 1, step)
        ]
        self.columns = [self._build_column(index, week) for index, week in enumerate(summary.weeks)]
        self.problem_count = sum(week.with_problem for week in summary.weeks)
        self.healthy_count = sum(week.total for week in summary.weeks) - self.problem_count

    def _build_column(self, index: int, week: ExpiryWeek) -> ChartColumn:
        start = week.start.astimezone(UTC)
        last_second = start + WEEK - timedelta(seconds=1)
        # At noon, the date is right even if daylight saving time has moved the start of the week.
        label = f"{week.start + timedelta(hours=12):%-d %b}"
        description = f"Week from {label}: {format_count(week.total, 'certificate expires', 'certificates expire')}"
        if week.with_problem:
            description += f", {week.with_problem:,} with a problem"
        problem_height = self._scale(week.with_problem)
        return ChartColumn(
            left=index * self.column_width,
            label=label,
            count_label=_abbreviate_count(week.total),
            description=description,
            link=build_page_url(
                "certificates", sort="expires", expires=f"{format_rfc3339(start)}/{format_rfc3339(last_second)}"
            ),
            height=problem_height + self._scale(week.total - week.with_problem),
            problem_height=problem_height,
        )

    def _scale(self, count: int) -> int:
        return max(MIN_SEGMENT_HEIGHT, round(PLOT_HEIGHT * count / self._axis_maximum)) if count else 0


def _choose_axis_step(peak: int) -> int:
    """Return the smallest of 1, 2, 5, 10, 20, 50… that reaches the peak in a few steps."""
    steps: itertools.chain[int] = itertools.chain.from_iterable(
        (10**exponent, 2 * 10**exponent, 5 * 10**exponent) for exponent in itertools.count()
    )
    return next(step for step in steps if step * _MAX_AXIS_STEPS >= peak)


def _abbreviate_count(count: int) -> str:
    """Format a count to fit above a narrow column: `950`, `1.2k`, `12k`."""
    if count < 1000:
        return str(count)
    decimals = 1 if count < 10_000 else 0
    return f"{round(count / 1000, decimals):g}k"
