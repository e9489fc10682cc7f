"""Tells all nodes which records of shared collections are unreadable, and could not be repaired."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from acme_manager.common.ports.cluster import SharedMap

_PREFIX = "collection/damaged/"  # + the folder of the kind, ":" and a digest; the value is the record's path


def list_damaged_paths(shared: SharedMap) -> list[str]:
    """Return the storage paths of the damaged records of all collections."""
    return sorted(path.decode() for _key, path in shared.items(_PREFIX))


class DamagedRecords:
    """The paths of one collection's damaged records. Only the leader changes them."""

    def __init__(self, shared: SharedMap, folder: str) -> None:
        self._shared = shared
        self._prefix = f"{_PREFIX}{folder}:"
        self._report_counts = Counter[str]()  # by path

    def __bool__(self) -> bool:
        return any(self._shared.items(self._prefix))

    def __contains__(self, path: str) -> bool:
        return self._shared.get(self._build_key(path)) is not None

    def add(self, path: str) -> None:
        """Report that a record is damaged."""
        self._report_counts[path] += 1
        if path not in self:
            self._shared.put(self._build_key(path), path.encode())

    def discard(self, path: str) -> None:
        """Report that a record is no longer damaged."""
        if path in self:
            self._shared.remove(self._build_key(path))

    @contextmanager
    def rebuilding(self) -> Iterator[None]:
        """Discard the records that a successful block doesn't report again."""
        previous_counts = self._report_counts.copy()
        yield
        for path in [value.decode() for _key, value in self._shared.items(self._prefix)]:
            if self._report_counts[path] == previous_counts[path]:
                self.discard(path)

    def _build_key(self, path: str) -> str:
        return self._prefix + hashlib.sha256(path.encode()).hexdigest()[:32]
