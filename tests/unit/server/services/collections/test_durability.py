"""Acknowledged changes are neither lost nor undone by failed writes, lost split markers or missed gossip."""

from pathlib import Path

import pytest
import trio

from acme_manager import server
from acme_manager.common.errors import OutcomeUnknown
from acme_manager.common.storage.keys import OnRestore
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.collections.declaration import Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Note, declare_notes

FOLDER = "certificates/.acme-manager/notes"
FACTS = declare_notes(OnRestore.MERGE, layout=GrowingShards(max_bytes=100), allows_batches=True)


@pytest.fixture
def storage():
    return FaultyStorage()


async def test_background_retry_does_not_hide_a_failed_write_from_the_request(storage):
    storage.seed(f"{FOLDER}/s", {"entries": "x"})
    node = await Node(FACTS, storage).lead()
    async with run_in_background(node.registry.retry_failed_writes):
        for _request in range(2):
            with pytest.raises(OutcomeUnknown):
                await node.save("a", Note(1))
            await trio.testing.wait_all_tasks_blocked()


async def test_fact_can_not_be_written_without_waiting(storage):
    node = await Node(FACTS, storage).lead()
    with pytest.raises(ValueError, match="not observations"):
        node.collection.put("a", Note(1))
    async with write_batch() as finished_batch:
        pass
    for batch in (finished_batch, WriteBatch()):
        with pytest.raises(RuntimeError, match="only inside"):
            batch.put(node.collection, "a", Note(1))
    assert not node.collection.table


def test_no_service_bypasses_the_two_ways_to_write():
    modules = Path(server.__file__).parent.rglob("*.py")
    assert {module.parent.name for module in modules if b"publish_unsaved" in module.read_bytes()} == {"collections"}


async def test_concurrent_batches_share_their_writes(storage):
    node = await Node(declare_notes(OnRestore.MERGE, layout=GrowingShards(), allows_batches=True), storage).lead()
    async with trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(node.save, str(number), Note(1))
    assert len((await node.collection.stored.read_all()).entries) == 100
    assert (await storage.get(f"{FOLDER}/s")).version <= 2


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_failed_batch_takes_effect_and_is_stored_later(storage, autojump_clock, is_cancelled):
    node = await Node(FACTS, storage).lead()
    storage.faults = ["refused"] * 3
    with trio.CancelScope() as scope:
        async with write_batch(is_best_effort=True) as batch:
            batch.put(node.collection, "a", Note(1))
            if is_cancelled:
                scope.cancel()
    assert node.collection.table.get("a") == Note(1)
    with trio.move_on_after(5):
        await node.registry.retry_failed_writes()
    assert await node.collection.stored.read("a") == Note(1)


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


@pytest.mark.parametrize("writes", Writes)
async def test_entry_that_the_previous_leader_purged_stays_deleted(storage, writes):
    notes = declare_notes(writes=writes, allows_batches=True)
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
