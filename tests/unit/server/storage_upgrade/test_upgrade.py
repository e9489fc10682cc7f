"""The leader's upgrade of recorded storage: when its steps run, and that a kill at any write loses nothing."""

from __future__ import annotations

import json
from itertools import count
from pathlib import Path

import pytest
import trio

from acme_manager.common.errors import Conflict, StorageDenied, StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_to_json
from acme_manager.server.storage_upgrade.commands import require_converted_storage
from acme_manager.server.storage_upgrade.versions import OLDEST_USABLE_FORMAT
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.cli.data.backup_commands import create_storage
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.collections.old_data import read_entries, write_old_entries
from tests.unit.server.services.harness import FixedClock, open_harness

DATA = Path(__file__).parents[3] / "data"
RECORDINGS = [
    "first-release",
    "format-6",
    "format-16",
    "format-18",
    "format-27",
    "host-tokens-31",
    "agent-tokens-34",
    "host-migrations-35",
    "format-37",
]
# These records describe the runs, and not the data.
RUN_RECORDS = tuple(
    f"certificates/.acme-manager/{name}" for name in ("access-changes", "audit", "picture", "orders/", "usage")
)


class MortalStorage(MemoryStorage):
    """Cancels `process` in place of the write after `remaining_writes`."""

    def __init__(self):
        super().__init__(FixedClock())
        self.process = trio.CancelScope()
        self.remaining_writes = None

    async def put(self, key, value, *, expected):
        if self.remaining_writes == 0:
            self.process.cancel()
            await trio.lowlevel.checkpoint()
            raise StorageUnavailable("the process is dead")  # for a shielded write
        if self.remaining_writes is not None:
            self.remaining_writes -= 1
        return await super().put(key, value, expected=expected)


async def load_recording(name):
    recorded = json.loads((DATA / f"{name}.json").read_text())
    storage = MortalStorage()
    for path, content in recorded.get("storage", recorded).items():
        for version in content if isinstance(content, list) else [{"value": content, "deleted": False}]:
            storage.seed(path, version["value"])
            if version["deleted"]:
                await storage.delete(path)
    return storage


async def hang(_step):
    """Keep the recorded orders open, so that no new certificate makes two runs differ."""
    await trio.sleep_forever()


async def run_upgrade(storage, *, awaits_conversion=True):
    """Lead until the upgrade is complete or the process is killed, and return whether storage is still unconverted."""
    cluster = SingleNode()
    cluster.storage.awaits_conversion = awaits_conversion
    async with open_harness(storage, cluster=cluster, load=False, before=hang) as harness:
        with storage.process:
            await harness.reconciler.take_over_as_leader()
            harness.state.announce_load_complete(cluster.get_latest_stamp())
            await harness.upgrade.storage.run_due_steps()
            assert harness.upgrade.storage.is_complete
    return cluster.storage.awaits_conversion


async def read_data(storage):
    paths = [*await storage.list("certificates"), *await storage.list("tokens")]
    return {path: (await storage.get(path)).value for path in paths if not path.startswith(RUN_RECORDS)}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", RECORDINGS)
async def test_upgrade_that_is_killed_at_any_write_ends_with_the_same_data(name):
    undisturbed = await load_recording(name)
    await run_upgrade(undisturbed)
    expected = await read_data(undisturbed)
    for successful_writes in count():
        storage = await load_recording(name)
        storage.remaining_writes = successful_writes
        awaits_conversion = await run_upgrade(storage)
        if not storage.process.cancelled_caught:
            break
        storage.process = trio.CancelScope()
        storage.remaining_writes = None
        await run_upgrade(storage, awaits_conversion=awaits_conversion)
        assert await read_data(storage) == expected, f"killed after {successful_writes} writes"
    assert successful_writes > 1


async def test_nothing_is_written_beside_an_older_node():
    storage = await load_recording("format-16")
    storage.remaining_writes = 0
    async with open_harness(storage, load=False) as harness:
        harness.cluster.storage.awaits_conversion = True
        harness.cluster.storage.older_nodes = ["node2"]
        with pytest.raises(Conflict, match=r"still running: node2\).* Stop all nodes"):
            await harness.upgrade.storage.prepare_storage(after_rollback=False)


class CountedStep:
    def __init__(self, harness, failures=0):
        self.runs = 0
        self._failures = failures
        harness.upgrade.storage._steps = [self]

    async def __call__(self):
        self.runs += 1
        if self.runs <= self._failures:
            raise StorageUnavailable("sealed")


async def test_steps_run_once_for_each_format_and_never_after_the_completion(autojump_clock):
    cluster = SingleNode()
    cluster.get_data_format = lambda: formats.NEWEST - 1
    async with open_harness(cluster=cluster) as harness:
        step = CountedStep(harness, failures=1)
        async with run_in_background(harness.upgrade.storage.run_steps_until_complete):
            await trio.sleep(60)
            assert step.runs == 2
            assert (await harness.storage.get(keys.COMPLETED_UPGRADE.build_path("certificates"))).value is None
            cluster.get_data_format = lambda: formats.NEWEST
            await trio.sleep(60)
            assert step.runs == 3
    async with open_harness(harness.storage) as harness:
        step = CountedStep(harness)
        async with run_in_background(harness.upgrade.storage.run_steps_until_complete):
            await trio.sleep(60)
            assert step.runs == 0
            harness.cluster.storage.rolled_back = True
            await harness.reconciler.resync()
            await trio.sleep(60)
            assert step.runs == 1


class NarrowPolicyStorage(MemoryStorage):
    """Denies the records that a policy for each path of an early release lacks."""

    async def get(self, key, version=None):
        if key.endswith((keys.COMPLETED_UPGRADE.path, keys.ACCESS_CHANGES.path)):
            raise StorageDenied(key)
        return await super().get(key, version)


async def test_policy_that_names_each_record_does_not_stop_the_upgrade():
    storage = NarrowPolicyStorage(FixedClock())
    await write_old_entries(storage, {"get-started/dns": "true"})
    with trio.fail_after(10):
        async with open_harness(storage) as harness:
            await harness.upgrade.storage.run_due_steps()
            assert harness.upgrade.storage.is_complete
    assert await read_entries(storage) == {"get-started/dns": "true"}


async def test_restore_of_an_older_backup_starts_the_upgrade_over():
    storage = create_storage("production", "")
    await write_old_entries(storage, {"get-started/dns": "true"})
    backup = await create_backup_bytes(storage)
    async with open_harness(storage) as harness:
        await harness.upgrade.storage.run_due_steps()
    await restore(backup, storage, replacing=True)
    async with open_harness(storage) as harness:
        assert not harness.upgrade.storage.is_complete
    assert await read_entries(storage) == {"get-started/dns": "true"}


@pytest.mark.parametrize(
    ("records", "is_refused"),
    [
        ({}, False),
        ({keys.FENCE: {"term": 1}}, True),
        ({keys.IDENTITY: identity_to_json(StorageIdentity(id="a", format=OLDEST_USABLE_FORMAT - 1))}, True),
        ({keys.IDENTITY: identity_to_json(StorageIdentity(id="a", format=OLDEST_USABLE_FORMAT))}, False),
    ],
)
async def test_commands_refuse_unconverted_storage(records, is_refused):
    storage = MemoryStorage(FixedClock())
    for kind, value in records.items():
        storage.seed(kind.build_path("certificates"), value)
    if is_refused:
        with pytest.raises(Conflict, match="start the server of this release"):
            await require_converted_storage(storage, "certificates")
    else:
        await require_converted_storage(storage, "certificates")
