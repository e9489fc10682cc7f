"""Declares a kind of entry. A declaration is a module-level constant, and is usable without a node."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Generic, TypeVar

import attrs
import msgspec

from acme_manager.common.storage.keys import OnRestore, RecordKind
from acme_manager.domain.relations import NotIndexed, References
from acme_manager.server.services.collections.layouts import Layout, RecordValue
from acme_manager.server.services.collections.unknown_fields import is_same_json, restore_unknown_fields
from acme_manager.server.services.state.tables import DECODE_ERRORS
from acme_manager.server.storage_upgrade.records.entries import convert_entry

T = TypeVar("T")


@attrs.frozen
class ShareValues:
    """Every node gets the entries through the shared map, below `prefix`."""

    prefix: str


@attrs.frozen
class ShareRevisions:
    """Every node reads the entries from storage when their revisions at `map_key` change. This is for secrets.

    The collection gives the entry's field `revision` a random value with each change.
    """

    map_key: str


class Writes(enum.Enum):
    """How the changes of a kind reach storage."""

    AWAITED = "decisions and facts: the writer waits for storage, in `Collection.edit` or `write_batch`"
    PERIODIC = "observations: `Collection.put` doesn't wait, and the leader saves twice a minute and at shutdown"


@attrs.frozen
class Retention(Generic[T]):
    """How long entries are kept: as a phrase for the manual, and as a test unless only their service deletes them."""

    description: str
    is_expired: Callable[[T, datetime], bool] | None = None


@attrs.frozen
class Codec(Generic[T]):
    """Converts entries that are not simply the JSON of a type. `decode` also gets the key, and raises ValueError."""

    decode: Callable[[str, bytes], T]
    encode: Callable[[T], bytes] = msgspec.json.encode


@attrs.frozen(kw_only=True, eq=False)
class Declaration(Generic[T]):
    """Everything that distinguishes one collection from another."""

    kind: RecordKind
    """The path in storage, and the restore rule, which `OnRestore` explains."""
    title: str
    """The entries' name for people, in the plural."""
    entry_type: type[T] | Codec[T]
    layout: Layout
    sharing: ShareValues | ShareRevisions | None
    """With None, no node has a copy, and entries are read from storage on demand."""
    retention: Retention[T]
    references: References[T] | NotIndexed | None = None
    """The objects on which an entry depends, for previews. A test fails for a kind that leaves this out."""
    writes: Writes = Writes.AWAITED
    allows_batches: bool = False
    """Whether `write_batch` may publish awaited changes before storage has them. `edit` always stores first."""
    label: Callable[[str, T], str] = lambda key, _entry: key
    """Names an entry in the review of a restore."""
    list_parts: Callable[[T], Iterable[tuple[str, str, object]]] | None = None
    """For an entry that holds several objects: the title, name and content of each, which the review lists instead."""
    merge: Callable[[T, T], T] | None = None
    """Combines a stored and a shared version when either may be the later one. Usually returns one of the two."""
    significant_part: Callable[[T], object] | None = None
    """A `put` that leaves this part of an entry unchanged, such as a heartbeat, is shared but not stored."""
    has_secrets: bool = False
    """Whether each write destroys the earlier versions of the record."""
    tombstone: RecordValue = attrs.field(factory=dict)
    """What replaces a deleted record, if earlier releases can't read an empty record."""
    is_optional: bool = False
    """Whether a leader works without the collection if storage denies access."""

    def __attrs_post_init__(self) -> None:
        shares_values = isinstance(self.sharing, ShareValues)
        if self.has_secrets and shares_values:
            raise ValueError(f"{self.title}: secrets must not enter the shared map")
        if isinstance(self.references, Mapping) and self.sharing is None:
            raise ValueError(f"{self.title}: only the references of shared entries can be indexed")
        if self.may_be_ahead_of_storage and not shares_values:
            raise ValueError(f"{self.title}: batches and periodic writes need ShareValues")
        if self.kind.on_restore is OnRestore.KEEP and self.sharing is None:
            raise ValueError(f"{self.title}: only shared entries can be written again after a rollback")
        if (self.holds_facts or self.writes is Writes.PERIODIC) and self.merge is None:
            raise ValueError(f"{self.title}: facts and observations need a merge function")

    @property
    def holds_facts(self) -> bool:
        """Whether entries stay true, so that only their expiry removes them."""
        return self.kind.on_restore is OnRestore.MERGE

    @property
    def may_be_ahead_of_storage(self) -> bool:
        """Whether the nodes can have a change that storage lacks."""
        return self.allows_batches or self.writes is Writes.PERIODIC

    @property
    def is_replaceable(self) -> bool:
        """Whether a change may overwrite unreadable data: not facts, and not a kind's only record of secrets."""
        return not self.holds_facts and (self.kind.is_folder or not self.has_secrets)

    def decode(self, key: str, encoded: bytes | None) -> T | None:
        """Return an entry, or None if the entry is missing or unreadable."""
        if encoded is None:
            return None
        try:
            return self.parse(key, encoded)
        except DECODE_ERRORS:
            return None

    def parse(self, key: str, encoded: bytes) -> T:
        """Return an entry that any release has stored or shared. Raises one of DECODE_ERRORS."""
        current = convert_entry(self.kind, key, encoded)
        if isinstance(self.entry_type, Codec):
            return self.entry_type.decode(key, current)
        return msgspec.json.decode(current, type=self.entry_type)

    def encode(self, key: str, entry: T, previous: bytes | None = None) -> bytes:
        """Encode an entry, with the unknown fields of its previous version."""
        encode = self.entry_type.encode if isinstance(self.entry_type, Codec) else msgspec.json.encode
        encoded = encode(entry)
        previous_entry = self.decode(key, previous)
        if previous is None or previous_entry is None:
            return encoded
        understood = encode(previous_entry)
        if encoded == understood:
            return previous
        restored = restore_unknown_fields(previous, understood, encoded)
        # A field that is read but no longer written looks unknown, and must not undo the edit.
        is_harmless = restored == encoded or self.decode(key, restored) == self.decode(key, encoded)
        return restored if is_harmless else encoded

    def merge_encoded(self, key: str, stored: bytes | None, other: bytes | None) -> bytes | None:
        """Return the union of two versions of an entry. Without a merge function, `other` wins."""
        stored_entry = self.decode(key, stored)
        other_entry = self.decode(key, other)
        if stored_entry is None or other_entry is None:
            return other if stored is None else stored
        if self.merge is None:
            return other
        merged = self.merge(stored_entry, other_entry)
        return self.encode(key, merged, stored if merged == stored_entry else other)

    def differs_significantly(self, key: str, first: bytes | None, second: bytes | None) -> bool:
        """Return whether the difference between two versions of an entry is worth a write."""
        if self.significant_part is not None and first != second:
            first_entry = self.decode(key, first)
            second_entry = self.decode(key, second)
            if first_entry is not None and second_entry is not None:
                return self.significant_part(first_entry) != self.significant_part(second_entry)
        return not is_same_json(first, second)

    def is_expired(self, entry: T | None, now: datetime) -> bool:
        """Return whether an entry exists, and its retention has ended."""
        is_expired = self.retention.is_expired
        return entry is not None and is_expired is not None and is_expired(entry, now)
