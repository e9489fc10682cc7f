"""What a single node with an external Vault guarantees, however long the node has been idle."""

from __future__ import annotations

from unittest.mock import AsyncMock

import pytest
import trio

from acme_manager.common.errors import StorageUnavailable
from tests.unit.server.ring.harness import Harness, Running, until, virtually

pytestmark = pytest.mark.exhaustive

HEARTBEAT_SECONDS = 6.2  # with the latency of storage


async def start_idle_node(harness: Harness) -> Running:
    """Return a node that has idled for minutes, right after a heartbeat: the worst moment for a fault."""
    node = await harness.start(1, joins=())
    await trio.sleep(180)
    version = harness.fences.version
    await until(lambda: harness.fences.version > version, 600)
    return node


def test_unknown_server_on_the_same_storage_never_leads() -> None:
    async def scenario(harness: Harness) -> None:
        first = await start_idle_node(harness)
        second = await harness.start(2, joins=())
        harness.network.partition({first.host}, {second.host})
        await trio.sleep(120)
        assert first.ring.is_leader()
        assert second.ring.election.terms_begun == 0

    virtually(scenario)


def test_storage_that_fails_only_writes_is_noticed_by_the_next_heartbeat(monkeypatch) -> None:
    async def scenario(harness: Harness) -> None:
        node = await start_idle_node(harness)
        monkeypatch.setattr(harness.fences, "write", AsyncMock(side_effect=StorageUnavailable("read-only")))
        await until(lambda: node.ring.election.write_failure_log.reason, HEARTBEAT_SECONDS)
        await until(lambda: not node.ring.is_leader(), 9.2)

    virtually(scenario)


def test_rollback_is_noticed_by_the_next_heartbeat() -> None:
    async def scenario(harness: Harness) -> None:
        node = await start_idle_node(harness)
        fences = harness.fences
        snapshot = fences.version, fences.identity_version
        node.ring.storage.record_write("key", AsyncMock(return_value=True))
        await trio.sleep(HEARTBEAT_SECONDS)
        fences.version, fences.identity_version = snapshot
        with trio.fail_after(HEARTBEAT_SECONDS + 0.5):  # the node reads a second time
            await node.ring.storage.wait_for_rollback()

    virtually(scenario)


def test_second_node_joins_without_a_leader_change() -> None:
    async def scenario(harness: Harness) -> None:
        first = await start_idle_node(harness)
        await harness.start(2, joins=(1,))
        await until(lambda: harness.fences.history[-1].voters == ("n1", "n2"), 5)
        assert first.ring.election.terms_lost == 0

    virtually(scenario)
