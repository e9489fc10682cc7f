"""Values of the shared map that are too large for one entry."""

from __future__ import annotations

import itertools

import pytest

from acme_manager.server.ring.shared_map.entries import MAX_VALUE_BYTES, SharedMapEntry, Stamp
from acme_manager.server.ring.shared_map.large_values import (
    LargeValueAssembler,
    find_orphaned_part_keys,
    join_value_parts,
    list_part_keys,
    split_large_value,
)

KEY = "certificate/alice/web"


def written(value: bytes, start: int = 1) -> list[SharedMapEntry]:
    """The entries of a write, in the order of a leader."""
    raw, beside = split_large_value(KEY, value)
    return [
        SharedMapEntry(key, Stamp(1, start + n), part) for n, (key, part) in enumerate([*beside.items(), (KEY, raw)])
    ]


@pytest.mark.parametrize("size", [0, 1, MAX_VALUE_BYTES, MAX_VALUE_BYTES + 1, 5 * MAX_VALUE_BYTES])
def test_value_of_any_size_is_reassembled(size: int) -> None:
    value = b"x" * size
    entries = {entry.key: entry.value for entry in written(value)}
    assert len(entries) == 1 + (size > MAX_VALUE_BYTES) * -(-size // MAX_VALUE_BYTES)
    raw = entries[KEY]
    assert raw is not None
    assert join_value_parts(raw, entries.get) == value


def test_watchers_see_complete_value_once_in_any_part_order() -> None:
    value = b"a" * MAX_VALUE_BYTES + b"b" * MAX_VALUE_BYTES + b"c"
    for order in itertools.permutations(written(value)):
        copy: dict[str, bytes | None] = {}
        arrivals, notifications = LargeValueAssembler(copy.get), []
        for entry in order:
            copy[entry.key] = entry.value
            notifications += arrivals.assemble_changed_values([entry])
        assert notifications == [(KEY, value)]


def test_value_replaced_before_completion_is_never_visible() -> None:
    old, new = written(b"o" * MAX_VALUE_BYTES * 2), written(b"n" * MAX_VALUE_BYTES * 2, start=10)
    copy: dict[str, bytes | None] = {}
    arrivals, notifications = LargeValueAssembler(copy.get), []
    for entry in [old[-1], old[0], new[-1], *new[:-1], old[1]]:
        copy[entry.key] = entry.value
        notifications += arrivals.assemble_changed_values([entry])
    assert notifications
    assert {value for _, value in notifications} == {b"n" * MAX_VALUE_BYTES * 2}


def test_orphaned_parts_are_found() -> None:
    left, used = written(b"o" * MAX_VALUE_BYTES * 2)[:-1], written(b"n" * MAX_VALUE_BYTES * 2)
    items = [(entry.key, entry.value or b"") for entry in (*left, *used)]
    assert find_orphaned_part_keys(items) == sorted(entry.key for entry in left)


@pytest.mark.parametrize("raw", [b"\0parts ", b"\0parts x", b"\0parts x y", b"\0parts \xff 99999999999"])
def test_unknown_header_has_no_parts(raw: bytes) -> None:
    assert list_part_keys(raw) == []
