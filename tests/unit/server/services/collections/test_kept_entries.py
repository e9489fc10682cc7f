"""The record `kept-entries` of formats below 27, and the move of its entries into collections."""

import base64
import json
from contextlib import suppress

import attrs
import pytest
import trio

from acme_manager.common.errors import OutcomeUnknown, StorageUnavailable
from acme_manager.server.services.backup.review_record import HELD_NAMES
from acme_manager.server.services.certificate_store.revocation_facts import COMPROMISED_KEYS, REVOKED_SERIALS
from acme_manager.server.services.collections import kept_entries
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.damage import list_damaged_paths
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.collections.stored import StoredCollection
from tests.unit.server.services.collections.harness import FaultyStorage, Node
from tests.unit.server.services.collections.old_data import BATCH_FOLDER, RECORD_PATH, read_entries, write_old_entries
from tests.unit.server.services.harness import open_harness

LOG_PATH = "certificates/.acme-manager/access-changes"
EXPIRY = "4000000000000"
OLD = {"leaked/a": EXPIRY, "leaked/b": EXPIRY, "leaked/c": EXPIRY, "restore-hold/x": '["x"]', "restore-hold/y": '["y"]'}
DNS_RESULT = '"ok":false,"at":"2026-01-01T00:00:00Z","domain":"a.test","error":"denied"'
ALL_KINDS = OLD | {
    "asked/shop/a.test": '{"by":"ann","at":1}',
    "acme-pending/a": '{"id":"a","key":"{}","created_at":1,"refused_at":2}',
    "left-alone/CN=a": '{"why":"lab","by":"ann","until":4000000000}',
    "get-started/dns": "true",
    "identity-scan/report": '{"total":0,"findings":[],"clean_issuers":["private"]}',
    "acme-ca-metadata/le": '{"ca_dir_url":"https://ca.test","caa_identities":[],"profiles":{}}',
    "dns-test/zone": f"{{{DNS_RESULT}}}",
    "dns-order/zone": f"{{{DNS_RESULT}}}",
    "dns-failure/zone/": f'{{{DNS_RESULT},"source":"test"}}',
    "revoked-client/a1/le": EXPIRY,
    "retired/a": EXPIRY,
    "revoked/a2/le": EXPIRY,
    "ratelimit/shop//": '{"owner":"shop","window_start_at":1,"request_count":1,"window":60.0,"max_requests":5}',
    "loss/names/shop/a": '{"at":"2026-01-01T00:00:00Z","serial":"a1","names":["a.test"]}',
}


class Leader(Node):
    """Has a kind of decisions, and a kind of facts whose root shard splits."""

    def __init__(self, storage, data_format, gossip=None):
        super().__init__(HELD_NAMES, storage, gossip)
        self.facts = self.registry.open(attrs.evolve(COMPROMISED_KEYS, layout=GrowingShards(max_bytes=40)))
        self.data_format = data_format
        self.cluster.get_data_format = lambda: self.data_format

    @property
    def entries(self):
        return {key: value.decode() for key, value in self.cluster.items("") if key.startswith(("leaked/", "restore-"))}

    async def change(self, name):
        """Replace a decision and add a fact, and return the acknowledged entries."""
        async with write_batch() as batch:
            batch.remove(self.collection, name)
            batch.put(self.collection, f"new-{name}", [name])
            batch.put(self.facts, name, int(EXPIRY))
            return self.entries


@pytest.fixture
async def storage():
    storage = FaultyStorage()
    await write_old_entries(storage, OLD, batch_size=2)
    return storage


async def restart(storage, data_format=27):
    return (await Leader(storage, data_format).lead()).entries


async def read_record(storage):
    return json.loads((await storage.get(RECORD_PATH)).value["entries"])


@pytest.mark.parametrize("batch_size", [1000, 2], ids=["format 25", "format 26"])
async def test_every_kind_moves(batch_size):
    assert {key.partition("/")[0] + "/" for key in ALL_KINDS} == set(kept_entries._PREFIXES)
    storage = FaultyStorage()
    await write_old_entries(storage, ALL_KINDS, batch_size=batch_size)
    for _ in range(2):
        async with open_harness(storage) as harness:
            assert {key: (harness.cluster.get(key) or b"").decode() for key in ALL_KINDS} == ALL_KINDS
        assert await read_record(storage) == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["refused", "lost response", "late"])
@pytest.mark.parametrize("event", ["retry", "failover", "restart"])
async def test_move_can_fail_at_each_write(storage, fault, event):
    snapshot = storage.take_snapshot()
    for successful_writes in range(19):  # the decisions, 16 children and their root, the marker
        storage.restore(snapshot)
        snapshot = storage.take_snapshot()
        leader = await Leader(storage, 26).lead()
        expected = await leader.change("x")
        leader.data_format = 27
        storage.faults = [*["ok"] * successful_writes, fault]
        with pytest.raises(StorageUnavailable):
            await leader.registry.catch_up()
        if event != "retry":
            leader = await Leader(storage, 27, leader.copy_map() if event == "failover" else None).lead()
        assert leader.entries == expected
        expected = await leader.change("new-x")
        await storage.deliver_late_writes()
        assert await read_record(storage) == {}
        assert await restart(storage) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize("delay", range(0, 100, 9))
async def test_change_during_the_move_is_stored_when_it_is_acknowledged(storage, delay):
    leader = await Leader(storage, 26).lead()
    leader.data_format = 27
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leader.registry.catch_up)
        for _ in range(delay):
            await trio.lowlevel.checkpoint()
        expected = await leader.change("x")
        nursery.cancel_scope.cancel()
    assert await restart(storage) == expected


@pytest.mark.parametrize("is_cold_start", [True, False])
async def test_old_leader_in_between(storage, is_cold_start):
    leader = await Leader(storage, 25).lead()
    entries = await leader.change("x")
    assert set(storage.take_snapshot()) == {RECORD_PATH, LOG_PATH, f"{BATCH_FOLDER}/2"}
    assert await read_record(storage) == entries
    logged = json.loads((await storage.get(LOG_PATH)).value["record"])["changes"]
    assert logged["restore-hold/x"] == {}
    assert base64.b64decode(logged["leaked/x"]["value"]).decode() == EXPIRY

    # The old leader saves one fact, and only logs two further changes. Gossip delivers nothing.
    entries["leaked/saved"] = EXPIRY
    await write_old_entries(storage, entries)
    changes = {"restore-hold/y": {}, "leaked/logged": logged["leaked/x"]}
    storage.seed(LOG_PATH, {"record": json.dumps({"changes": changes})})
    del entries["restore-hold/y"]
    entries["leaked/logged"] = EXPIRY

    leader = await (Leader(storage, 25) if is_cold_start else leader).lead()
    leader.data_format = 27
    await leader.registry.catch_up()
    assert await read_record(storage) == {}
    assert await restart(storage) == entries


@pytest.mark.parametrize("event", ["same leader", "failover", "restart"])
@pytest.mark.parametrize("restored_format", [26, 27])
async def test_snapshot_from_before_the_move(storage, event, restored_format):
    leader = await Leader(storage, 26).lead()
    at_snapshot = await leader.change("x")
    snapshot = storage.take_snapshot()
    leader.data_format = 27
    expected = await leader.change("new-x")
    storage.restore(snapshot)
    if event == "restart":
        assert await restart(storage, restored_format) == at_snapshot
        return
    leader.data_format = restored_format
    if event == "failover":
        leader = Leader(storage, restored_format, leader.copy_map())
    leader.cluster.storage.rolled_back = True
    if event == "failover":
        await leader.lead()
    await leader.registry.reconcile(after_rollback=True)
    assert leader.entries == expected
    assert await restart(storage) == expected


async def test_offline_copy_keeps_added_facts_and_brings_no_decision_back(storage):
    await kept_entries.copy_kept_entries(storage, "certificates", [HELD_NAMES, COMPROMISED_KEYS])
    facts = OfflineCollection(COMPROMISED_KEYS, storage, "certificates")
    assert set((await facts.read_all()).entries) == {"a", "b", "c"}
    assert await StoredCollection(HELD_NAMES, storage, "certificates").read("x") == ["x"]
    await facts.merge_entries({"later": EXPIRY.encode()})
    expected = await (await Leader(storage, 26).lead()).change("x")
    assert "leaked/later" in await read_record(storage)
    await storage.purge(LOG_PATH)
    for data_format in (26, 27, 27):
        assert await restart(storage, data_format) == expected


@pytest.mark.exhaustive
@pytest.mark.parametrize(("data_format", "key_count"), [(25, 8), (26, 50)])
async def test_full_record_keeps_compromised_keys_and_the_move_keeps_everything(monkeypatch, data_format, key_count):
    monkeypatch.setattr(kept_entries, "_MAX_RECORD_BYTES", 400)
    monkeypatch.setattr(kept_entries, "_KEYS_PER_BATCH", 4)
    storage = FaultyStorage()
    leader = await Leader(storage, data_format).lead()
    for number in range(key_count):
        storage.faults = ["ok"] * (number % 3) + ["refused"]
        with suppress(OutcomeUnknown):
            await leader.change(str(number))
    storage.faults = []
    await leader.registry.flush()
    stored = await read_entries(storage)
    assert stored != leader.entries
    assert sum(key.startswith("leaked/") for key in stored) == key_count
    assert bool(await storage.list(BATCH_FOLDER)) == (data_format == 26)
    leader.data_format = 27
    await leader.registry.flush()
    assert await read_entries(storage) == leader.entries


@pytest.mark.parametrize("text", ["{", '{"leaked/a": 5}', 7])
async def test_damaged_marker_does_not_empty_the_collections(storage, text):
    await restart(storage)
    storage.seed(RECORD_PATH, {"entries": text})
    assert await restart(storage) == OLD


@pytest.mark.parametrize("data_format", [26, 27])
async def test_revocations_expire_but_compromised_keys_do_not(data_format):
    storage = FaultyStorage()
    await write_old_entries(storage, {"leaked/a": "1", "revoked/a1/le": "1"})
    leader = Leader(storage, data_format)
    leader.registry.open(REVOKED_SERIALS)
    await leader.lead()
    await leader.registry.clean_up()
    await leader.registry.catch_up()
    assert await read_entries(storage) == {"leaked/a": "1"}
    storage.request_count = 0
    await leader.registry.catch_up()
    assert storage.request_count == 0


@pytest.mark.parametrize("data_format", [26, 27])
@pytest.mark.parametrize("path", [RECORD_PATH, f"{BATCH_FOLDER}/2"])
async def test_cold_start_reports_unreadable_facts(storage, path, data_format):
    storage.seed(path, {"entries": "[1"})
    leader = await Leader(storage, data_format).lead()
    await leader.registry.catch_up()
    await leader.registry.reconcile(after_rollback=False)
    assert list_damaged_paths(leader.cluster) == [path]
