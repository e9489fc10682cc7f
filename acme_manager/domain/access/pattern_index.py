"""Finds, among many teams or tokens, the few whose name patterns may concern a name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from acme_manager.domain.access.patterns import get_pattern_literal_prefix, get_pattern_literal_suffix

T = TypeVar("T", bound=Hashable)
K = TypeVar("K")


class PatternIndex(Generic[T]):
    """Indexes items by the literal prefixes and suffixes of their patterns.

    A lookup never misses an item, but may return items that don't match: the caller compares the patterns.
    """

    def __init__(self) -> None:
        self._items_by_affixes: dict[tuple[str, str], set[T]] = {}
        self._items_by_parent_domain: dict[str, set[T]] = {}
        self._affix_lengths = Counter[tuple[int, int]]()

    def add(self, item: T, patterns: Iterable[str]) -> None:
        """Add an item that is not in the index."""
        for prefix, suffix in _collect_affixes(patterns):
            self._items_by_affixes.setdefault((prefix, suffix), set()).add(item)
            self._items_by_parent_domain.setdefault(_get_parent_domain(suffix), set()).add(item)
            self._affix_lengths[len(prefix), len(suffix)] += 1

    def remove(self, item: T, patterns: Iterable[str]) -> None:
        """Remove an item that was added with these patterns."""
        for prefix, suffix in _collect_affixes(patterns):
            _discard_item(self._items_by_affixes, (prefix, suffix), item)
            _discard_item(self._items_by_parent_domain, _get_parent_domain(suffix), item)
            self._affix_lengths[len(prefix), len(suffix)] -= 1
        self._affix_lengths = +self._affix_lengths  # drops the counts of zero

    def find_match_candidates(self, name: str) -> set[T]:
        """Return the items for whose patterns `matches_any_pattern` may be True."""
        name = name.lower()
        candidates = set[T]()
        for prefix_length, suffix_length in self._affix_lengths:
            affixes = name[:prefix_length], name[len(name) - suffix_length :]
            candidates.update(self._items_by_affixes.get(affixes, ()))
        return candidates

    def find_overlap_candidates(self, name: str) -> set[T]:
        """Return the items for whose patterns `name_overlaps_patterns` may be True."""
        candidates = self.find_match_candidates(name)
        if name.startswith("*."):
            domain = name.lower()
            while domain:
                domain = _get_parent_domain(domain)
                candidates.update(self._items_by_parent_domain.get(domain, ()))
        return candidates


def _collect_affixes(patterns: Iterable[str]) -> set[tuple[str, str]]:
    return {(get_pattern_literal_prefix(pattern), get_pattern_literal_suffix(pattern)) for pattern in patterns}


def _get_parent_domain(name: str) -> str:
    return name.partition(".")[2]


def _discard_item(items_by_key: dict[K, set[T]], key: K, item: T) -> None:
    items = items_by_key.get(key, set())
    items.discard(item)
    if not items:
        items_by_key.pop(key, None)
