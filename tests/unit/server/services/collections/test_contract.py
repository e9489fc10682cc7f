"""The contract of every collection: random changes and faults, compared with a dictionary.

Each declared kind has a `Sample` in a file of the folder `samples`.
"""

import random

import msgspec
import pytest

from acme_manager.common.errors import Unavailable
from acme_manager.common.storage.keys import OnRestore
from acme_manager.server.services.backup.offline_root import OFFLINE_CRLS
from acme_manager.server.services.collections import registry
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.declaration import ShareRevisions, Writes
from tests.unit.server.services.collections.all_samples import SAMPLES
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Sample
from tests.unit.server.services.harness import open_harness


class Scenario:
    """`model` has the number of each entry that must exist."""

    def __init__(self, sample: Sample) -> None:
        self.sample = sample
        self.declaration = sample.declaration
        self.random = random.Random(sample.declaration.title)
        self.storage = FaultyStorage()
        self.node = Node(self.declaration, self.storage)
        self.model: dict[str, int] = {}
        self.last_number = 0

    async def change(self, fault: str = "ok") -> list[dict[str, int]]:
        """Create, edit or delete an entry, and return the states that are allowed afterwards."""
        key = self.random.choice(self.sample.keys)
        self.last_number += 1
        changed = {**self.model, key: self.last_number}
        entry = self.sample.make(key, self.last_number)
        is_unchanged = key in self.model and entry == self.sample.make(key, self.model[key])  # a type with few values
        if is_unchanged or (key in self.model and not self.declaration.holds_facts and self.random.random() < 0.4):
            del changed[key]
            entry = None
        self.storage.faults = [fault]
        try:
            await self.write(key, entry, fault)
        except Unavailable:
            assert fault != "ok"
            return [self.model, changed]
        assert fault == "ok"
        self.model = changed
        return [changed]

    async def write(self, key: str, entry: object, fault: str) -> None:
        collection = self.node.collection
        writes = self.declaration.writes
        # Observations are not logged, so the next leader can't stop their late writes.
        may_publish_first = self.declaration.allows_batches or (writes is Writes.PERIODIC and fault != "late")
        if not may_publish_first or self.random.random() < 0.5:
            await collection.edit(key, lambda _: entry)
            return
        async with write_batch() as batch:
            if entry is None:
                batch.remove(collection, key)
            else:
                batch.put(collection, key, entry)

    async def survive(self, fault: str, event: str) -> None:
        old_gossip = self.node.copy_map()
        await self.change()
        allowed = await self.change(fault)
        if event == "re-election":
            await self.node.lead()
        elif event != "same leader":
            gossip = {"failover": self.node.copy_map(), "lost gossip": old_gossip, "restart": None}[event]
            self.node = await Node(self.declaration, self.storage, gossip).lead()
        if event in {"same leader", "re-election"} or self.declaration.writes is Writes.PERIODIC:
            await self.node.registry.catch_up()
        await self.storage.deliver_late_writes()
        if fault != "ok":
            await self.node.registry.catch_up()
        await self.check(allowed)

    async def roll_back(self, *, with_failover: bool) -> None:
        snapshot = self.storage.take_snapshot()
        old = self.model
        for _ in range(3):
            await self.change()
        new = self.model
        if with_failover:
            self.node = Node(self.declaration, self.storage, self.node.copy_map())
            await self.node.collection.refresh()
        self.storage.restore(snapshot)
        self.node.cluster.storage.rolled_back = True
        if with_failover:
            await self.node.lead()
        differences = await self.node.registry.reconcile(after_rollback=True)
        self.node.registry.forget_differences()
        self.node.cluster.storage.acknowledge_rollback()

        rule = self.declaration.kind.on_restore
        expected = old
        reviewed = []
        if self.declaration.sharing and rule in {OnRestore.KEEP, OnRestore.MERGE}:
            expected = new
        elif self.declaration.sharing and rule is OnRestore.REVIEW:
            reviewed = [key for key in old | new if old.get(key) != new.get(key)]
        elif self.declaration.writes is Writes.PERIODIC:
            expected = old | new
        assert len(differences) == len(reviewed)
        await self.check([expected])

    async def check(self, allowed: list[dict[str, int]]) -> None:
        stored = self.normalize((await self.node.collection.stored.read_all()).entries.items())
        candidates = [
            self.normalize((key, self.sample.make(key, number)) for key, number in model.items()) for model in allowed
        ]
        assert stored in candidates
        self.model = allowed[candidates.index(stored)]
        if self.declaration.sharing:
            follower = Node(self.declaration, self.storage, self.node.copy_map())
            await follower.collection.refresh()
            for node in (self.node, follower):
                assert self.normalize(node.collection.table.items()) == stored
                assert node.collection.is_complete

    def normalize(self, entries) -> dict:
        encoded = {key: self.declaration.encode(key, entry) for key, entry in entries}
        if isinstance(self.declaration.sharing, ShareRevisions):
            return {key: msgspec.json.decode(text) | {"revision": ""} for key, text in encoded.items()}
        return encoded


@pytest.mark.parametrize(
    "sample",
    [
        pytest.param(SAMPLES[0], marks=pytest.mark.guarantee),
        *(pytest.param(sample, marks=pytest.mark.exhaustive) for sample in SAMPLES[1:]),
    ],
    ids=lambda sample: sample.declaration.title,
)
async def test_acknowledged_changes_survive_every_fault(sample: Sample, monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = Scenario(sample)
    await scenario.node.lead()
    steps = [
        (fault, event)
        for fault in ("ok", "refused", "lost response", "late")
        for event in ("same leader", "re-election", "failover", "lost gossip", "restart")
    ]
    scenario.random.shuffle(steps)
    for index, (fault, event) in enumerate(steps):
        monkeypatch.setattr(registry, "_MAX_ENTRIES_READ_AT_FAILOVER", scenario.random.choice([0, 100]))
        await scenario.survive(fault, event)
        if index % 5 == 0:
            await scenario.roll_back(with_failover=index % 2 == 1)


async def test_every_declaration_has_a_sample_and_is_opened_by_the_node() -> None:
    declared = {declaration.title for declaration in list_declarations()}
    async with open_harness() as harness:
        opened = {collection.declaration.title for collection in harness.base.collections}
    assert declared
    only_for_restore_commands = {OFFLINE_CRLS.title}
    assert opened == declared - only_for_restore_commands
    assert declared <= {sample.declaration.title for sample in SAMPLES}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "sample",
    [sample for sample in SAMPLES if sample.declaration.holds_facts],
    ids=lambda sample: sample.declaration.title,
)
async def test_no_write_shrinks_a_fact(sample: Sample) -> None:
    collection = (await Node(sample.declaration, FaultyStorage()).lead()).collection
    key = sample.keys[0]
    await collection.edit(key, lambda _: sample.make(key, 2))
    await collection.edit(key, lambda _: sample.make(key, 1))
    assert await collection.stored.read(key) == sample.make(key, 2)
    if sample.declaration.may_be_ahead_of_storage:
        async with write_batch() as batch:
            batch.put(collection, key, sample.make(key, 4))
            batch.put(collection, key, sample.make(key, 3))
        assert await collection.stored.read(key) == sample.make(key, 4)
