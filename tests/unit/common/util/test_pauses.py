"""Requests that may have waited through a pause of the process are told from new requests."""

from __future__ import annotations

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from acme_manager.common.util.pauses import PauseDetector


@pytest.mark.parametrize("sampler_runs_first", [True, False])
@pytest.mark.parametrize(("pause_seconds", "is_detected"), [(2, False), (20, True)])
async def test_only_requests_around_a_long_pause_are_suspect(
    mock_clock, sampler_runs_first, pause_seconds, is_detected
):
    pauses = PauseDetector()
    before_pause = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(pauses.sleep_and_measure_delay, 0.1)
        await wait_all_tasks_blocked()
        assert not pauses.may_have_waited_through_pause(before_pause)
        mock_clock.jump(pause_seconds)
        if sampler_runs_first:
            await wait_all_tasks_blocked()
        assert pauses.may_have_waited_through_pause(trio.current_time()) == is_detected
    mock_clock.jump(10)
    assert pauses.may_have_waited_through_pause(before_pause) == is_detected
    assert not pauses.may_have_waited_through_pause(trio.current_time())
