"""An in-memory cache with a time to live and a size limit."""

from __future__ import annotations

from typing import Generic, TypeVar

import trio

V = TypeVar("V")


class ExpiringCache(Generic[V]):
    """A cache whose entries expire after `ttl_seconds`. Beyond `max_entries`, the oldest entries are evicted."""

    def __init__(self, ttl_seconds: float, max_entries: int) -> None:
        self._ttl_seconds = ttl_seconds
        self._max_entries = max_entries
        self._entries: dict[str, tuple[float, V]] = {}

    def get(self, key: str) -> V | None:
        """Return the cached value, or None."""
        entry = self._entries.get(key)
        return entry[1] if entry and trio.current_time() < entry[0] else None

    def put(self, key: str, value: V) -> None:
        """Cache a value, and restart its lifetime."""
        self._entries.pop(key, None)
        while len(self._entries) >= self._max_entries:
            del self._entries[next(iter(self._entries))]
        self._entries[key] = (trio.current_time() + self._ttl_seconds, value)

    def invalidate(self, key: str) -> None:
        """Remove the entry of a key, if there is one."""
        self._entries.pop(key, None)
