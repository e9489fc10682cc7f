"""The storage side of a collection. It needs no node, so backups and restores use it too."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Generic, TypeVar

import attrs
import msgspec
import structlog

from acme_manager.common.errors import Conflict, StaleVersion, StorageDenied
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.keys import validate_storage_path
from acme_manager.common.util.concurrency import KeyedLocks, map_concurrently
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.limits.sizes import KIB, MAX_SECRET_BYTES
from acme_manager.server.services.collections.declaration import Declaration
from acme_manager.server.services.collections.layouts import (
    Entries,
    GrowingShards,
    RecordPerKey,
    RecordValue,
    distribute_to_children,
)

T = TypeVar("T")
_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_REQUESTS = 8
_MAX_RECORD_BYTES = MAX_SECRET_BYTES - KIB
_SPLIT_MARKER: RecordValue = {"owner": RECORD_OWNER, "split": True}
_INVALID_ENTRY = "the content is not valid JSON, or has missing or invalid fields"


class RecordTooLarge(Conflict):
    """The entries of a record exceed what storage accepts."""


@attrs.frozen(repr=False)
class Record:
    """One version of a storage record. Version 0 was never written."""

    name: str
    path: str
    version: int
    value: RecordValue
    entries: Entries
    is_readable: bool = True

    def discard_unreadable_value(self) -> Record:
        """Return the record in a form that may be overwritten."""
        return self if self.is_readable else attrs.evolve(self, value={}, is_readable=True)

    def build_unreadable_error(self) -> Conflict:
        """Return the error for an operation that depends on an unreadable part of this record."""
        return Conflict(
            f"the storage record '{self.path}' can't be read; it was edited manually or written by another version. "
            "Restore the record from a backup, or delete it"
        )


@attrs.frozen(repr=False)
class Contents(Generic[T]):
    """The readable entries by key, and the paths of the records with anything unreadable."""

    entries: dict[str, T] = attrs.field(factory=dict)
    encoded: Entries = attrs.field(factory=dict)
    unreadable_paths: set[str] = attrs.field(factory=set)


def log_unreadable_record(path: str, error: str = _INVALID_ENTRY) -> None:
    """Tell the administrator that a record is ignored. `error` must not quote the record, which may be secret."""
    _log.error(
        "skipping a record in storage that can't be read; it was edited manually or written by another "
        "version. Restore the record from a backup, or delete it",
        key=path,
        error=error,
    )


class StoredCollection(Generic[T]):
    """Reads a kind's records, and writes them for this package. Methods that wait raise the errors of storage."""

    def __init__(self, declaration: Declaration[T], storage: Storage, certificate_prefix: str) -> None:
        self._declaration = declaration
        self._layout = declaration.layout
        self._storage = storage
        self._base_path = declaration.kind.build_path(certificate_prefix)
        self._locks = KeyedLocks()
        self._tombstones: dict[str, int] = {}

    async def read(self, key: str) -> T | None:
        """Return an entry, if it exists. Raises Conflict if it is unreadable, InvalidRequest for an invalid key."""
        record = await self._read_record(self._layout.locate(key))
        while self._is_split(record):
            children = distribute_to_children(record.name, [key])
            record = await self._read_record(next(name for name, keys in children.items() if keys))
        entry = self._declaration.decode(key, record.entries.get(key))
        if not record.is_readable or (entry is None and key in record.entries):
            raise record.build_unreadable_error()
        return entry

    async def read_or_skip(self, key: str) -> T | None:
        """Return an entry like `read`, but log and skip an unreadable entry."""
        try:
            return await self.read(key)
        except Conflict:
            log_unreadable_record(self.locate_path(key))
            return None

    async def read_all_or_skip(self, folder: str = "") -> Mapping[str, T]:
        """Return the entries of `read_all`, and log the unreadable records."""
        contents = await self.read_all(folder)
        for path in sorted(contents.unreadable_paths):
            log_unreadable_record(path)
        return contents.entries

    async def read_all(self, folder: str = "") -> Contents[T]:
        """Return all entries, or those of the records in a subfolder."""
        contents: Contents[T] = Contents()

        async def collect(record: Record, _keys: Sequence[str]) -> None:
            if not record.is_readable:
                contents.unreadable_paths.add(record.path)
            if record.version and not record.value:
                self.note_tombstone(record.name, record.version)
            for key, encoded in record.entries.items():
                entry = self._declaration.decode(key, encoded)
                if entry is None:
                    contents.unreadable_paths.add(record.path)
                else:
                    contents.entries[key] = entry
                    contents.encoded[key] = encoded

        await self.visit(dict.fromkeys(await self.list_names(folder), ()), collect, all_shards=True)
        for path in sorted(contents.unreadable_paths):  # the record may have been a split marker
            await self.visit(dict.fromkeys(await self._list_fact_shards_below(path), ()), collect)
        return contents

    async def list_names(self, folder: str = "") -> Iterable[str]:
        """Return the names of the records from which all entries can be reached."""
        if isinstance(self._layout, GrowingShards) or not self._declaration.kind.is_folder:
            return [self._layout.locate("")]
        paths = await self._storage.list(self._build_path(folder) if folder else self._base_path)
        return [path.removeprefix(f"{self._base_path}/") for path in paths]

    def describe_damage(self, record: Record) -> str:
        """Return which kind of entry a damaged record holds, and what is wrong."""
        cause = _INVALID_ENTRY if record.is_readable else "the list of entries is missing, or is not a JSON object"
        return f"{self._declaration.title}: {cause}"

    def locate_path(self, key: str) -> str:
        """Return the path at which the search for an entry starts. Raises InvalidRequest."""
        return self._build_path(self._layout.locate(key))

    def validate_key(self, key: str) -> None:
        """Raise InvalidRequest if an entry's record would have an invalid path."""
        self.locate_path(key)

    def parse_path(self, path: str) -> str | None:
        """Return the name of the record at a path, or None if the path belongs to another kind."""
        if not f"{path}/".startswith(f"{self._base_path}/"):
            return None
        return path[len(self._base_path) + 1 :]

    async def visit(
        self,
        keys_by_record: Mapping[str, Sequence[str]],
        visitor: Callable[[Record, Sequence[str]], Awaitable[None]],
        *,
        all_shards: bool = False,
    ) -> None:
        """Lock and read each record, and call `visitor` with the record and its keys.

        A split shard stands for the children that its keys belong to or, with `all_shards`, for all its children.
        A Conflict concerns only one record, so it is raised after the other records have been visited.
        """
        children: dict[str, list[str]] = {}
        conflicts: list[Conflict] = []

        async def visit_record(name: str) -> None:
            async with self._locks.hold(name):
                record = await self._read_record(name)
                if self._is_split(record):
                    children.update(distribute_to_children(name, keys_by_record[name]))
                    return
                try:
                    await visitor(record, keys_by_record[name])
                except Conflict as error:
                    conflicts.append(error)

        while keys_by_record:
            await map_concurrently(visit_record, sorted(keys_by_record), max_concurrency=_MAX_CONCURRENT_REQUESTS)
            keys_by_record = {name: keys for name, keys in children.items() if keys or all_shards}
            children.clear()
        if conflicts:
            raise conflicts[0]

    def pack(self, record: Record, entries: Entries) -> Mapping[str, RecordValue]:
        """Return the values that replace a record, by path: several if a shard splits. Raises Conflict."""
        if not record.is_readable:
            raise record.build_unreadable_error()
        return self._pack(record.name, entries, record.value)

    async def write(self, record: Record, values: Mapping[str, RecordValue]) -> None:
        """Replace a record atomically with the result of `pack`. Raises StaleVersion if the record has changed."""
        child_paths = [path for path in values if path != record.path]
        if child_paths:
            children = await map_concurrently(self._storage.get, child_paths, max_concurrency=_MAX_CONCURRENT_REQUESTS)
            # If the parent is still unchanged, these versions are not the live shards of another leader's split.
            if (await self._storage.get_consistent(record.path)).version != record.version:
                raise StaleVersion(record.path, record.version)
            for path, child in zip(child_paths, children, strict=True):
                await self._storage.put(path, values[path], expected=child.version)
        await self._storage.put(record.path, values[record.path], expected=record.version)

    async def destroy_replaced_secrets(self, record: Record, report_denial: Callable[[str], Awaitable[None]]) -> None:
        """Destroy all versions of a record with secrets but the newest. If Vault denies that, report the path."""
        if self._declaration.has_secrets and record.version:
            try:
                versions = await self._storage.list_versions(record.path)
                replaced = [info.version for info in versions[:-1] if not info.destroyed]
                await self._storage.destroy_versions(record.path, replaced)
            except StorageDenied as denied:
                _log.error(
                    "storage denied destroying an old version of a Vault secret. That version may contain a private "
                    "key or a credential; correct the Vault policy to allow destroying versions of this secret",
                    path=record.path,
                    error=denied,
                    alerted_as="undestroyed_keys",
                )
                await report_denial(record.path)

    def note_tombstone(self, name: str, version: int) -> None:
        """Remember an empty record, so that the leader can purge the record later."""
        if isinstance(self._layout, RecordPerKey):  # other layouts have few records
            self._tombstones[name] = version

    def take_tombstones(self) -> dict[str, int]:
        """Return the versions of the tombstones that were noted since the previous call, by record name."""
        tombstones = self._tombstones
        self._tombstones = {}
        return tombstones

    async def purge(self, record: Record) -> bool:
        """Remove a record with its history. Return False if Vault denies that."""
        try:
            await self._storage.purge(record.path)
        except StorageDenied:
            return False
        return True

    def _pack(self, name: str, entries: Entries, previous: RecordValue) -> dict[str, RecordValue]:
        path = self._build_path(name)
        if not entries:
            return {path: self._declaration.tombstone}
        if isinstance(self._layout, GrowingShards) and self._layout.must_split(entries):
            values: dict[str, RecordValue] = {path: _SPLIT_MARKER}
            for child, keys in distribute_to_children(name, entries).items():
                values |= self._pack(child, {key: entries[key] for key in keys}, previous)
            return values
        value = {"owner": RECORD_OWNER, **self._layout.pack(entries, previous)}
        if len(msgspec.json.encode(value)) > _MAX_RECORD_BYTES:
            raise RecordTooLarge(
                f"the storage record '{path}' would exceed {_MAX_RECORD_BYTES // KIB} KiB: remove entries"
            )
        return {path: value}

    def _is_split(self, record: Record) -> bool:
        return isinstance(self._layout, GrowingShards) and "split" in record.value

    def _build_path(self, name: str) -> str:
        if not self._declaration.kind.is_folder:
            return self._base_path
        validate_storage_path(name)
        return f"{self._base_path}/{name}"

    async def _list_fact_shards_below(self, path: str) -> list[str]:
        """Return the names of a shard's descendants. Only facts are valid even if an interrupted split left them."""
        if not (self._declaration.holds_facts and isinstance(self._layout, GrowingShards)):
            return []
        paths = await self._storage.list(self._base_path)
        return [
            other.removeprefix(f"{self._base_path}/") for other in paths if other.startswith(path) and other != path
        ]

    async def _read_record(self, name: str) -> Record:
        path = self._build_path(name)
        stored = await self._storage.get(path)
        if stored.value is None and await self._list_fact_shards_below(path):  # the split marker was deleted
            return Record(name, path, stored.version, _SPLIT_MARKER, {})
        value = stored.value or {}
        if value == self._declaration.tombstone:
            value = {}
        try:
            return Record(name, path, stored.version, value, self._layout.unpack(name, value) if value else {})
        except ValueError:
            return Record(name, path, stored.version, value, {}, is_readable=False)
