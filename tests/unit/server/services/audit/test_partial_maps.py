"""After a cold start, gossip brings the refilled map to the other nodes in any order."""

from __future__ import annotations

import random

import pytest
import trio

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.audit.search import AuditSearchCriteria
from tests.unit.server.services.audit.nodes import copy_of, leader, node


async def start_cold(segment_count):
    """Return a leader that has refilled its map from storage, and the objects of the entries."""
    names = [str(number) for number in range(1, segment_count + 1)]
    async with leader() as first:
        for name in names:
            first.does(name)
            await trio.sleep(5)
    async with leader(storage=first.storage) as restarted:
        return restarted, names


@pytest.mark.exhaustive
@pytest.mark.parametrize("lost", [["003"], ["002", "004"], ["001"], ["005"], ["005", "stored"]])
async def test_follower_reads_entries_that_its_map_lacks_from_storage(lost, autojump_clock):
    restarted, names = await start_cold(5)
    async with node(copy_of(restarted.cluster, *(f"audit/{key}" for key in lost)), restarted.storage) as follower:
        follower.cluster.leading = False
        assert await follower.search_results() == names[::-1]
        follower.storage.down = StorageUnavailable("sealed")
        page = await follower.audit.search(AuditSearchCriteria(), limit=10)
        assert (page.complete, page.storage_error) == (False, "sealed")
        assert len(page.entries) == 5 - len(set(lost) - {"stored"})


async def test_follower_with_a_whole_map_needs_no_storage(autojump_clock):
    restarted, names = await start_cold(5)
    async with node(copy_of(restarted.cluster), restarted.storage) as follower:
        follower.cluster.leading = False
        follower.storage.down = StorageUnavailable("sealed")
        assert await follower.search_results() == names[::-1]


@pytest.mark.exhaustive
async def test_leader_that_lacks_the_last_stored_number_stores_nothing_twice(autojump_clock):
    restarted, names = await start_cold(70)
    async with leader(copy_of(restarted.cluster, "audit/stored"), restarted.storage) as successor:
        await trio.sleep(10)
        assert await successor.stored() == names


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
async def test_committed_entries_are_stored_once_whatever_the_next_leader_has_received(seed, autojump_clock):
    rng = random.Random(seed)
    current, names = await start_cold(3)
    for _ in range(6):
        loss_rate = rng.choice([0, 0.3, 0.7, 1])
        lost = [key for key, _ in current.cluster.items("") if rng.random() < loss_rate]
        async with leader(copy_of(current.cluster, *lost), current.storage) as current:
            for _ in range(rng.randrange(5)):
                current.storage.headless = rng.random() < 0.3
                names.append(str(len(names) + 1))
                current.does(names[-1])
                await current.audit.commit()
                await trio.sleep(rng.choice([0, 0, 5]))
            current.cluster.leading = False
    current.storage.headless = False
    async with leader(copy_of(current.cluster), current.storage) as last:
        await trio.sleep(60)
        assert sorted(await last.stored()) == sorted(await last.search_results()) == sorted(names)


@pytest.mark.parametrize("reads_before_gossip", range(1, 5))
async def test_stored_entry_that_gossip_brings_during_a_takeover_is_not_stored_again(
    reads_before_gossip, monkeypatch, autojump_clock
):
    restarted, names = await start_cold(3)
    monkeypatch.setattr("acme_manager.server.services.audit.log._MAX_REFILL_SEGMENTS", 2)
    cluster = copy_of(restarted.cluster, "audit/001", "audit/stored")
    storage = restarted.storage
    storage.reads = 0
    read = storage.get

    async def read_during_gossip(key, version=None):
        if storage.reads == reads_before_gossip:
            cluster.put("audit/001", restarted.cluster.get("audit/001"))
        return await read(key, version)

    monkeypatch.setattr(storage, "get", read_during_gossip)
    async with leader(cluster, storage) as successor:
        await trio.sleep(10)
        assert await successor.stored() == names


async def test_entry_that_the_map_has_under_a_former_number_is_not_stored_again(autojump_clock):
    restarted, names = await start_cold(3)
    cluster = copy_of(restarted.cluster, "audit/001", "audit/stored")
    cluster.put("audit/004", restarted.cluster.get("audit/001").replace(b'"number":1', b'"number":4'))
    async with leader(cluster, restarted.storage) as successor:
        await trio.sleep(10)
        successor.does("4")
        await trio.sleep(10)
        assert await successor.stored() == (await successor.search_results())[::-1] == [*names, "4"]


async def test_entry_that_is_recorded_during_its_recovery_takes_one_number(monkeypatch, autojump_clock):
    async with leader() as current:
        entry = current.audit.build_entry(action="certificate.revoke")

        async def record_meanwhile(_deps, entries):
            current.audit.record_once(entry)
            return entries

        monkeypatch.setattr("acme_manager.server.services.audit.log.resolve_outcomes", record_meanwhile)
        current.audit.adopt_entries([entry])
        await trio.sleep(10)
        current.does("next")
        await trio.sleep(10)
        page = await current.audit.search(AuditSearchCriteria(), limit=10)
        assert [entry.number for entry in page.entries] == [2, 1]
