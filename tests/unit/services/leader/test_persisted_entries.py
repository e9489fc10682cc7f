"""Entries of the shared map that are saved to storage."""

from __future__ import annotations

import json
import random
from contextlib import suppress
from datetime import timedelta

import pytest
import structlog.testing
import trio
import trio.testing
from trio.testing import MockClock

from acme_manager.acme_server.clients import AcmeClientRegistry
from acme_manager.acme_server.server import create_acme_server
from acme_manager.config.model import CommonConfig
from acme_manager.domain.cluster import formats
from acme_manager.domain.limits.sizes import MAX_SECRET_BYTES
from acme_manager.errors import (
    StorageUnavailable,
)
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.leader.persisted_entries import SharedMapPersister
from acme_manager.services.runtime import persisted_entry_store
from acme_manager.util.concurrency import run_in_background
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.services.world import (
    NOW,
    FixedClock,
    make_partial_deps,
    open_world,
    settings_with,
)

WHERE = "certificates/.acme-manager/kept-entries"


def node(storage: MemoryStorage, **entries: str) -> SharedMapPersister:
    """The leader of a cluster that has just been started, with these entries below `limit/`."""
    cluster = SingleNode()
    for key, value in entries.items():
        cluster.put(f"limit/{key}", value.encode())
    return SharedMapPersister(
        deps=make_partial_deps(storage, cluster, FixedClock(), settings_with(CommonConfig())),
        prefixes=("limit/", "leaked/"),
    )


@pytest.fixture
def storage() -> MemoryStorage:
    return MemoryStorage(FixedClock())


async def test_restarted_cluster_loads_the_persisted_entries(storage: MemoryStorage) -> None:
    instance = node(storage, alice="3", bob="ü")
    instance.deps.ring.put("other/x", b"not kept")
    await instance.save_if_changed()
    later = node(storage, alice="4")
    await later.restore_from_storage()
    assert dict(later.deps.ring.items("")) == {"limit/alice": b"4", "limit/bob": "ü".encode()}


async def test_only_changes_are_written_and_the_last_ones_when_the_node_stops(
    storage: MemoryStorage, autojump_clock: MockClock
) -> None:
    instance = node(storage, alice="1")

    async def saving() -> None:
        while True:
            await instance.save_if_changed()
            await trio.sleep(30)

    async with run_in_background(lambda: instance.run_with_final_save(saving)):
        await trio.sleep(3600)
        assert len(storage._histories[WHERE]) == 1
        instance.deps.ring.put("limit/alice", b"2")
    assert len(storage._histories[WHERE]) == 2
    later = node(storage)
    await later.restore_from_storage()
    assert later.deps.ring.get("limit/alice") == b"2"


async def test_orders_wait_until_rate_limits_are_loaded(storage: MemoryStorage, autojump_clock: MockClock) -> None:
    await node(storage, alice="1").save_if_changed()
    storage.fail_next = [StorageUnavailable("sealed")] * 5
    later, began = node(storage), trio.current_time()
    with structlog.testing.capture_logs() as lines:
        await later.restore_from_storage()
    assert (trio.current_time() - began, len(lines)) == (15.5, 5)
    assert later.deps.ring.get("limit/alice") == b"1"


@pytest.mark.parametrize("text", ["", "{", "[]", '{"other/x": "1", "limit/a": 5}', 7])
async def test_manually_edited_record_is_tolerated(storage: MemoryStorage, text: object) -> None:
    await storage.put(WHERE, {"entries": text}, expected=0)
    instance = node(storage)
    await instance.restore_from_storage()
    assert dict(instance.deps.ring.items("")) == {}


async def test_entries_beyond_the_record_size_limit_are_skipped(
    storage: MemoryStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(persisted_entry_store, "_MAX_RECORD_BYTES", 60)
    await node(storage, a="1" * 20, b="2" * 20, c="3" * 20).save_if_changed()
    later = node(storage)
    await later.restore_from_storage()
    assert [key for key, _ in later.deps.ring.items("")] == ["limit/a"]


async def test_revocations_survive_a_restart_of_all_nodes() -> None:
    async with open_world() as world:
        deps = world.base
        create_acme_server(deps, world.services, AcmeClientRegistry(deps))
        RevokedSerials(deps.ring, deps.clock).record_serial("a1", "test", NOW + timedelta(days=30))
        await SharedMapPersister(deps=deps, prefixes=deps.tasks.persisted_prefixes).save_if_changed()
    async with open_world(world.storage) as restarted:
        revoked = RevokedSerials(restarted.base.ring, restarted.base.clock)
        assert not revoked.is_revoked("a1", ["test"])
        await SharedMapPersister(deps=restarted.base, prefixes=deps.tasks.persisted_prefixes).restore_from_storage()
        assert revoked.is_revoked("a1", ["test"])


def add_compromised_keys(persister, numbers, expiry=1_900_000_000_000):
    for number in numbers:
        persister.deps.ring.put(f"leaked/{number:064x}", str(expiry).encode())


async def restart(storage):
    persister = node(storage)
    await persister.restore_from_storage()
    return persister


@pytest.mark.parametrize("seed", range(5))
async def test_saved_compromised_keys_survive_full_records_failed_writes_and_restarts(storage, monkeypatch, seed):
    monkeypatch.setattr(persisted_entry_store, "_MAX_RECORD_BYTES", 2000)
    monkeypatch.setattr(persisted_entry_store, "_KEYS_PER_BATCH", 4)
    generator = random.Random(seed)
    put = storage.put

    async def put_unreliably(*arguments, **options):
        if generator.random() < 0.1:
            raise StorageUnavailable("the request was lost")
        await put(*arguments, **options)
        if generator.random() < 0.1:
            raise StorageUnavailable("the response was lost")

    monkeypatch.setattr(storage, "put", put_unreliably)
    leader = node(storage)
    saved = {}
    for step in range(40):
        add_compromised_keys(leader, generator.sample(range(200), generator.randrange(12)), 1_900_000_000_000 + step)
        leader.deps.ring.put(f"limit/{step}", b"1" * generator.randrange(1, 900))
        with suppress(StorageUnavailable):
            await leader.save_if_changed()
            saved = dict(leader.deps.ring.items("leaked/"))
        restarted = await restart(storage)
        assert [key for key, expiry in saved.items() if int(restarted.deps.ring.get(key) or 0) < int(expiry)] == []
        leader = generator.choice([leader, restarted])
    assert len(saved) > 50


async def test_compromised_keys_stay_readable_for_older_nodes_until_all_are_upgraded(storage, monkeypatch):
    leader = node(storage, **{f"rule{number}": '"' * 1000 for number in range(100)})
    add_compromised_keys(leader, range(3000))
    with monkeypatch.context() as patch:
        patch.setattr(leader.deps.ring, "get_data_format", lambda: formats.COMPROMISED_KEY_BATCHES - 1)
        await leader.save_if_changed()
    record = (await storage.get(WHERE)).value
    assert len(json.dumps(record)) <= MAX_SECRET_BYTES
    assert sum(key.startswith("leaked/") for key in json.loads(record["entries"])) == 3000
    assert list(storage._histories) == [WHERE]

    await leader.save_if_changed()
    assert dict((await restart(storage)).deps.ring.items("")) == dict(leader.deps.ring.items(""))
