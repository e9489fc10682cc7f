"""Splits values that are too large for one map entry into parts, and stores a header under the value's key.

    certificate/alice/web    the header: a marker, the digest in hex, the number of parts
    part/<digest>/<number>   a part

The digest covers key and value, so every write has its own parts. The parts are written before the header, and the
previous value's parts are removed after it. Replicas receive entries in any order, so a value becomes visible once all
of its parts have arrived. Nodes of the first release can't read a header; they skip the key, like any value that they
can't share.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator

from acme_manager.server.ring.shared_map.entries import (
    MAX_VALUE_BYTES,
    SharedMapEntry,
)

PART_KEY_KIND = "part"  # the first segment of a part's key
_PART_KEY_PREFIX = f"{PART_KEY_KIND}/"
_HEADER_PREFIX = b"\0parts "  # no other value begins like this
_MAX_PARTS = 1024  # per value; storage accepts only far smaller values

ReadRawValue = Callable[[str], bytes | None]


def is_part_key(key: str) -> bool:
    """Return True if the key holds a part of a large value."""
    return key.startswith(_PART_KEY_PREFIX)


def split_large_value(key: str, value: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Return the raw value to write under `key`, and the parts to write first. A value that fits has no parts."""
    if len(value) <= MAX_VALUE_BYTES:
        return value, {}
    digest = hashlib.sha256(key.encode() + b"\0" + value).hexdigest()[:32]
    parts = [value[start : start + MAX_VALUE_BYTES] for start in range(0, len(value), MAX_VALUE_BYTES)]
    header = _HEADER_PREFIX + f"{digest} {len(parts)}".encode()
    return header, dict(zip(list_part_keys(header), parts, strict=True))


def list_part_keys(raw_value: bytes | None) -> list[str]:
    """Return the keys of the parts that a raw value refers to."""
    if raw_value is None or not raw_value.startswith(_HEADER_PREFIX):
        return []
    digest, _, count = raw_value.removeprefix(_HEADER_PREFIX).decode("ascii", "replace").partition(" ")
    part_count = int(count) if count.isdecimal() and len(count) < 5 else 0
    return [f"{_PART_KEY_PREFIX}{digest}/{number}" for number in range(min(part_count, _MAX_PARTS))]


def join_value_parts(raw_value: bytes, read: ReadRawValue) -> bytes | None:
    """Return the complete value for a raw value, or None while parts are missing."""
    keys = list_part_keys(raw_value)
    if not keys:
        return raw_value
    parts = [part for key in keys if (part := read(key)) is not None]
    return b"".join(parts) if len(parts) == len(keys) else None


class LargeValueAssembler:
    """Turns received entries into complete values, each as soon as all of its parts have arrived."""

    def __init__(self, read: ReadRawValue) -> None:
        self._read = read
        self._key_by_missing_part: dict[str, str] = {}

    def assemble_changed_values(self, entries: Iterable[SharedMapEntry]) -> Iterator[tuple[str, bytes | None]]:
        """Yield the key and complete value of every change. The entries must already be merged into the map."""
        for entry in entries:
            if is_part_key(entry.key):
                key = self._key_by_missing_part.pop(entry.key, "")
                raw_value = self._read(key) if key else None
                if raw_value is not None:
                    yield from self._yield_value_if_complete(key, raw_value)
            elif entry.value is None:
                yield entry.key, None
            else:
                yield from self._yield_value_if_complete(entry.key, entry.value)

    def _yield_value_if_complete(self, key: str, raw_value: bytes) -> Iterator[tuple[str, bytes]]:
        value = join_value_parts(raw_value, self._read)
        if value is not None:
            yield key, value
        else:
            missing_part_key = next(part_key for part_key in list_part_keys(raw_value) if self._read(part_key) is None)
            self._key_by_missing_part[missing_part_key] = key


def find_orphaned_part_keys(items: Iterable[tuple[str, bytes]]) -> list[str]:
    """Return the keys of unreferenced parts, left by a leader that crashed or that did not support large values."""
    part_keys = set[str]()
    referenced_keys = set[str]()
    for key, raw_value in items:
        if is_part_key(key):
            part_keys.add(key)
        else:
            referenced_keys.update(list_part_keys(raw_value))
    return sorted(part_keys - referenced_keys)
