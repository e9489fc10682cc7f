"""When a node that has started lets a rollout continue."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from unittest.mock import AsyncMock

import trio
from trio.testing import MockClock

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.embedded_storage.node import StorageNodeAddress
from acme_manager.server.services.node_checks.rollout import StorageReachability, track_rollout_readiness
from acme_manager.server.services.runtime.readiness import NodeHealthChecker
from tests.fakes.single_node import Seat, SingleNode


class Voter(Seat):
    """A member of a cluster of the voters `a` and `b`."""

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": name, "state": "ACTIVE", "voter": True} for name in "ab"]


async def test_probe_waits_for_leader_and_storage_unless_the_cluster_is_down(autojump_clock: MockClock) -> None:
    ring = Voter("a", SingleNode())
    ring.leaderless_seconds = 5
    health = NodeHealthChecker({})
    storage_errors = ["storage lags"]

    async def check_storage() -> str | None:
        return next(iter(storage_errors), None)

    async def get_settled_error() -> str | None:
        await trio.sleep(2)
        return health.rollout_error

    async with trio.open_nursery() as nursery:
        nursery.start_soon(track_rollout_readiness, health, ring, check_storage)
        assert await get_settled_error() == "this node knows no leader yet"
        ring.leaderless_seconds = 60
        assert await get_settled_error() is None
        ring.leading = True
        assert await get_settled_error() == "storage lags"
        storage_errors.clear()
        assert await get_settled_error() is None
        storage_errors.append("a later problem")
        assert await get_settled_error() is None


async def test_node_that_is_cut_off_from_a_working_leader_holds_the_rollout(autojump_clock: MockClock) -> None:
    ring = Voter("a", SingleNode())
    ring.unreachable_leader = "b"
    health = NodeHealthChecker({})
    async with trio.open_nursery() as nursery:
        nursery.start_soon(track_rollout_readiness, health, ring)
        await trio.sleep(120)
        assert "can't reach the leader 'b'" in str(health.rollout_error)
        ring.unreachable_leader = None
        await trio.sleep(30)
        assert health.rollout_error == "this node knows no leader yet"
        await trio.sleep(35)
        assert health.rollout_error is None
        nursery.cancel_scope.cancel()


async def test_single_node_starts_its_checks_when_another_node_appears(autojump_clock: MockClock, monkeypatch) -> None:
    monkeypatch.setattr("acme_manager.server.services.node_checks.rollout._can_connect", AsyncMock(return_value=True))
    shared = SingleNode()
    address = StorageNodeAddress(host="localhost", port=1, members=[])
    first, second = (StorageReachability(Voter(name, shared), address) for name in "ab")
    async with run_in_background(first.run):
        await trio.sleep(10)
        assert trio.lowlevel.current_statistics().seconds_to_next_deadline > 1
        await second.check_other_nodes()
        assert await second.check_reached_by_all() is not None
        await trio.sleep(3)
        assert await second.check_reached_by_all() is None


async def test_node_is_reachable_only_when_its_name_leads_to_its_current_address() -> None:
    shared = SingleNode()
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1] - 1

    def start_node(name: str, listen_address: str) -> StorageReachability:
        address = StorageNodeAddress(host="localhost", listen_address=listen_address, port=port, members=[])
        return StorageReachability(Voter(name, shared), address)

    async with listener:
        other = start_node("b", "127.0.0.1")
        for listen_address, is_reached in (("127.0.0.1", True), ("127.0.0.9", False)):
            restarted = start_node("a", listen_address)
            await restarted.check_other_nodes()
            for _ in range(3):
                await other.check_other_nodes()
                error = await restarted.check_reached_by_all()
            assert (error is None) == is_reached
        assert "is not reachable yet from b" in str(error)
