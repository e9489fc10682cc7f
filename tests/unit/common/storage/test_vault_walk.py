from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage.vault import list_keys_recursively


async def test_a_wide_tree_is_read_a_few_folders_at_a_time() -> None:
    reading = 0
    max_reading = 0

    async def names_in(folder: str) -> Sequence[str]:
        nonlocal reading, max_reading
        reading += 1
        max_reading = max(max_reading, reading)
        await trio.lowlevel.checkpoint()
        reading -= 1
        return ["leaf"] if folder.count("/") else [f"f{n}/" for n in range(20)]

    assert await list_keys_recursively(names_in, "top") == sorted(f"top/f{n}/leaf" for n in range(20))
    assert max_reading == 3


async def test_concurrent_listing_failures_raise_a_single_error() -> None:
    async def names_in(folder: str) -> Sequence[str]:
        await trio.lowlevel.checkpoint()
        if "/" in folder:
            raise StorageUnavailable(folder)
        return ["a/", "b/", "c/"]

    with pytest.raises(StorageUnavailable, match="top/"):
        await list_keys_recursively(names_in, "top")
