"""Tests of acme_manager/server/web/rendering/filters.py."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta

import pytest

from acme_manager.server.web.rendering.filters import format_duration_from_now, format_relative_time

NOW = datetime(2026, 11, 24, 3, tzinfo=UTC)


def read(markup: str) -> str:
    return re.sub("<[^>]*>", "", markup)


@pytest.mark.parametrize(
    ("away", "instant", "how_long"),
    [
        (timedelta(minutes=-5), "5 minutes ago", "for 5 minutes"),
        (timedelta(days=3), "in 3 days", "for another 3 days"),
        (timedelta(0), "now", "for 0 seconds"),
    ],
)
def test_relative_time_shows_exact_time_on_hover(away: timedelta, instant: str, how_long: str) -> None:
    for told, words in (
        (format_relative_time(NOW + away, NOW), instant),
        (format_duration_from_now(NOW + away, NOW), how_long),
    ):
        assert read(told) == words
        assert f'title="{NOW + away:%Y-%m-%d %H:%M:%S} UTC"' in told


def test_missing_time_is_a_dash() -> None:
    assert format_relative_time(None, NOW) == format_duration_from_now("", NOW) == "-"
