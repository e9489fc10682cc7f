"""The expiring cache."""

from __future__ import annotations

import trio
import trio.testing
from trio.testing import MockClock

from acme_manager.common.util.cache import ExpiringCache


async def test_entries_expire(autojump_clock: MockClock) -> None:
    cache = ExpiringCache[str](10, 5)
    cache.put("a", "1")
    await trio.sleep(9.9)
    assert cache.get("a") == "1"
    await trio.sleep(0.2)
    assert cache.get("a") is None


async def test_full_cache_evicts_least_recently_written_entry(
    autojump_clock: MockClock,
) -> None:
    cache = ExpiringCache[str](10, 2)
    cache.put("a", "1")
    cache.put("b", "2")
    await trio.sleep(9)
    cache.put("a", "3")
    cache.put("c", "4")
    await trio.sleep(9)
    assert (cache.get("a"), cache.get("b"), cache.get("c")) == ("3", None, "4")


async def test_entry_can_be_invalidated(autojump_clock: MockClock) -> None:
    cache = ExpiringCache[str](10, 5)
    cache.put("a", "1")
    cache.put("b", "2")
    await trio.sleep(1)
    cache.invalidate("a")
    cache.invalidate("never known")
    assert (cache.get("a"), cache.get("b")) == (None, "2")
