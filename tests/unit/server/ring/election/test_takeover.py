"""Tests for how long a node waits before a takeover when no other node writes the fence record."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.server.ring.election.leases import LeaseConfig
from acme_manager.server.ring.election.takeover import TakeoverTracker

CONFIG = LeaseConfig()
LATELY = 2 * CONFIG.takeover_quiet_period
SLOWEST = CONFIG.storage_outage_timeout * (1 + CONFIG.drift) / (1 - CONFIG.drift)


def test_unchanged_fence_can_be_claimed_after_quiet_period() -> None:
    takeover = TakeoverTracker(config=CONFIG)
    assert not takeover.can_claim(1e9)  # it has read nothing yet
    for now in (5.0, 7.0):
        takeover.record_read_version(1, now)
    assert not takeover.can_claim(5 + CONFIG.takeover_quiet_period - 0.1)
    assert takeover.can_claim(5 + CONFIG.takeover_quiet_period)
    takeover.record_read_version(2, 20)
    assert not takeover.can_claim(20)


def test_node_writing_fence_twice_in_short_time_is_rival_until_it_stops() -> None:
    takeover = TakeoverTracker(config=CONFIG)
    takeover.record_read_version(1, 0)
    assert not takeover.has_rival_writer(0)
    takeover.record_read_version(2, LATELY - 1)
    assert takeover.has_rival_writer(LATELY - 1)
    assert not takeover.has_rival_writer(2 * LATELY - 1)
    takeover.record_read_version(3, 2 * LATELY - 1)
    assert not takeover.has_rival_writer(2 * LATELY - 1)
    takeover.record_read_version(4, 2 * LATELY)
    takeover.record_successful_claim(5, 2 * LATELY, 2 * LATELY)
    assert takeover.has_rival_writer(2 * LATELY)
    # No other node has written the record in between.
    takeover.record_successful_claim(6, 2 * LATELY + 1, 2 * LATELY + 1)
    assert not takeover.has_rival_writer(2 * LATELY + 1)


@given(st.lists(st.tuples(st.floats(0, 20), st.floats(0, 5)), min_size=1, max_size=9), st.floats(0, 60))
def test_takeover_waits_twice_the_leader_timeout_and_reports_remaining_time(
    claims: list[tuple[float, float]], later: float
) -> None:
    takeover, now, gaps = TakeoverTracker(config=CONFIG), 0.0, list[float]()
    takeover.record_read_version(1, now)
    assert takeover.seconds_until_takeover(now) == pytest.approx(CONFIG.takeover_quiet_period + 2 * SLOWEST)
    sent = began = 0.0
    for number, (pause, took) in enumerate(claims):
        gaps += [now + pause + took - sent] if number else []
        sent, now = now + pause, now + pause + took
        began = began if number else now
        takeover.record_successful_claim(number + 2, sent, now)
    now += later
    left = began + 2 * SLOWEST + max([*gaps, now - sent + CONFIG.vote_promise_seconds]) - now
    assert takeover.seconds_until_takeover(now) == pytest.approx(max(0.0, left), abs=1e-6)
    assert takeover.can_take_over(now) is (takeover.seconds_until_takeover(now) == 0)
    takeover.record_read_version(99, now)  # another node has written the record
    assert not takeover.can_take_over(now + 1e6)
    assert takeover.seconds_until_takeover(now) == pytest.approx(CONFIG.takeover_quiet_period + 2 * SLOWEST)
