"""Storage from before release 0.7.0 is withheld from the services until the leader has converted it."""

from __future__ import annotations

import pytest
import trio

from acme_manager.common.errors import Conflict, StorageUnavailable
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.storage_guard.identity import StorageIdentity
from acme_manager.server.services.runtime.readiness import check_cluster_readiness
from acme_manager.server.storage_upgrade.upgrade import stop_beside_older_nodes
from tests.unit.server.ring.harness import Harness, until, virtually

pytestmark = pytest.mark.exhaustive

OLD_IDENTITIES = [
    pytest.param(None, id="first release"),
    pytest.param(StorageIdentity(id="old", format=37), id="0.6.0"),
]


def leave_old_storage(harness: Harness, identity: StorageIdentity | None) -> None:
    harness.fences.fence = FenceRecord(term=4, holder="n1", voters=("n1", "n2", "n3"))
    harness.fences.version = 7
    harness.fences.identity = identity
    harness.fences.identity_version = int(identity is not None)


@pytest.mark.parametrize("identity", OLD_IDENTITIES)
def test_nodes_that_start_at_once_wait_for_the_conversion(identity: StorageIdentity | None) -> None:
    async def scenario(harness: Harness) -> None:
        leave_old_storage(harness, identity)
        nodes = await harness.cluster()
        for node in nodes:
            with pytest.raises(StorageUnavailable, match="no leader has converted it yet"):
                await node.ring.storage.require_usable()
            assert "no leader has converted it yet" in (await check_cluster_readiness(node.ring) or "")
        assert harness.fences.identity == identity

        leader = await harness.agreed()
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.ring.storage.require_usable)
                nursery.start_soon(stop_beside_older_nodes, node.ring.storage)
            await trio.sleep(1)
            await leader.ring.storage.finish_conversion()
        assert {node.ring.get_data_format() for node in nodes} == {formats.NEWEST}
        assert harness.fences.identity.format == formats.NEWEST
        assert identity is None or harness.fences.identity.id == identity.id

    virtually(scenario)


@pytest.mark.parametrize("identity", OLD_IDENTITIES)
def test_node_stops_beside_an_older_node(identity: StorageIdentity | None) -> None:
    async def scenario(harness: Harness) -> None:
        leave_old_storage(harness, identity)
        await harness.start(1, max_readable_format=37)
        node = await harness.start(2)
        with trio.fail_after(5), pytest.raises(Conflict, match=r"still running: n1\)"):
            await stop_beside_older_nodes(node.ring.storage)

    virtually(scenario)


def test_node_of_an_unfinished_rolling_upgrade_is_named_in_the_advice_and_stops_no_node() -> None:
    """A leader of 0.7.0 keeps format 37 while a node of 0.6.0 may return, and converts nothing."""

    async def scenario(harness: Harness) -> None:
        leave_old_storage(harness, StorageIdentity(id="old", format=37))
        await harness.start(1, max_readable_format=38)
        node = await harness.start(2)
        await harness.agreed(within=60)
        with trio.move_on_after(30):
            await stop_beside_older_nodes(node.ring.storage)
        assert "Stop all nodes of earlier releases, including 0.7.0" in (await check_cluster_readiness(node.ring) or "")

    virtually(scenario)


def test_old_node_that_returns_stops_no_node_of_an_upgraded_cluster() -> None:
    async def scenario(harness: Harness) -> None:
        await harness.cluster(2)
        await harness.start(3, max_readable_format=37)
        node = await harness.start(4)
        await until(node.ring.storage.list_older_nodes, 5)
        with trio.fail_after(5):
            await stop_beside_older_nodes(node.ring.storage)

    virtually(scenario)


def test_restored_old_backup_is_not_taken_for_new_storage() -> None:
    async def scenario(harness: Harness) -> None:
        harness.fences.identity = StorageIdentity(id="restored", format=37)
        harness.fences.identity_version = 2
        node = await harness.start(1, joins=())
        await until(node.ring.is_leader, 30)
        assert node.ring.storage.awaits_conversion

    virtually(scenario)
