"""Acknowledged changes are neither lost nor undone by failed writes, lost split markers or missed gossip."""

import pytest
import trio

from acme_manager.common.errors import Conflict
from acme_manager.common.storage.keys import OnRestore
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.collections.declaration import Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Note, declare_notes

FOLDER = "certificates/.acme-manager/notes"
FACTS = declare_notes(OnRestore.MERGE, layout=GrowingShards(max_bytes=100), writes=Writes.DEFERRED)


@pytest.fixture
def storage():
    return FaultyStorage()


async def test_background_flush_does_not_hide_a_failed_write_from_the_request(storage):
    storage.seed(f"{FOLDER}/s", {"entries": "x"})
    node = await Node(FACTS, storage).lead()
    async with run_in_background(node.registry.flush_continuously):
        node.collection.put("a", Note(1))
        await trio.testing.wait_all_tasks_blocked()
        for _request in range(2):
            with pytest.raises(Conflict):
                await node.registry.flush_before_acknowledgement()


async def test_facts_outlive_their_split_marker(storage):
    node = await Node(FACTS, storage).lead()
    await node.collection.edit_many(map(str, range(30)), lambda *_: Note(1))
    storage.seed(f"{FOLDER}/s", {"entries": "x"})
    assert len((await node.collection.stored.read_all()).entries) == 30
    await storage.purge(f"{FOLDER}/s")
    node = await Node(FACTS, storage).lead()
    await node.collection.edit("later", lambda _: Note(1))
    node = await Node(FACTS, storage).lead()
    assert len(node.collection.table) == 31
    assert node.collection.is_complete


@pytest.mark.parametrize("writes", [Writes.DEFERRED, Writes.PERIODIC])
async def test_entry_that_the_previous_leader_purged_stays_deleted(storage, writes):
    notes = declare_notes(writes=writes)
    node = await Node(notes, storage).lead()
    await node.collection.edit("a", lambda _: Note(1))
    async with node.deps.access_changes.record_change("note/a", f"{FOLDER}/a"):
        await storage.purge(f"{FOLDER}/a")
    node = await Node(notes, storage, node.copy_map()).lead()
    assert await node.collection.stored.read("a") is None
    assert not node.collection.table


async def test_new_leader_finds_a_change_that_was_crowded_out_of_the_log(storage):
    for number in range(101):
        storage.seed(f"{FOLDER}/{number}", {"record": '{"number":1}'})
    node = await Node(declare_notes(), storage).lead()
    gossip = node.copy_map()
    await node.collection.edit("0", lambda _: Note(2))
    async with node.deps.access_changes.record_changes([f"other/{number}" for number in range(260)], "other"):
        pass
    await node.collection.edit("1", lambda _: Note(2))
    node = await Node(declare_notes(), storage, gossip).lead()
    assert node.collection.table.get("0") == Note(2)


async def test_large_flush_works_in_batches(storage, monkeypatch):
    node = await Node(declare_notes(layout=GrowingShards(), writes=Writes.PERIODIC), storage).lead()
    sizes = []
    pack = node.collection.stored.pack

    def measure(record, entries):
        sizes.append(len(entries) - len(record.entries))
        return pack(record, entries)

    monkeypatch.setattr(node.collection.stored, "pack", measure)
    for number in range(2001):
        node.collection.put(str(number), Note(1))
    await node.collection.flush()
    assert sizes == [2000, 1]
