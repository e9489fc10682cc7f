"""Entries of the shared map that are saved to storage."""

from __future__ import annotations

import pytest
import structlog.testing
import trio
import trio.testing
from trio.testing import MockClock

from acme_manager.config.model import CommonConfig
from acme_manager.errors import (
    StorageUnavailable,
)
from acme_manager.services.leader import persisted_entries
from acme_manager.services.leader.persisted_entries import SharedMapPersister
from acme_manager.util.concurrency import run_in_background
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.services.world import (
    FixedClock,
    base_of,
    settings_with,
)

WHERE = "certificates/.acme-manager/kept-entries"


def node(storage: MemoryStorage, **entries: str) -> SharedMapPersister:
    """The leader of a cluster that has just been started, with these entries below `limit/`."""
    cluster = SingleNode()
    for key, value in entries.items():
        cluster.put(f"limit/{key}", value.encode())
    return SharedMapPersister(
        deps=base_of(storage, cluster, FixedClock(), settings_with(CommonConfig())), prefixes=("limit/",)
    )


@pytest.fixture
def storage() -> MemoryStorage:
    return MemoryStorage(FixedClock())


async def test_a_new_cluster_goes_on_with_what_the_last_one_knew(storage: MemoryStorage) -> None:
    one = node(storage, alice="3", bob="ü")
    one.deps.ring.put("other/x", b"not kept")
    await one.save_if_changed()
    later = node(storage, alice="4")
    await later.restore_from_storage()
    assert dict(later.deps.ring.items("")) == {"limit/alice": b"4", "limit/bob": "ü".encode()}


async def test_only_changes_are_written_and_the_last_ones_when_the_node_stops(
    storage: MemoryStorage, autojump_clock: MockClock
) -> None:
    one = node(storage, alice="1")

    async def saving() -> None:
        while True:
            await one.save_if_changed()
            await trio.sleep(30)

    async with run_in_background(lambda: one.run_with_final_save(saving)):
        await trio.sleep(3600)
        assert len(storage._histories[WHERE]) == 1
        one.deps.ring.put("limit/alice", b"2")
    assert len(storage._histories[WHERE]) == 2
    later = node(storage)
    await later.restore_from_storage()
    assert later.deps.ring.get("limit/alice") == b"2"


async def test_orders_wait_until_storage_has_told_the_limits(storage: MemoryStorage, autojump_clock: MockClock) -> None:
    await node(storage, alice="1").save_if_changed()
    storage.fail_next = [StorageUnavailable("sealed")] * 5
    later, began = node(storage), trio.current_time()
    with structlog.testing.capture_logs() as lines:
        await later.restore_from_storage()
    assert (trio.current_time() - began, len(lines)) == (15.5, 5)
    assert later.deps.ring.get("limit/alice") == b"1"


@pytest.mark.parametrize("text", ["", "{", "[]", '{"other/x": "1", "limit/a": 5}', 7])
async def test_what_somebody_has_edited_does_no_harm(storage: MemoryStorage, text: object) -> None:
    await storage.put(WHERE, {"entries": text}, expected=0)
    one = node(storage)
    await one.restore_from_storage()
    assert dict(one.deps.ring.items("")) == {}


async def test_what_does_not_fit_into_a_secret_is_left_out(
    storage: MemoryStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(persisted_entries, "_MAX_RECORD_BYTES", 60)
    await node(storage, a="1" * 20, b="2" * 20, c="3" * 20).save_if_changed()
    later = node(storage)
    await later.restore_from_storage()
    assert [key for key, _ in later.deps.ring.items("")] == ["limit/a"]
