"""Values that are too large for one entry of the map: parts under keys of their own, and a header in the value's place.

    certificate/alice/web    the header: a mark, the digest in hex, the number of parts
    part/<digest>/<number>   a part

The digest is that of key and value, so every write has parts of its own. They are written before the header, and
those of the previous value removed after it. Copies receive entries in any order, so a value counts once all of its
parts are there. Nodes of the first release can't read a header: they skip the key, as they do with what they can't
share.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator

from acme_manager.ring.shared_map.entries import (
    MAX_VALUE,
    Entry,
)

KIND = "part"  # the first part of their keys
_PREFIX = f"{KIND}/"
_MARK = b"\0parts "  # no other value begins like this
_MOST = 1024  # parts of a value; storage takes far smaller ones

Read = Callable[[str], bytes | None]  # the raw value of a key


def is_part(key: str) -> bool:
    """Return whether a key has a part, not a value of its own."""
    return key.startswith(_PREFIX)


def split(key: str, value: bytes) -> tuple[bytes, dict[str, bytes]]:
    """Return what to write under a key, and the parts to write before; there are none for values that fit."""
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
    number_of = int(count) if count.isdecimal() and len(count) < 5 else 0
    return [f"{_PREFIX}{digest}/{number}" for number in range(min(number_of, _MOST))]


def join(raw: bytes, read: Read) -> bytes | None:
    """Return the value that a raw one stands for; None as long as parts are missing."""
    keys = parts_of(raw)
    if not keys:
        return raw
    parts = [part for key in keys if (part := read(key)) is not None]
    return b"".join(parts) if len(parts) == len(keys) else None


class PartAssembler:
    """Turns the entries that a copy receives into whole values, each as soon as all of its parts are there."""

    def __init__(self, read: Read) -> None:
        self._read = read
        self._incomplete: dict[str, str] = {}  # by the key of a missing part: the key of the value

    def take(self, entries: Iterable[Entry]) -> Iterator[tuple[str, bytes | None]]:
        """Yield every key whose value has changed, with the value. The entries are in the copy already."""
        for entry in entries:
            if is_part(entry.key):
                key = self._incomplete.pop(entry.key, "")
                raw = self._read(key) if key else None
                if raw is not None:
                    yield from self._whole(key, raw)
            elif entry.value is None:
                yield entry.key, None
            else:
                yield from self._whole(entry.key, entry.value)

    def _whole(self, key: str, raw: bytes) -> Iterator[tuple[str, bytes]]:
        value = join(raw, self._read)
        if value is not None:
            yield key, value
        else:
            missing = next(part for part in parts_of(raw) if self._read(part) is None)
            self._incomplete[missing] = key


def orphans(items: Iterable[tuple[str, bytes]]) -> list[str]:
    """Return the keys of parts that no value refers to: left by a leader that died, or that did not know of them."""
    parts, used = set[str](), set[str]()
    for key, raw in items:
        if is_part(key):
            parts.add(key)
        else:
            used.update(parts_of(raw))
    return sorted(parts - used)
