"""The record `kept-entries` of formats below 27, and the move of its entries into collections."""

import base64
import json

import attrs
import pytest

from acme_manager.common.errors import StaleVersion, StorageUnavailable
from acme_manager.server.services.backup.review_record import HELD_NAMES
from acme_manager.server.services.certificate_store.revocation_facts import COMPROMISED_KEYS
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.damage import list_damaged_paths
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.storage_upgrade import kept_entries
from tests.unit.server.services.collections.harness import FaultyStorage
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


@pytest.fixture
async def storage():
    storage = FaultyStorage()
    await write_old_entries(storage, OLD, batch_size=2)
    return storage


async def move(storage):
    """Move a kind of decisions, and a kind of facts whose root shard splits."""
    facts = attrs.evolve(COMPROMISED_KEYS, layout=GrowingShards(max_bytes=40))
    await kept_entries.move_kept_entries(storage, "certificates", [HELD_NAMES, facts])


async def replace_decision_and_add_fact(storage):
    """Change the shards, and return their entries."""
    await OfflineCollection(HELD_NAMES, storage, "certificates").remove_entries(["x"])
    await OfflineCollection(COMPROMISED_KEYS, storage, "certificates").merge_entries({"later": EXPIRY.encode()})
    return await read_entries(storage)


@pytest.mark.exhaustive
@pytest.mark.parametrize("batch_size", [1000, 2], ids=["format 25", "format 26"])
async def test_every_kind_moves(batch_size):
    assert {key.partition("/")[0] + "/" for key in ALL_KINDS} == set(kept_entries._PREFIXES)
    storage = FaultyStorage()
    await write_old_entries(storage, ALL_KINDS, batch_size=batch_size)
    for _ in range(2):
        async with open_harness(storage) as harness:
            assert {key: (harness.cluster.get(key) or b"").decode() for key in ALL_KINDS} == ALL_KINDS


@pytest.mark.guarantee
@pytest.mark.parametrize("fault", ["refused", "lost response", "late"])
async def test_move_can_fail_at_each_write(storage, fault):
    snapshot = storage.take_snapshot()
    for successful_writes in range(19):  # the decisions, 16 children and their root, the mark
        storage.restore(snapshot)
        snapshot = storage.take_snapshot()
        storage.faults = [*["ok"] * successful_writes, fault]
        with pytest.raises(StorageUnavailable):
            await move(storage)
        await move(storage)
        assert await read_entries(storage) == OLD
        expected = await replace_decision_and_add_fact(storage)
        await storage.deliver_late_writes()
        await move(storage)
        assert await read_entries(storage) == expected


async def test_changes_that_the_old_leader_has_only_logged_are_moved(storage):
    value = {"value": base64.b64encode(EXPIRY.encode()).decode()}
    changes = {"restore-hold/y": {}, "leaked/logged": value, "leaked/a": {}}
    storage.seed(LOG_PATH, {"record": json.dumps({"changes": changes})})
    expected = OLD | {"leaked/logged": EXPIRY}
    del expected["restore-hold/y"]
    for _ in range(2):
        async with open_harness(storage):
            assert await read_entries(storage) == expected


async def test_slow_command_does_not_undo_what_the_leader_has_changed_after_its_move(storage, monkeypatch):
    outdated = await kept_entries.read_kept_entries(storage, "certificates")
    await move(storage)
    expected = await replace_decision_and_add_fact(storage)

    async def read_outdated(*_arguments):
        return outdated

    monkeypatch.setattr(kept_entries, "read_kept_entries", read_outdated)
    with pytest.raises(StaleVersion):
        await move(storage)
    assert await read_entries(storage) == expected


async def test_record_counts_again_after_a_rollback_to_its_release(storage):
    await move(storage)
    await replace_decision_and_add_fact(storage)
    assert "restore-hold/x" in json.loads((await storage.get(RECORD_PATH)).value["entries"])
    await write_old_entries(storage, {"restore-hold/z": '["z"]'})
    await move(storage)
    facts = {f"leaked/{key}": EXPIRY for key in ("a", "b", "c", "later")}
    assert await read_entries(storage) == facts | {"restore-hold/z": '["z"]'}


async def test_old_snapshot_under_a_running_leader_is_moved_and_repaired(storage):
    await write_old_entries(storage, OLD | {"get-started/dns": "true"})
    snapshot = storage.take_snapshot()
    async with open_harness(storage) as harness:
        await harness.upgrade.storage.run_due_steps()
        async with write_batch() as batch:
            batch.remove(harness.base.collections.open(HELD_NAMES), "x")
            batch.put(harness.base.collections.open(COMPROMISED_KEYS), "later", int(EXPIRY))
        expected = await read_entries(storage)
        storage.restore(snapshot)
        harness.cluster.storage.rolled_back = True
        await harness.reconciler.resync()
        assert not harness.upgrade.storage.is_complete
    async with open_harness(storage):
        assert await read_entries(storage) == expected


@pytest.mark.parametrize("text", ["{", '{"leaked/a": 5}', 7])
async def test_damaged_mark_does_not_empty_the_collections(storage, text):
    await move(storage)
    storage.seed(RECORD_PATH, {"entries": text})
    await move(storage)
    assert await read_entries(storage) == OLD


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", [RECORD_PATH, f"{BATCH_FOLDER}/2"])
async def test_cold_start_reports_unreadable_facts_until_they_are_repaired(storage, path):
    readable = (await storage.get(path)).value
    storage.seed(path, {"entries": "[1"})
    for _ in range(2):
        async with open_harness(storage) as harness:
            await harness.upgrade.storage.run_due_steps()
            assert list_damaged_paths(harness.cluster) == [path]
    storage.seed(path, readable)
    async with open_harness(storage) as harness:
        assert (list_damaged_paths(harness.cluster), await read_entries(storage)) == ([], OLD)
