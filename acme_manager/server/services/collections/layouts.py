"""Layouts decide which storage record holds an entry, and how the record encodes its entries.

A record's name is its path below the folder of its kind, and is empty if the kind has only one record. An empty record
is a tombstone. `pack` keeps the fields of the previous value that it doesn't know. `unpack` raises ValueError.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import attrs
import msgspec

from acme_manager.domain.cluster.formats import RECORD_OWNER

Entries = dict[str, bytes]  # encoded, by key
RecordValue = Mapping[str, Any]

_ROOT_SHARD = "s"


@attrs.frozen
class RecordPerKey:
    """One record for each entry, named by the key. The entry is JSON text in `field`, or (None) the record's fields."""

    field: str | None = "record"

    def locate(self, key: str) -> str:
        """Return the name of an entry's record."""
        return key

    def unpack(self, name: str, value: RecordValue) -> Entries:
        """Return the entry of a record."""
        if self.field is not None:
            return {name: str(value.get(self.field)).encode()}
        fields = dict(value)
        if fields.get("owner") == RECORD_OWNER:
            del fields["owner"]
        return {name: msgspec.json.encode(fields)}

    def pack(self, entries: Entries, previous: RecordValue) -> RecordValue:
        """Return the record for one entry."""
        (entry,) = entries.values()
        if self.field is None:
            return msgspec.json.decode(entry, type=dict[str, Any])
        return {**previous, self.field: entry.decode()}


@attrs.frozen
class Grouped:
    """Entries share the record that `locate` names, by default the only record, and can be changed atomically.

    `field` holds JSON text: an object with the entries by key, which is nested in the member `wrapper` if that is set.
    """

    locate: Callable[[str], str] = lambda _key: ""
    field: str = "record"
    wrapper: str | None = None

    def unpack(self, _name: str, value: RecordValue) -> Entries:
        """Return the entries of a record."""
        members = _split_object(str(value.get(self.field)).encode())
        return members if self.wrapper is None else _split_object(members.get(self.wrapper, b""))

    def pack(self, entries: Entries, previous: RecordValue) -> RecordValue:
        """Return the record for some entries."""
        text = _join_object(entries)
        if self.wrapper is not None:
            members = _split_object(previous.get(self.field, "{}").encode())
            text = _join_object({**members, self.wrapper: text})
        return {**previous, self.field: text.decode()}


@attrs.frozen
class GrowingShards:
    """Any number of entries, in a tree of records that starts as a single record.

    A shard that outgrows `max_bytes` is split by the next hex digit of the keys' hashes: `s` into `s0` to `sf`, and so
    on. The children are written first, and count only once their parent has been replaced with a marker. Readers always
    start at the root, so an interrupted split changes nothing. For facts, a missing parent counts as a marker.
    """

    max_bytes: int = 64 * 1024

    def locate(self, _key: str) -> str:
        """Return the name of the record at which the search for an entry starts."""
        return _ROOT_SHARD

    def unpack(self, _name: str, value: RecordValue) -> Entries:
        """Return the entries of a shard."""
        texts = msgspec.json.decode(str(value.get("entries")), type=dict[str, str])
        return {key: text.encode() for key, text in texts.items()}

    def pack(self, entries: Entries, previous: RecordValue) -> RecordValue:
        """Return the shard for some entries."""
        texts = {key: entry.decode() for key, entry in entries.items()}
        return {**previous, "entries": msgspec.json.encode(texts).decode()}

    def must_split(self, entries: Entries) -> bool:
        """Return whether the entries are too large for one shard."""
        return len(entries) > 1 and sum(len(key) + len(entry) for key, entry in entries.items()) > self.max_bytes


Layout = RecordPerKey | Grouped | GrowingShards


def distribute_to_children(shard: str, keys: Iterable[str]) -> dict[str, list[str]]:
    """Return the names of all children of a shard, each with the keys that belong there."""
    children: dict[str, list[str]] = {f"{shard}{digit:x}": [] for digit in range(16)}
    depth = len(shard) - len(_ROOT_SHARD)
    for key in keys:
        children[shard + hashlib.sha256(key.encode()).hexdigest()[depth]].append(key)
    return children


def group_by_record(layout: Layout, keys: Iterable[str]) -> dict[str, list[str]]:
    """Return keys by the name of the record at which the search for them starts."""
    groups: dict[str, list[str]] = {}
    for key in keys:
        groups.setdefault(layout.locate(key), []).append(key)
    return groups


def sort_by_record(layout: Layout, keys: Iterable[str]) -> list[str]:
    """Return keys in an order in which the keys of each record or shard are adjacent."""
    if isinstance(layout, GrowingShards):
        return sorted(keys, key=lambda key: hashlib.sha256(key.encode()).digest())
    return sorted(keys, key=layout.locate)


def select_keys_of_records(layout: Layout, names: Iterable[str], keys: Iterable[str]) -> dict[str, list[str]]:
    """Return the keys that belong in each of some records, or in its children."""
    if isinstance(layout, RecordPerKey):
        return {name: [name] for name in names}
    groups = group_by_record(layout, keys)

    def find_keys(name: str) -> list[str]:
        if isinstance(layout, GrowingShards) and name != _ROOT_SHARD and name not in groups:
            parent = name[:-1]
            groups.update(distribute_to_children(parent, find_keys(parent)))
        return groups.get(name, [])

    return {name: find_keys(name) for name in names}


def _split_object(text: bytes) -> Entries:
    return {key: bytes(member) for key, member in msgspec.json.decode(text, type=dict[str, msgspec.Raw]).items()}


def _join_object(members: Entries) -> bytes:
    return msgspec.json.encode({key: msgspec.Raw(member) for key, member in members.items()})
