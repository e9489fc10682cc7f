"""Tracks which certificates a starting node has loaded, and loads first those that a request waits for."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

import trio
from typing_extensions import override

from acme_manager.common.util.concurrency import CooperativeIterator, sort_cooperatively

_OWNER_BATCH_SIZE = 10  # certificates loaded before another owner may take priority


class CertificateLoadProgress:
    """Tracks which owners' certificates a starting node has, and prioritizes owners that a request waits for.

    Follows a leader that reads storage, owner by owner. Keys are certificate keys.
    """

    def __init__(self) -> None:
        self.tokens_loaded = trio.Event()
        self._missing: Counter[str] | None = None  # by owner
        self._awaited: dict[str, trio.Event] = {}  # by owner

    async def make_load_queues(self, *key_groups: Iterable[str]) -> list[CertificateLoadQueue]:
        """Register the keys in storage, and return a queue with the load order for each group."""
        missing = Counter[str]()
        queues = list[CertificateLoadQueue]()
        for part in key_groups:
            keys = list(part)
            owners = defaultdict[str, list[str]](list)
            await sort_cooperatively(keys)  # tables are filled quicker in order
            async for key in CooperativeIterator(reversed(keys)):
                owners[_owner_of_key(key)].append(key)
            # An owner that was already served is not refused when a leader reads storage again.
            missing.update(
                {owner: len(owner_keys) for owner, owner_keys in owners.items() if not self.is_owner_loaded(owner)}
            )
            queues.append(CertificateLoadQueue(owners, self._awaited))
        self._missing = missing
        self._wake_waiters(tuple(self._awaited))
        return queues

    def mark_loaded(self, keys: Iterable[str]) -> None:
        """Record that these keys are loaded, or turned out not to be certificates."""
        assert self._missing is not None
        owners = Counter(map(_owner_of_key, keys))
        self._missing.subtract(owners)
        self._wake_waiters(owners)

    def is_owner_loaded(self, owner: str | None) -> bool:
        """Return whether all certificates of an owner are there."""
        return self._missing is not None and owner is not None and self._missing[owner] <= 0

    def _wake_waiters(self, owners: Iterable[str]) -> None:
        for owner in owners:
            if owner in self._awaited and self.is_owner_loaded(owner):
                self._awaited.pop(owner).set()

    def prioritize_owner(self, owner: str) -> trio.Event:
        """Load an owner's missing certificates first, and return an event that is set once all are loaded."""
        return self._awaited.setdefault(owner, trio.Event())

    async def wait_for_owner(self, owner: str) -> None:
        """Wait until all certificates of an owner are loaded."""
        if not self.is_owner_loaded(owner):
            await self.prioritize_owner(owner).wait()


class CertificateLoadQueue(Collection[str]):
    """Certificate keys grouped by owner, the last key first. Iterating removes the keys."""

    def __init__(self, owners: dict[str, list[str]], awaited: Mapping[str, object]) -> None:
        self._owners = owners
        self._awaited = awaited

    @override
    def __len__(self) -> int:
        return sum(map(len, self._owners.values()))

    @override
    def __contains__(self, key: object) -> bool:
        return any(key in keys for keys in self._owners.values())

    @override
    def __iter__(self) -> Iterator[str]:
        while self._owners:
            awaited_owner = next(filter(self._owners.__contains__, self._awaited), None)
            if awaited_owner is None:
                owner, keys = self._owners.popitem()
            else:
                owner = awaited_owner
                keys = self._owners.pop(awaited_owner)
            for _ in range(min(_OWNER_BATCH_SIZE, len(keys))):
                yield keys.pop()
            if keys:
                self._owners[owner] = keys


def _owner_of_key(key: str) -> str:
    return key.partition("/")[0]
