"""An unreadable record is repaired from the nodes' copy, or reported until it is replaced."""

import pytest

from acme_manager.common.errors import OutcomeUnknown
from acme_manager.common.storage.keys import OnRestore
from acme_manager.server.services.collections.damage import list_damaged_paths
from acme_manager.server.services.collections.declaration import ShareRevisions, Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Note, declare_notes

FACTS = declare_notes(OnRestore.MERGE, layout=GrowingShards(max_bytes=20), allows_batches=True)
SECRETS = declare_notes(sharing=ShareRevisions("note/revisions"), has_secrets=True)
OBSERVATIONS = declare_notes(writes=Writes.PERIODIC)
MARKERS = declare_notes(layout=GrowingShards(), allows_batches=True)


async def start_with_damage(declaration):
    storage = FaultyStorage()
    node = await Node(declaration, storage).lead()
    await node.collection.edit_many("ab", lambda *_: Note(1))
    path = node.collection.stored.locate_path("a")
    await storage.put(path, {"record": "{"}, expected=1)
    return node, storage, path


@pytest.mark.parametrize("declaration", [FACTS, SECRETS, OBSERVATIONS, MARKERS])
async def test_complete_copy_repairs_the_whole_record(declaration):
    node, _, _ = await start_with_damage(declaration)
    await node.collection.reread("a")
    assert set((await node.collection.stored.read_all()).entries) == {"a", "b"}
    assert node.collection.is_complete


@pytest.mark.parametrize(
    ("declaration", "action"),
    [(SECRETS, "edit"), (SECRETS, "delete"), (OBSERVATIONS, "put"), (MARKERS, "put"), (MARKERS, "delete")],
)
async def test_damage_is_reported_until_a_change_replaces_it(declaration, action):
    _, storage, path = await start_with_damage(declaration)
    node = await Node(declaration, storage).lead()
    assert await node.collection.reread("a") is None
    assert list_damaged_paths(node.cluster) == [path]
    if action == "edit":
        await node.collection.edit("a", lambda _: Note(2))
    elif action == "delete":
        await node.collection.delete("a")
    else:
        await node.save("a", Note(2))
    assert (await node.collection.stored.read("a") is None) == (action == "delete")
    assert not list_damaged_paths(node.cluster)
    assert node.collection.is_complete


async def test_lost_facts_are_reported_until_their_record_is_restored():
    _, storage, path = await start_with_damage(FACTS)
    node = await Node(FACTS, storage).lead()
    with pytest.raises(OutcomeUnknown, match="can't be read"):
        await node.save("c", Note(1))
    node = await Node(FACTS, storage, node.copy_map()).lead()
    assert list_damaged_paths(node.cluster) == [path]
    await storage.put(path, (await storage.get(path, 1)).value, expected=(await storage.get(path)).version)
    await node.registry.reconcile(after_rollback=False)
    assert set(node.collection.table.keys()) == set("abc")
    assert not list_damaged_paths(node.cluster)
