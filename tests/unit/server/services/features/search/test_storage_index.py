"""The index of storage records: searches wait for a limited time, and no change is lost."""

from __future__ import annotations

from collections.abc import Collection

import attrs
import pytest
import trio

from acme_manager.server.services.features.search.storage_index import SearchCoverage, StorageIndex


@attrs.define
class SlowStorage:
    values: dict[int, str]
    reads: int = 0

    async def list_keys(self) -> Collection[int]:
        keys = list(self.values)
        await trio.sleep(0.1)
        return keys

    async def read(self, key: int) -> str:
        value = self.values[key]
        await trio.sleep(0.1)
        self.reads += 1
        return value


async def find(index: StorageIndex[int, str], wanted: str) -> tuple[list[int], bool]:
    """Return the keys with a value, and whether the search was complete."""
    coverage = SearchCoverage()
    return await index.find_sources(lambda _key, value: value == wanted, coverage), not coverage.gaps


@pytest.mark.parametrize("size", [500, pytest.param(100_000, marks=pytest.mark.long)])
async def test_background_loop_completes_what_a_search_has_no_time_for(size: int, autojump_clock: object) -> None:
    storage = SlowStorage(dict.fromkeys(range(size), "other") | {size: "wanted"})
    index = StorageIndex("Records", storage.list_keys, storage.read)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(index.run_update_loop)
        await trio.sleep(100)
        assert storage.reads == 0
        for _ in range(2):
            with trio.fail_after(2.5):
                assert await find(index, "wanted") == ([], False)
        await trio.sleep(size)
        assert await find(index, "wanted") == ([size], True)
        assert storage.reads == size + 1
        nursery.cancel_scope.cancel()


async def test_changes_during_a_listing_or_a_read_are_not_lost(autojump_clock: object) -> None:
    storage = SlowStorage({1: "old"})
    index = StorageIndex("Records", storage.list_keys, storage.read)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(find, index, "new")
        await trio.sleep(0.05)
        storage.values[2] = "new"
        index.invalidate_listing()
        await trio.sleep(0.1)
        storage.values[1] = "new"
        index.invalidate_source(1)
    assert await find(index, "new") == ([1, 2], True)
