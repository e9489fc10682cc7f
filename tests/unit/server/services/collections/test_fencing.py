"""Collections under concurrent writers, and with a former leader that keeps writing."""

import pytest
import trio

from acme_manager.common.errors import NotLeader, StaleVersion, Unavailable
from acme_manager.common.storage.keys import OnRestore
from acme_manager.server.services.collections.declaration import Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.state.access_changes import PreviousChanges
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Note, declare_notes


async def test_concurrent_edits_of_one_record_all_take_effect():
    node = await Node(declare_notes(), FaultyStorage()).lead()
    await node.collection.edit("a", lambda _: Note(0))
    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(node.collection.edit, "a", lambda note: Note(note.number + 1))
    assert await node.collection.stored.read("a") == node.collection.table.get("a") == Note(5)


async def test_read_from_an_earlier_term_is_not_published(monkeypatch):
    storage = FaultyStorage()
    node = await Node(declare_notes(), storage).lead()
    await node.collection.edit("a", lambda _: Note(1))
    read = storage.get

    async def read_across_two_elections(path):
        record = await read(path)
        node.cluster.term += 2
        node.cluster.put("note/a", b'{"number":2}')  # from the leader in between
        return record

    monkeypatch.setattr(storage, "get", read_across_two_elections)
    with pytest.raises(Unavailable):
        await node.collection.reread("a")
    assert node.collection.table.get("a") == Note(2)


@pytest.mark.parametrize("options", [{"sharing": None}, {"writes": Writes.PERIODIC}], ids=["unshared", "periodic"])
async def test_former_leader_cannot_make_an_unlogged_write(monkeypatch, options):
    former = await Node(declare_notes(OnRestore.REVERT, **options), FaultyStorage()).lead()

    async def refuse_confirmation(**_options):
        raise NotLeader("another node took over")

    async def write():
        if "writes" in options:
            former.collection.put("a", Note(1))
            await former.collection.flush()
        else:
            await former.collection.edit("a", lambda _: Note(1))

    monkeypatch.setattr(former.cluster, "confirm_leadership", refuse_confirmation)
    with pytest.raises(NotLeader):
        await write()
    assert await former.collection.stored.read("a") is None


async def test_cleanup_spares_a_record_that_was_created_again():
    node = await Node(declare_notes(), FaultyStorage()).lead()
    await node.collection.edit("a", lambda _: Note(1))
    await node.collection.delete("a")
    await node.registry.clean_up()
    await node.collection.edit("a", lambda _: Note(2))
    await node.registry.clean_up()
    assert await node.collection.stored.read("a") == Note(2)


async def test_split_by_a_former_leader_spares_the_shards_of_its_successor():
    storage = FaultyStorage()
    notes = declare_notes(layout=GrowingShards(max_bytes=60))
    stored = (await Node(notes, storage).lead()).collection.stored

    async def split_after_failover(record, _keys):
        successor = await Node(notes, storage).lead()
        await successor.collection.edit_many("abcdef", lambda *_: Note(2))
        await stored.write(record, stored.pack(record, dict.fromkeys("abcdef", b'{"number":1}')))

    with pytest.raises(StaleVersion):
        await stored.visit({notes.layout.locate("a"): ()}, split_after_failover)
    assert (await stored.read_all()).entries == dict.fromkeys("abcdef", Note(2))


async def test_new_leader_reads_a_large_collection_if_the_log_is_insufficient():
    storage = FaultyStorage()
    notes = declare_notes(layout=GrowingShards())
    former = await Node(notes, storage).lead()
    await former.collection.edit_many(map(str, range(101)), lambda *_: Note(1))
    successor = Node(notes, storage, former.copy_map())
    await former.collection.edit("0", lambda _: Note(2))
    successor.cluster.leading = True
    await successor.registry.take_over(PreviousChanges())
    assert successor.collection.table.get("0") == Note(2)
