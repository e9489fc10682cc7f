"""An index that keeps items in sorted groups while they are added and removed."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any, Generic, TypeVar

G = TypeVar("G", bound=Hashable)
T = TypeVar("T")


class SortedGroups(Generic[G, T]):
    """Groups of items, each in the order of its sort keys. Counting a group or reading a page needs no scan.

    `place` returns the groups of an item, each with the item's sort key in that group. Sort keys must be unique in a
    group, and the result for an item must never change. Groups are returned without a copy: don't keep them across a
    checkpoint.
    """

    def __init__(self, place: Callable[[T], Mapping[G, Any]]) -> None:
        self._place = place
        self._items: dict[G, list[T]] = {}
        self._sort_keys: dict[G, list[Any]] = {}

    def replace(self, old: T | None, new: T | None) -> None:
        """Remove `old`, which must have been added before, and add `new`. Either can be None."""
        if old is not None:
            for group, sort_key in self._place(old).items():
                self._remove(group, sort_key)
        if new is not None:
            for group, sort_key in self._place(new).items():
                self._insert(group, sort_key, new)

    def get(self, group: G) -> Sequence[T]:
        """Return the items of a group; none if the group doesn't exist."""
        return self._items.get(group, ())

    def get_before(self, group: G, sort_key: Any) -> Sequence[T]:
        """Return the items of a group whose sort keys are smaller than `sort_key`."""
        end = bisect_left(self._sort_keys.get(group, ()), sort_key)
        return self.get(group)[:end]

    @property
    def groups(self) -> Mapping[G, Sequence[T]]:
        """All groups that have items."""
        return self._items

    @property
    def sort_keys(self) -> Mapping[G, Sequence[Any]]:
        """The sort keys of each group that has items, in ascending order."""
        return self._sort_keys

    def _insert(self, group: G, sort_key: Any, item: T) -> None:
        sort_keys = self._sort_keys.setdefault(group, [])
        position = bisect_left(sort_keys, sort_key)
        sort_keys.insert(position, sort_key)
        self._items.setdefault(group, []).insert(position, item)

    def _remove(self, group: G, sort_key: Any) -> None:
        sort_keys = self._sort_keys[group]
        position = bisect_left(sort_keys, sort_key)
        del sort_keys[position]
        del self._items[group][position]
        if not sort_keys:
            del self._sort_keys[group]
            del self._items[group]
