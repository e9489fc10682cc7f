"""Tracks which certificates a starting node has loaded, and loads first those that a request waits for."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping

import trio
from typing_extensions import override

from acme_manager.util.concurrency import Gently, sort_gently

_TURN = 10  # certificates of an owner, until somebody else may come first


class Arrival:
    """Which certificates a node that starts has already, and whose come next: first those for which somebody waits.

    Follows a leader that reads storage, owner by owner. Keys are those of certificates.
    """

    def __init__(self) -> None:
        self.tokens = trio.Event()  # set once all of them are there
        self._missing: Counter[str] | None = None  # by owner
        self._awaited: dict[str, trio.Event] = {}  # by owner

    async def expect(self, *parts: Iterable[str]) -> list[Queue]:
        """Return each part of what storage has in the order in which it should be read."""
        missing, queues = Counter[str](), list[Queue]()
        for part in parts:
            keys, owners = list(part), defaultdict[str, list[str]](list)
            await sort_gently(keys)  # tables are filled quicker in order
            async for key in Gently(reversed(keys)):
                owners[_owner(key)].append(key)
            # Who has once been answered is not refused because a leader reads storage again.
            missing.update({owner: len(those) for owner, those in owners.items() if not self.has(owner)})
            queues.append(Queue(owners, self._awaited))
        self._missing = missing
        self._tell(tuple(self._awaited))
        return queues

    def came(self, keys: Iterable[str]) -> None:
        """Note that certificates are there, or are none after all."""
        assert self._missing is not None
        owners = Counter(map(_owner, keys))
        self._missing.subtract(owners)
        self._tell(owners)

    def has(self, owner: str | None) -> bool:
        """Return whether all certificates of an owner are there."""
        return self._missing is not None and owner is not None and self._missing[owner] <= 0

    def _tell(self, owners: Iterable[str]) -> None:
        for owner in owners:
            if owner in self._awaited and self.has(owner):
                self._awaited.pop(owner).set()

    def ask_for(self, owner: str) -> trio.Event:
        """Have an owner's certificates come first, as some are missing. The event is set once all are there."""
        return self._awaited.setdefault(owner, trio.Event())

    async def wait(self, owner: str) -> None:
        """Wait for that."""
        if not self.has(owner):
            await self.ask_for(owner).wait()


class Queue(Collection[str]):
    """Keys by owner, the last one first. Whoever goes through them takes them out."""

    def __init__(self, owners: dict[str, list[str]], awaited: Mapping[str, object]) -> None:
        self._owners, self._awaited = owners, awaited

    @override
    def __len__(self) -> int:
        return sum(map(len, self._owners.values()))

    @override
    def __contains__(self, key: object) -> bool:
        return any(key in keys for keys in self._owners.values())

    @override
    def __iter__(self) -> Iterator[str]:
        while self._owners:
            first = next(filter(self._owners.__contains__, self._awaited), None)
            owner, keys = self._owners.popitem() if first is None else (first, self._owners.pop(first))
            for _ in range(min(_TURN, len(keys))):
                yield keys.pop()
            if keys:
                self._owners[owner] = keys


def _owner(key: str) -> str:
    return key.partition("/")[0]
