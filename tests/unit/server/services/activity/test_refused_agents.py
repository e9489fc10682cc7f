"""Repeated refusals reach the other nodes, and use bounded memory."""

from __future__ import annotations

from datetime import timedelta

import trio

from acme_manager.server.services.activity.refused_agents import RefusedAgentMonitor
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import MovableClock


async def test_leader_sees_the_refusals_of_a_follower_until_they_end(autojump_clock) -> None:
    clock = MovableClock()
    follower_node = SingleNode("follower")
    leader_node = SingleNode("leader")
    leader_node.describe_members = lambda: [{"name": "follower", "state": "ACTIVE"}]
    leader_node.get = follower_node.get
    follower = RefusedAgentMonitor(follower_node, clock, lambda _token_id: False)

    async def list_addresses_on_leader() -> list[str]:
        with trio.move_on_after(1):
            await follower.publish_forever()
        return [
            agent.address for agent in RefusedAgentMonitor(leader_node, clock, lambda _token_id: False).list_agents()
        ]

    for expected in ([], ["10.0.0.7"]):
        follower.record_refusal("10.0.0.7", "id")
        clock.at += timedelta(days=1)
        assert await list_addresses_on_leader() == expected
    clock.at += timedelta(hours=2)
    assert await list_addresses_on_leader() == []


async def test_flood_is_bounded_and_single_requests_displace_no_listed_agent() -> None:
    clock = MovableClock()
    monitor = RefusedAgentMonitor(SingleNode("one"), clock, lambda _token_id: False)

    def refuse_twice(address: str, token_count: int) -> None:
        for _ in range(2):
            clock.at += timedelta(hours=1)
            for number in range(token_count):
                monitor.record_refusal(address, str(number))

    refuse_twice("10.0.0.7", 1)
    refuse_twice("10.0.0.8", 1001)  # each first refusal is forgotten before its repetition
    assert [agent.address for agent in monitor.list_agents()] == ["10.0.0.7"]
    refuse_twice("10.0.0.9", 200)
    assert len(monitor.list_agents()) == 100
