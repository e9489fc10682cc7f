"""What collections promise beyond the contract: limits, damage, unknown fields, readiness and costs."""

import json
from contextlib import suppress

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    Conflict,
    InvalidRequest,
    NotLeader,
    OutcomeUnknown,
    StateNotCurrent,
    StorageDenied,
    Unavailable,
)
from acme_manager.common.storage.keys import OnRestore
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.collections.declaration import ShareRevisions, Writes
from acme_manager.server.services.collections.layouts import Grouped, GrowingShards
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.collections.synchronizer import Difference
from acme_manager.server.services.state.access_changes import PreviousChanges
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Note, declare_notes

FOLDER = "certificates/.acme-manager/notes"
ONE_RECORD = Grouped(lambda _key: "all", wrapper="notes")


@pytest.fixture
def storage():
    return FaultyStorage()


@pytest.mark.exhaustive
async def test_shards_grow_and_a_failover_does_not_read_them_all(storage):
    notes = declare_notes(layout=GrowingShards(max_bytes=1000), allows_batches=True)
    node = await Node(notes, storage).lead()
    await node.collection.edit_many("abcde", lambda *_: Note(1))
    assert len(await storage.list(FOLDER)) == 1
    await OfflineCollection(notes, storage, "certificates").merge_entries(
        {str(number): b'{"number":1}' for number in range(2000)}
    )
    storage.seed("certificates/.acme-manager/access-changes", {})
    node = await Node(notes, storage).lead()
    assert len(node.collection.table) == 2005
    gossip = node.copy_map()
    await node.collection.delete("a")
    storage.request_count = 0
    node = await Node(notes, storage, gossip).lead()
    assert storage.request_count < 10
    assert node.collection.table.get("a") is None
    await node.registry.catch_up()
    storage.request_count = 0
    await node.registry.catch_up()
    assert storage.request_count == 0


@pytest.mark.parametrize("finished_writes", [0, 9, 16])
async def test_interrupted_split_loses_and_revives_nothing(storage, finished_writes):
    notes = declare_notes(layout=GrowingShards(max_bytes=60))
    node = await Node(notes, storage).lead()
    await node.collection.edit_many("abcd", lambda *_: Note(1))
    storage.faults = ["ok"] * finished_writes + ["late"]
    with pytest.raises(Unavailable):
        await node.collection.edit("e", lambda _: Note(1))
    node = await Node(notes, storage).lead()
    await node.collection.delete("b")
    await node.collection.edit_many("fg", lambda *_: Note(1))
    await storage.deliver_late_writes()
    assert set((await node.collection.stored.read_all()).entries) == set("acdfg")
    assert await node.collection.stored.read("g") == Note(1)


async def test_oversized_changes_are_refused_whole(storage):
    node = await Node(declare_notes(layout=ONE_RECORD), storage).lead()
    with pytest.raises(Conflict, match="would exceed"):
        await node.collection.edit_many(map(str, range(60)), lambda *_: Note(1, "x" * 10_000))
    with pytest.raises(InvalidRequest, match="too large"):
        await node.collection.edit("k" * 10_000, lambda _: Note(1))
    assert not await storage.list(FOLDER)
    assert not node.collection.table


async def test_unknown_fields_and_unreadable_neighbors_survive_an_edit(storage):
    entry = {"number": 1, "text": "old", "new": 1, "replies": {"bob": [{"number": 5, "new": 2}]}}
    storage.seed(f"{FOLDER}/all", {"new": 3, "record": json.dumps({"new": 4, "notes": {"a": entry, "b": "?"}})})
    node = await Node(declare_notes(layout=ONE_RECORD), storage).lead()
    await node.collection.edit_record("all", lambda notes: notes.update(a=replace(notes["a"], text="")))
    assert await node.collection.reread("b") is None
    del entry["text"]
    record = (await storage.get(f"{FOLDER}/all")).value
    assert (record["new"], json.loads(record["record"])) == (3, {"new": 4, "notes": {"a": entry, "b": "?"}})
    assert json.loads(node.cluster.get("note/a")) == entry
    assert not node.collection.is_complete


async def test_damaged_record_of_facts_is_not_overwritten(storage):
    storage.seed(f"{FOLDER}/all", {"record": "{"})
    node = await Node(declare_notes(OnRestore.MERGE, layout=ONE_RECORD, allows_batches=True), storage).lead()
    with pytest.raises(OutcomeUnknown):
        await node.save("a", Note(1))
    assert (await storage.get(f"{FOLDER}/all")).version == 1


async def test_incomplete_copy_deletes_nothing_after_a_rollback(storage):
    storage.seed(f"{FOLDER}/a", {"record": '{"number":1}'})
    node = Node(declare_notes(), storage, {"complete": b"1.1"})
    node.cluster.storage.rolled_back = True
    await node.lead()
    assert await node.registry.reconcile(after_rollback=True) == [Difference("Notes", "a", "back")]
    assert await node.collection.stored.read("a") == Note(1)


async def test_former_leader_cannot_write(storage, monkeypatch):
    async def refuse():
        raise NotLeader("another node leads")

    former = await Node(declare_notes(), storage).lead()
    await Node(declare_notes(), storage).lead()
    monkeypatch.setattr(former.cluster, "confirm_leadership", refuse)
    with pytest.raises(NotLeader):
        await former.collection.edit("a", lambda _: Note(1))
    assert not await storage.list(FOLDER)


async def test_denied_optional_collection_is_unknown_until_it_is_loaded(storage):
    node = Node(declare_notes(is_optional=True), storage, {"complete": b"1.1"})
    node.cluster.leading = True
    storage.fail_next = [StorageDenied("no list capability")]
    await node.registry.take_over(PreviousChanges())
    with pytest.raises(StateNotCurrent):
        node.collection.require_loaded()
    await node.registry.catch_up()
    assert node.collection.is_complete


async def test_preloaded_entry_disappears_if_the_leader_lacks_it(storage):
    storage.seed(f"{FOLDER}/a", {"record": '{"number":1}'})
    node = Node(declare_notes(), storage)
    await node.registry.preload()
    assert node.collection.table.get("a") == Note(1)
    await storage.purge(f"{FOLDER}/a")
    await node.lead()
    assert not node.collection.table


async def test_secrets_stay_out_of_the_map_and_the_history(storage):
    node = await Node(declare_notes(sharing=ShareRevisions("note/revisions"), has_secrets=True), storage).lead()
    await node.collection.edit("a", lambda _: Note(1, "hunter2"))
    assert "hunter2" not in str(node.copy_map())
    storage.faults = ["lost response"]
    with suppress(Unavailable):
        await node.collection.delete("a")
    async with run_in_background(node.registry.retry_failed_writes):
        await trio.testing.wait_all_tasks_blocked()
    assert "hunter2" not in str(storage.take_snapshot())
    assert not node.collection.table


async def test_only_expiry_removes_a_fact_and_its_tombstone_is_purged_later(storage):
    node = await Node(declare_notes(OnRestore.MERGE), storage).lead()
    await node.collection.edit_many(["1", "-1"], lambda key, _: Note(int(key)))
    with pytest.raises(ValueError, match="later fact"):
        await node.collection.delete("1")
    for record_count in (2, 1):
        await node.registry.clean_up()
        assert list(node.collection.table.keys()) == ["1"]
        assert len(await storage.list(FOLDER)) == record_count


async def test_new_leader_keeps_unsaved_observations_and_stores_no_heartbeat(storage):
    notes = declare_notes(layout=GrowingShards(), writes=Writes.PERIODIC, significant_part=lambda note: note.text)
    node = await Node(notes, storage).lead()
    await node.collection.edit("a", lambda _: Note(1))
    node.collection.put("a", Note(2))
    node.collection.put("b", Note(3))
    node = await Node(notes, storage, node.copy_map()).lead()
    assert node.collection.table.records() == [Note(2), Note(3)]
    assert (await node.collection.stored.read_all()).entries == {"a": Note(1), "b": Note(3)}


async def test_put_during_a_flush_is_stored_by_the_next_flush(storage):
    node = await Node(declare_notes(allows_batches=True, merge=None), storage).lead()
    for delay in range(15):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.save, "a", Note(delay))
            for _ in range(delay + 2):  # the first batch needs up to two rounds to start
                await trio.lowlevel.checkpoint()
            await node.save("a", Note(delay, "later"))
        assert await node.collection.stored.read("a") == Note(delay, "later")


async def test_entries_that_fit_only_storage_or_only_the_map_do_not_stop_a_new_leader(storage):
    storage.seed(f"{FOLDER}/{'k' * 10_000}", {"record": '{"number":1}'})
    node = await Node(declare_notes(), storage, {"note/..": b'{"number":1}'}).lead()
    assert not node.collection.is_complete
    gossip = {f"note/{number}": json.dumps({"number": 1, "text": "x" * 10_000}).encode() for number in range(60)}
    node = await Node(declare_notes(OnRestore.MERGE, layout=ONE_RECORD), FaultyStorage(), gossip).lead()
    assert len(node.collection.table) == 60
    with pytest.raises(Conflict, match="would exceed"):
        await node.registry.catch_up()


async def test_write_before_the_claim_leaves_the_log_of_the_previous_leader(storage):
    former = await Node(declare_notes(), storage).lead()
    await former.collection.edit("a", lambda _: Note(1))
    node = Node(declare_notes(), storage)
    node.cluster.leading = True
    with pytest.raises(Unavailable):
        await node.collection.edit("b", lambda _: Note(1))
    assert set((await node.deps.access_changes.claim()).changes) == {"note/a"}


async def test_large_collection_is_compared_at_the_pace_of_the_caller(storage):
    request_counts = []

    async def pace(process, names):
        for name in names:
            await process(name)
            request_counts.append(storage.request_count)

    for number in range(101):
        storage.seed(f"{FOLDER}/{number}", {"record": '{"number":1}'})
    node = await Node(declare_notes(), storage).lead()
    await node.registry.reconcile(after_rollback=False, pace=pace)
    assert len(set(request_counts)) == 101
    assert request_counts[-1] == storage.request_count
