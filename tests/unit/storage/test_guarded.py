from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable

import pytest

from acme_manager.errors import WrongStorage
from acme_manager.ports.storage import Storage
from acme_manager.storage.guarded import GuardedStorage
from tests.fakes.single_node import SingleStorage
from tests.fakes.storage import MemoryStorage
from tests.unit.services.world import FixedClock

CHANGES: list[Callable[[Storage], Awaitable[object]]] = [
    lambda storage: storage.put("a", {"n": 1}, expected=0),
    lambda storage: storage.delete("a"),
    lambda storage: storage.destroy_versions("a", [1]),
    lambda storage: storage.purge("a"),
]
READS: list[Callable[[Storage], Awaitable[object]]] = [
    lambda storage: storage.get("a"),
    lambda storage: storage.list("a"),
    lambda storage: storage.list_versions("a"),
]


async def test_only_the_clusters_storage_is_read_and_written_and_changes_are_reported() -> None:
    guard, changes = SingleStorage(), list[Callable[[], Awaitable[bool]]]()
    guard.record_write = lambda _key, still: changes.append(still)  # type: ignore[method-assign]
    whole = MemoryStorage(FixedClock())
    guarded = GuardedStorage(whole, guard)
    for change in CHANGES:
        await change(guarded)
        assert await changes[-1]()
        for read in READS:
            assert await read(guarded) == await read(whole)
    assert len(changes) == len(CHANGES)
    guard.error = WrongStorage("another one")
    for operation in (*CHANGES, *READS):
        with pytest.raises(WrongStorage):
            await operation(guarded)
    assert len(changes) == len(CHANGES)
    assert await whole.list("") == []


@pytest.mark.parametrize("change", CHANGES)
async def test_a_change_is_missing_in_what_storage_was_before(change: Callable[[Storage], Awaitable[object]]) -> None:
    guard, changes = SingleStorage(), list[Callable[[], Awaitable[bool]]]()
    guard.record_write = lambda _key, still: changes.append(still)  # type: ignore[method-assign]
    whole = MemoryStorage(FixedClock())
    if change is not CHANGES[0]:
        await whole.put("a", {"n": 1}, expected=0)
    before = copy.deepcopy(whole._histories)
    await change(GuardedStorage(whole, guard))
    assert await changes[0]()
    whole._histories = before
    assert not await changes[0]()
