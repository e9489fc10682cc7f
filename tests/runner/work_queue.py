"""The order in which the workers of a group get their tests."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    import pytest


class WorkQueue:
    """Gives each worker a file of its own, so that module fixtures are built once. The last files are shared."""

    def __init__(self, items: Iterable[pytest.Item]) -> None:
        self._waiting: dict[Path, deque[pytest.Item]] = {}
        for item in sorted(items, key=lambda item: item.get_closest_marker("starts_first") is None):
            self._waiting.setdefault(item.path, deque()).append(item)
        self._unstarted_files = deque(self._waiting)

    def __len__(self) -> int:
        return sum(map(len, self._waiting.values()))

    def take(self, previous: pytest.Item | None) -> pytest.Item | None:
        """Remove and return the test for the worker that last took `previous`, or None if no test is left."""
        if previous and self._waiting[previous.path]:
            return self._waiting[previous.path].popleft()
        if self._unstarted_files:
            return self._waiting[self._unstarted_files.popleft()].popleft()
        longest = max(self._waiting.values(), key=len, default=None)
        return longest.popleft() if longest else None

    def put_back(self, item: pytest.Item) -> None:
        """Return a test that a worker took, but did not start."""
        self._waiting[item.path].appendleft(item)
