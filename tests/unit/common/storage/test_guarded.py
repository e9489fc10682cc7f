from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable

import pytest

from acme_manager.common.errors import WrongStorage
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.guarded import GuardedStorage
from tests.fakes.single_node import SingleStorage
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import FixedClock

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


async def test_wrong_storage_is_blocked_and_writes_are_recorded() -> None:
    guard = SingleStorage()
    changes = list[Callable[[], Awaitable[bool]]]()
    guard.record_write = lambda _key, still: changes.append(still)  # type: ignore[method-assign]
    backend = MemoryStorage(FixedClock())
    guarded = GuardedStorage(backend, guard)
    for change in CHANGES:
        await change(guarded)
        assert await changes[-1]()
        for read in READS:
            assert await read(guarded) == await read(backend)
    assert len(changes) == len(CHANGES)
    guard.error = WrongStorage("another one")
    for operation in (*CHANGES, *READS):
        with pytest.raises(WrongStorage):
            await operation(guarded)
    assert len(changes) == len(CHANGES)
    assert await backend.list("") == []


@pytest.mark.parametrize("change", CHANGES)
async def test_recorded_write_is_detected_as_missing_after_rollback(
    change: Callable[[Storage], Awaitable[object]],
) -> None:
    guard = SingleStorage()
    changes = list[Callable[[], Awaitable[bool]]]()
    guard.record_write = lambda _key, still: changes.append(still)  # type: ignore[method-assign]
    backend = MemoryStorage(FixedClock())
    if change is not CHANGES[0]:
        await backend.put("a", {"n": 1}, expected=0)
    before = copy.deepcopy(backend._histories)
    await change(GuardedStorage(backend, guard))
    assert await changes[0]()
    backend._histories = before
    assert not await changes[0]()


async def test_destroying_no_versions_does_not_look_like_a_rollback() -> None:
    guard = SingleStorage()
    changes = list[Callable[[], Awaitable[bool]]]()
    guard.record_write = lambda _key, still: changes.append(still)  # type: ignore[method-assign]
    guarded = GuardedStorage(MemoryStorage(FixedClock()), guard)
    await guarded.put("a", {"n": 1}, expected=0)
    await guarded.destroy_versions("a", [])
    assert [await is_still_stored() for is_still_stored in changes] == [True]
