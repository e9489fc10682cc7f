"""Tests for automatic recovery of clusters that lost their majority or all their nodes."""

from __future__ import annotations

import pytest
import trio

from acme_manager.common.errors import NoQuorum, NotLeader
from acme_manager.domain.cluster import formats
from tests.unit.server.ring.harness import Harness, until, virtually

pytestmark = pytest.mark.exhaustive

TAKEN_OVER = 75.0


async def stop(harness: Harness, *names: str) -> None:
    """Stop nodes in order, one after another."""
    for name in names:
        node = harness.nodes.pop(name)
        node.stop.set()
        await node.ended.wait()
        await trio.sleep(3)


async def cluster(harness: Harness, size: int) -> None:
    """Nodes that have all agreed on what the newest format is."""
    await harness.cluster(size)
    await until(lambda: all(node.ring.get_data_format() == formats.NEWEST for node in harness.nodes.values()), 20)


@pytest.mark.parametrize("order", [("n1", "n2", "n3"), ("n3", "n1", "n2"), ("n2", "n3", "n1")])
def test_any_node_leads_immediately_after_graceful_stop_of_all_nodes(order: tuple[str, ...]) -> None:
    async def scenario(harness: Harness) -> None:
        await cluster(harness, 3)
        await stop(harness, *order)
        assert harness.fences.fence is not None
        assert not harness.fences.fence.voters
        first = await harness.start(int(order[0][1:]))
        await until(first.ring.is_leader, 2)

    virtually(scenario)


def test_any_node_recovers_cluster_after_simultaneous_stop() -> None:
    async def scenario(harness: Harness) -> None:
        await cluster(harness, 3)
        nodes = [harness.nodes.pop(name) for name in tuple(harness.nodes)]
        for node in nodes:
            node.stop.set()
        for node in nodes:
            await node.ended.wait()
        again = await harness.start(2)
        await until(again.ring.is_leader, 2)

    virtually(scenario)


@pytest.mark.parametrize("size", [1, 2, 3])
def test_last_node_takes_over_and_reports_when(size: int) -> None:
    async def scenario(harness: Harness) -> None:
        await cluster(harness, size)
        *dead_nodes, last = sorted(harness.nodes.values(), key=lambda node: node.ring.is_leader())
        if size == 1:  # a container that has another name after a crash
            harness.kill(last)
            last = await harness.start(4)
        for node in dead_nodes:
            harness.kill(node)
        await trio.sleep(30)
        reason = last.ring.explain_why_not_writable()
        assert isinstance(reason, NoQuorum)
        assert "no leader has answered for" in str(reason)
        assert "takes over in" in str(reason)
        await until(last.ring.is_leader, TAKEN_OVER - 30)

    virtually(scenario)


def test_the_last_node_takes_over_even_if_the_first_leader_died_at_once() -> None:
    async def scenario(harness: Harness) -> None:
        nodes = [await harness.start(number) for number in (1, 2, 3)]
        leader = await until(lambda: next((node for node in nodes if node.ring.is_leader()), None), 20)
        *dead_nodes, last = sorted(nodes, key=lambda node: node is not leader)
        for node in dead_nodes:
            harness.kill(node)
        await until(last.ring.is_leader, TAKEN_OVER)

    virtually(scenario)


def test_a_minority_stays_read_only_as_long_as_a_majority_has_a_leader() -> None:
    async def scenario(harness: Harness) -> None:
        await cluster(harness, 3)
        leader = await harness.agreed()
        lone = next(node for node in harness.nodes.values() if node is not leader)
        harness.network.partition({lone.host}, {node.host for node in harness.nodes.values() if node is not lone})
        reasons = []
        for _ in range(120):
            await trio.sleep(1)
            assert not lone.ring.is_leader()
            reasons.append(
                f"'{leader.name}' is the leader according to storage" in str(lone.ring.explain_why_not_writable())
            )
        assert all(reasons[30:]), "".join("01"[reason] for reason in reasons)
        assert leader.ring.is_leader()
        assert {fence.holder for fence in harness.fences.history} == {leader.name}

    virtually(scenario)


def test_isolated_leader_never_reports_itself_unreachable() -> None:
    async def scenario(harness: Harness) -> None:
        await cluster(harness, 3)
        leader = await harness.agreed()
        for node in harness.followers():
            harness.kill(node)
        await until(lambda: not leader.ring.is_leader(), 30)
        while not leader.ring.is_leader():
            assert "can't be reached from this node" not in str(leader.ring.explain_why_not_writable())
            await trio.sleep(1)

    virtually(scenario)


def test_node_cut_off_from_leader_knows_the_leader_name() -> None:
    async def scenario(harness: Harness) -> None:
        await cluster(harness, 3)
        leader = await harness.agreed()
        apart, between = (node for node in harness.nodes.values() if node is not leader)
        harness.network.partition({leader.host}, {apart.host})
        await trio.sleep(30)
        reason = apart.ring.explain_why_not_writable()
        assert isinstance(reason, NotLeader)
        assert (reason.leader, str(reason)) == (
            leader.name,
            f"'{leader.name}' is the leader according to storage, but can't be reached from this node; "
            "check the network between the nodes",
        )
        assert apart.ring.get_statistics()["leader_elsewhere"] == leader.name
        assert between.ring.get_statistics()["leader_elsewhere"] is None
        assert leader.ring.is_leader()
        harness.network.heal()
        await until(lambda: apart.ring.get_leader_name() == leader.name, 20)
        assert apart.ring.get_statistics()["leader_elsewhere"] is None

    virtually(scenario)
