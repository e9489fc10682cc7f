"""Repeats the edits of a list in a copy of that list, which may have edits of its own. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from difflib import SequenceMatcher

import attrs


class MergeConflict(Exception):
    """The source and the copy have changed the same item in different ways. `index` is that of the source's item."""

    def __init__(self, index: int) -> None:
        super().__init__(index)
        self.index = index


@attrs.frozen(kw_only=True)
class RepeatedEdit:
    """The copy loses its `removed` items, and gets the source's `added` items before its item at `position`."""

    removed: Sequence[int]
    added: Sequence[int]
    position: int


def list_repeated_edits(original: Sequence[str], source: Sequence[str], copy: Sequence[str]) -> Iterator[RepeatedEdit]:
    """Yield what the copy lacks of the edits that have turned `original` into `source`. Raises MergeConflict."""
    positions = _match_items(original, copy)
    matched = set(positions.values())
    own_items = [item for index, item in enumerate(copy) if index not in matched]
    for operation, start, end, source_start, source_end in _compare(original, source).get_opcodes():
        if operation == "equal":
            continue
        removed = [positions[index] for index in range(start, end) if index in positions]
        added = range(source_start, source_end)
        if _contains_in_order(own_items, source[source_start:source_end]):  # the copy has got the same edit
            added = range(0)
        elif len(removed) < end - start and _has_own_item_between(positions, start, end, len(copy)):
            raise MergeConflict(source_start)
        later_positions = (positions[index] for index in range(start, len(original)) if index in positions)
        yield RepeatedEdit(removed=removed, added=added, position=next(later_positions, len(copy)))


def _compare(first: Sequence[str], second: Sequence[str]) -> SequenceMatcher[str]:
    return SequenceMatcher(a=first, b=second, autojunk=False)


def _match_items(original: Sequence[str], copy: Sequence[str]) -> Mapping[int, int]:
    """Return the copy's index for each index of an original item that the copy still has."""
    blocks = _compare(original, copy).get_matching_blocks()
    return {block.a + offset: block.b + offset for block in blocks for offset in range(block.size)}


def _has_own_item_between(positions: Mapping[int, int], start: int, end: int, copy_length: int) -> bool:
    """Return True if the copy has an item of its own in the place of some original items."""
    first = max((position + 1 for index, position in positions.items() if index < start), default=0)
    last = min((position for index, position in positions.items() if index >= end), default=copy_length)
    return last - first > sum(index in positions for index in range(start, end))


def _contains_in_order(items: Sequence[str], wanted: Sequence[str]) -> bool:
    remaining = iter(items)
    return all(item in remaining for item in wanted)
