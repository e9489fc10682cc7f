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

from acme_manager.ring.shared_map.entries import (
    MAX_VALUE,
    Entry,
)

KIND = "part"  # the first segment of a part's key
_PREFIX = f"{KIND}/"
_MARK = b"\0parts "  # no other value begins like this
_MOST = 1024  # per value; storage accepts only far smaller values

Read = Callable[[str], bytes | None]


def is_part(key: str) -> bool:
    """Return True if the key holds a part of a large value."""
    return key.startswith(_PREFIX)


def split(key: str, value: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Return the raw value to write under `key`, and the parts to write first. A value that fits has no parts."""
    if len(value) <= MAX_VALUE:
        return value, {}
    digest = hashlib.sha256(key.encode() + b"\0" + value).hexdigest()[:32]
    parts = [value[start : start + MAX_VALUE] for start in range(0, len(value), MAX_VALUE)]
    header = _MARK + f"{digest} {len(parts)}".encode()
    return header, dict(zip(parts_of(header), parts, strict=True))


def parts_of(raw: bytes | None) -> list[str]:
    """Return the keys of the parts that a raw value refers to."""
    if raw is None or not raw.startswith(_MARK):
        return []
    digest, _, count = raw.removeprefix(_MARK).decode("ascii", "replace").partition(" ")
    part_count = int(count) if count.isdecimal() and len(count) < 5 else 0
    return [f"{_PREFIX}{digest}/{number}" for number in range(min(part_count, _MOST))]


def join(raw: bytes, read: Read) -> bytes | None:
    """Return the complete value for a raw value, or None while parts are missing."""
    keys = parts_of(raw)
    if not keys:
        return raw
    parts = [part for key in keys if (part := read(key)) is not None]
    return b"".join(parts) if len(parts) == len(keys) else None


class PartAssembler:
    """Turns received entries into complete values, each as soon as all of its parts have arrived."""

    def __init__(self, read: Read) -> None:
        self._read = read
        self._incomplete: dict[str, str] = {}

    def take(self, entries: Iterable[Entry]) -> Iterator[tuple[str, bytes | None]]:
        """Yield the key and complete value of every change. The entries must already be merged into the map."""
        for entry in entries:
            if is_part(entry.key):
                key = self._incomplete.pop(entry.key, "")
                raw_value = self._read(key) if key else None
                if raw_value is not None:
                    yield from self._whole(key, raw_value)
            elif entry.value is None:
                yield entry.key, None
            else:
                yield from self._whole(entry.key, entry.value)

    def _whole(self, key: str, raw: bytes) -> Iterator[tuple[str, bytes]]:
        value = join(raw, self._read)
        if value is not None:
            yield key, value
        else:
            missing_part_key = next(part_key for part_key in parts_of(raw) if self._read(part_key) is None)
            self._incomplete[missing_part_key] = key


def orphans(items: Iterable[tuple[str, bytes]]) -> list[str]:
    """Return the keys of unreferenced parts, left by a leader that crashed or that did not support large values."""
    part_keys = set[str]()
    referenced_keys = set[str]()
    for key, raw_value in items:
        if is_part(key):
            part_keys.add(key)
        else:
            referenced_keys.update(parts_of(raw_value))
    return sorted(part_keys - referenced_keys)
