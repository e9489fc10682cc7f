"""Writes wait for a new leader's storage requests, each of which takes a round trip if storage is at another site."""

from __future__ import annotations

from functools import partial

import trio

from tests.simulation.full_stack.cluster import run_concurrently, run_scenario
from tests.simulation.full_stack.tokens import create_token

ROUND_TRIP_SECONDS = 0.2
MAX_TAKEOVER_ROUND_TRIPS = 30


def test_new_leader_accepts_writes_after_few_round_trips():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        await run_concurrently([partial(create_token, leader, "web")] * 16)
        await trio.sleep(2)
        cluster.vault.round_trip_seconds = ROUND_TRIP_SECONDS
        cluster.crash(leader)
        next_leader = await cluster.wait_for_leader()
        elected_at = trio.current_time()
        with trio.fail_after(60):
            while not next_leader.server.services.access.freshness.is_ready_leader():  # noqa: ASYNC110 has no event
                await trio.sleep(ROUND_TRIP_SECONDS / 4)
        return (trio.current_time() - elected_at) / ROUND_TRIP_SECONDS

    assert run_scenario(scenario, 0, print) <= MAX_TAKEOVER_ROUND_TRIPS
