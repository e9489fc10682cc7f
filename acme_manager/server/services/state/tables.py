"""Replicated data structures: in-memory tables, records in the shared map, and per-node attributes."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import AsyncIterator, Callable, Collection, Iterator, KeysView, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from operator import attrgetter
from sys import intern
from typing import Generic, TypeVar

import msgspec
import structlog
import trio

from acme_manager.common.errors import OutcomeUnknown, Unavailable
from acme_manager.common.ports.cluster import ClusterPort, SharedMap
from acme_manager.common.util.concurrency import (
    CooperativeIterator,
    PeriodicYielder,
    sort_cooperatively,
    temporarily_append,
)
from acme_manager.domain.access.filter import CertificateAccessFilter, normalize_primary_name
from acme_manager.domain.certificates.certificate import Certificate

T = TypeVar("T")
_log = structlog.get_logger(__name__)

_AFTER_SLASH = chr(ord("/") + 1)
DECODE_ERRORS = (ValueError, TypeError, LookupError, AttributeError, OverflowError, OSError)


class _SortedRecords(Generic[T]):
    """Sorted keys and their records in parallel lists, so that copying a range needs no lookups."""

    def __init__(self) -> None:
        self.keys: list[str] = []
        self.records: list[T] = []

    def append(self, key: str, record: T) -> None:
        """Append a record whose key sorts after all others."""
        self.keys.append(key)
        self.records.append(record)

    def set_or_remove(self, key: str, record: T | None) -> None:
        """Add or replace a record; None removes it, if it exists."""
        start = bisect_left(self.keys, key)
        exists = self.keys[start : start + 1] == [key]
        position = slice(start, start + 1 if exists else start)
        self.keys[position] = [] if record is None else [key]
        self.records[position] = [] if record is None else [record]


class ObservableTable(Generic[T]):
    """Records by key, iterated in the order of their keys."""

    def __init__(self) -> None:
        self._records: dict[str, T] = {}
        self._sorted: _SortedRecords[T] | None = None  # once their order is needed
        self._listeners: list[Callable[[str], None]] = []
        self.change_count = 0

    def add_listener(self, listener: Callable[[str], None]) -> None:
        """Call `listener` like `watch_changes`, for as long as the table exists."""
        self._listeners.append(listener)

    @contextmanager
    def watch_changes(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of every change while the block runs. It must neither block nor raise."""
        with temporarily_append(listener, self._listeners):
            yield

    @contextmanager
    def replay_and_watch_changes(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with every existing key, and then like `watch_changes`."""
        for key in tuple(self._records):
            listener(key)
        with self.watch_changes(listener):
            yield

    def get(self, key: str) -> T | None:
        """Return the record under a key, if there is one."""
        return self._records.get(key)

    def put(self, key: str, record: T) -> None:
        """Add or replace a record."""
        self._records[key] = record
        if self._sorted is not None:
            self._sorted.set_or_remove(key, record)
        self._notify_listeners(key)

    def remove(self, key: str) -> None:
        """Remove a record, if it exists."""
        if self._records.pop(key, None) is not None:
            if self._sorted is not None:
                self._sorted.set_or_remove(key, None)
            self._notify_listeners(key)

    def items(self) -> Iterator[tuple[str, T]]:
        """Return every key with its record. Take a copy before you wait for anything, or change the table."""
        return zip(self._get_sorted().keys, self._get_sorted().records, strict=True)

    def records(self) -> list[T]:
        """Return every record, in the order of their keys."""
        return self._get_sorted().records[:]

    def iter_records_cooperatively(self) -> AsyncIterator[T]:
        """Iterate over the records in key order, letting other tasks run in between."""
        records = map(self._records.get, tuple(self._get_sorted().keys))
        return CooperativeIterator(record for record in records if record is not None)

    def records_of_owner(self, owner: str) -> list[T]:
        """Return the records whose keys begin with an owner and a slash."""
        return self.page_of_owner(owner, slice(None))[0]

    def records_of_owner_by_key(self, owner: str) -> dict[str, T]:
        """Return an owner's records by key."""
        ordered = self._get_sorted()
        indexes = self._index_range_of_owner(owner)
        return dict(
            zip(ordered.keys[indexes.start : indexes.stop], ordered.records[indexes.start : indexes.stop], strict=True)
        )

    def page_of_owner(self, owner: str, window: slice) -> tuple[list[T], int]:
        """Return a slice of an owner's records, in time proportional to its size, and the owner's total count."""
        indexes = self._index_range_of_owner(owner)
        page_indexes = indexes[window]
        return self._get_sorted().records[page_indexes.start : page_indexes.stop], len(indexes)

    def _index_range_of_owner(self, owner: str) -> range:
        keys = self._get_sorted().keys
        return range(bisect_left(keys, f"{owner}/"), bisect_left(keys, owner + _AFTER_SLASH))

    def keys(self) -> KeysView[str]:
        """Return every key, in no particular order."""
        return self._records.keys()

    def owners(self) -> frozenset[str]:
        """Return the owners: the distinct key prefixes before the first slash."""
        keys = self._get_sorted().keys
        owners = set[str]()
        index = 0
        while index < len(keys):
            owner = keys[index].partition("/")[0]
            owners.add(owner)
            index = bisect_left(keys, owner + _AFTER_SLASH, index)
        return frozenset(owners)

    def __len__(self) -> int:
        return len(self._records)

    async def sort_cooperatively(self) -> None:
        """Sort the records in small steps. Otherwise the first caller that needs the order would block other tasks."""
        if self._sorted is not None:
            return
        ordered = _SortedRecords[T]()
        keys = list(self._records)
        changed = set[str]()
        checkpoints = PeriodicYielder()
        with self.watch_changes(changed.add):
            await sort_cooperatively(keys)
            async for key in CooperativeIterator(keys):
                if (record := self._records.get(key)) is not None:
                    ordered.append(key, record)
            while changed:
                key = changed.pop()
                ordered.set_or_remove(key, self._records.get(key))
                await checkpoints.yield_if_due()
            self._sorted = ordered

    def _get_sorted(self) -> _SortedRecords[T]:
        if self._sorted is None:
            self._sorted = _SortedRecords()
            for key in sorted(self._records):
                self._sorted.append(key, self._records[key])
        return self._sorted

    def _notify_listeners(self, key: str) -> None:
        self.change_count += 1
        for listener in self._listeners:
            listener(key)


_MAX_MATCHES_PER_STEP = 2000  # certificates to compare with a token's patterns in one step
_MAX_CACHED_BROAD_ACCESSES = 32  # cached results, for tokens that match more certificates than that
_MAX_CHAR = chr(0x10FFFF)  # sorted after everything that a name can have
_GET_KEY = attrgetter("key")


class CertificateAccessIndex:
    """Finds the certificates that a token can access.

    Indexes each owner's names on first use, and caches the results for tokens with broad patterns.
    """

    def __init__(self, certificates: ObservableTable[Certificate]) -> None:
        self._certificates = certificates
        self._indexes_by_owner: dict[str, _NameSuffixIndex] = {}
        self._broad_matches: dict[CertificateAccessFilter, list[Certificate]] = {}  # in the order of their keys
        self._preparing = trio.Lock()  # concurrent callers wait instead of repeating the work
        certificates.add_listener(self._on_certificate_changed)

    async def prepare_lookup(self, access: CertificateAccessFilter) -> None:
        """Build the index for `find_accessible` in small steps. Otherwise that method builds it without yielding."""
        if self._is_lookup_cheap(access):
            return
        owner = access.owner or ""
        async with self._preparing:
            if "" not in access.domain_suffixes and owner not in self._indexes_by_owner:
                await self._build_owner_index(owner)
            if not self._is_lookup_cheap(access):
                await self._cache_broad_matches(access)

    def find_accessible(self, access: CertificateAccessFilter) -> list[Certificate]:
        """Return the certificates that a token has access to, in the order of their keys."""
        owner = access.owner or ""
        endings = access.domain_suffixes
        if not access.is_restricted:
            return self._certificates.records_of_owner(owner)
        if access.keys:
            return list(filter(access.covers, filter(None, map(self._certificates.get, sorted(access.lookup_keys)))))
        if access in self._broad_matches:
            return self._broad_matches[access][:]
        if "" in endings:
            return [
                certificate for certificate in self._certificates.records_of_owner(owner) if access.covers(certificate)
            ]
        if owner not in self._indexes_by_owner:
            names = {
                certificate.key: normalize_primary_name(certificate)[::-1]
                for certificate in self._certificates.records_of_owner(owner)
            }
            self._indexes_by_owner[owner] = _NameSuffixIndex(names, sorted(_make_suffix_index_entries(names)))
        keys = {key for ending in endings for key in self._indexes_by_owner[owner].keys_with_suffix(ending)}
        candidates = map(self._certificates.get, sorted(keys | access.lookup_keys))
        return [certificate for certificate in candidates if certificate is not None and access.covers(certificate)]

    def _is_lookup_cheap(self, access: CertificateAccessFilter) -> bool:
        """Return whether `find_accessible` has little work to do."""
        if not access.is_restricted or access.keys or access in self._broad_matches:
            return True
        owner = access.owner or ""
        endings = access.domain_suffixes
        if "" in endings:
            return self._certificates.page_of_owner(owner, slice(0))[1] <= _MAX_MATCHES_PER_STEP
        return (
            owner in self._indexes_by_owner
            and self._indexes_by_owner[owner].count_with_suffixes(endings) <= _MAX_MATCHES_PER_STEP
        )

    async def _build_owner_index(self, owner: str) -> None:
        changed = set[str]()
        with self._certificates.watch_changes(changed.add):
            names = {
                certificate.key: normalize_primary_name(certificate)[::-1]
                async for certificate in CooperativeIterator(self._certificates.records_of_owner(owner))
            }
            lines = _make_suffix_index_entries(names)
            await sort_cooperatively(lines)
        self._indexes_by_owner[owner] = _NameSuffixIndex(names, lines)
        for key in changed:
            self._on_certificate_changed(key)

    async def _cache_broad_matches(self, access: CertificateAccessFilter) -> None:
        changed = set[str]()
        endings = tuple(access.domain_suffixes)
        changed.update(access.lookup_keys)  # bound certificates can have any name
        candidates = CooperativeIterator(self._certificates.records_of_owner(access.owner or ""))
        with self._certificates.watch_changes(changed.add):
            matches = [
                certificate
                async for certificate in candidates
                if normalize_primary_name(certificate).endswith(endings) and access.covers(certificate)
            ]
        if len(self._broad_matches) >= _MAX_CACHED_BROAD_ACCESSES:
            del self._broad_matches[next(iter(self._broad_matches))]
        self._broad_matches[access] = matches
        for key in changed:
            self._on_certificate_changed(key)

    def _on_certificate_changed(self, key: str) -> None:
        """Update the indexes after a certificate was added, replaced or removed."""
        owner = key.partition("/")[0]
        certificate = self._certificates.get(key)
        if (names := self._indexes_by_owner.get(owner)) is not None:
            names.put(key, None if certificate is None else normalize_primary_name(certificate))
        for access, matches in self._broad_matches.items():
            if access.owner == owner:
                index = bisect_left(matches, key, key=_GET_KEY)
                exists = index < len(matches) and matches[index].key == key
                end = index + 1 if exists else index
                matches[index:end] = [certificate] if certificate is not None and access.covers(certificate) else []


def _make_suffix_index_entries(names: dict[str, str]) -> list[str]:
    return [f"{name}\0{key}" for key, name in names.items()]


class _NameSuffixIndex:
    """Indexes certificate names by suffix: the names are reversed and sorted, so equal suffixes are adjacent."""

    def __init__(self, names: dict[str, str], lines: list[str]) -> None:
        self._names = names
        self._sorted = lines

    def put(self, key: str, name: str | None) -> None:
        """Set the name of a key; None removes it."""
        before = self._names.get(key)
        after = None if name is None else name[::-1]
        if before == after:
            return
        if before is not None:
            del self._names[key], self._sorted[bisect_left(self._sorted, f"{before}\0{key}")]
        if after is not None:
            self._names[key] = after
            insort(self._sorted, f"{after}\0{key}")

    def keys_with_suffix(self, suffix: str) -> Iterator[str]:
        """Yield the keys of the names that end with a text."""
        return (self._sorted[index].partition("\0")[2] for index in self._index_range_of_suffix(suffix))

    def count_with_suffixes(self, suffixes: Collection[str]) -> int:
        """Return how many names end with one of these texts, or more if some of them overlap."""
        return sum(len(self._index_range_of_suffix(ending)) for ending in suffixes)

    def _index_range_of_suffix(self, suffix: str) -> range:
        start = suffix[::-1]
        return range(bisect_left(self._sorted, start), bisect_left(self._sorted, start + _MAX_CHAR))


class LazyCertificateIndex:
    """Indexes certificates by nearly unique values, such as serial numbers or hashes.

    The index is built on first use, and follows the table from then on.
    """

    def __init__(
        self, certificates: ObservableTable[Certificate], get_values: Callable[[Certificate], Sequence[str | int]]
    ) -> None:
        self._certificates = certificates
        self._get_values = get_values
        self._keys: dict[str | int, tuple[str, ...]] = {}  # certificate keys by value
        self._values: dict[str, Sequence[str | int]] = {}  # values by certificate key
        self._subscribed = self._complete = False

    async def get_latest(self, value: str | int) -> Certificate | None:
        """Return the certificate with this value; the latest if there are several."""
        return next(reversed(await self.get_all(value)), None)

    async def get_all(self, value: str | int) -> Sequence[Certificate]:
        """Return the certificates with this value."""
        await self.ensure_built()
        return self.find_prepared(value)

    async def count(self, value: str | int) -> int:
        """Return the number of certificates with this value."""
        await self.ensure_built()
        return len(self._keys.get(value, ()))

    def find_prepared(self, value: str | int) -> Sequence[Certificate]:
        """Return the certificates with this value without waiting. Call `ensure_built` first."""
        return [
            certificate for key in self._keys.get(value, ()) if (certificate := self._certificates.get(key)) is not None
        ]

    async def ensure_built(self) -> None:
        """Build the index, unless it exists."""
        if not self._complete:
            if not self._subscribed:
                self._certificates.add_listener(self._on_certificate_changed)
                self._subscribed = True
            async for certificate in self._certificates.iter_records_cooperatively():
                self._on_certificate_changed(certificate.key)
            self._complete = True

    def _on_certificate_changed(self, key: str) -> None:
        for old in dict.fromkeys(self._values.pop(key, ())):
            self._keys[old] = tuple(other_key for other_key in self._keys[old] if other_key != key)
            if not self._keys[old]:
                del self._keys[old]
        certificate = self._certificates.get(key)
        if certificate is not None and (texts := self._get_values(certificate)):
            self._values[key] = texts
            self._keys |= {text: (*self._keys.get(text, ()), key) for text in texts}


class SharedMapRecords(Generic[T]):
    """Typed access to the shared map entries below a prefix, decoded on demand. Only the leader writes.

    `decode` is the record type, or a function of key and value. An entry that can't be decoded comes from a node of
    another version, and is logged once.
    """

    def __init__(
        self,
        shared_map: SharedMap,
        prefix: str,
        decode: type[T] | Callable[[str, bytes], T | None],
        encode: Callable[[T], bytes] = msgspec.json.encode,
    ) -> None:
        self._shared = shared_map
        self._prefix = prefix
        self._encode = encode
        self._decode = (
            (lambda _, value: msgspec.json.decode(value, type=decode)) if isinstance(decode, type) else decode
        )
        self.unreadable: set[str] = set()

    def get_raw(self, key: str) -> bytes | None:
        """Return a record's encoded value from the map."""
        return self._shared.get(self._prefix + key)

    def get(self, key: str) -> T | None:
        """Return a record, if there is one."""
        value = self.get_raw(key)
        return None if value is None else self._try_decode(key, value)

    def items(self, key_prefix: str = "") -> Iterator[tuple[str, T]]:
        """Yield the records whose keys have the prefix, in no particular order. The map may change meanwhile."""
        for map_key, value in self._shared.items(self._prefix + key_prefix):
            key = map_key.removeprefix(self._prefix)
            if (record := self._try_decode(key, value)) is not None:
                yield key, record

    def put(self, key: str, record: T) -> None:
        """Add or replace a record. Raises NotLeader, NoQuorum."""
        self._shared.put(self._prefix + key, self._encode(record))

    def remove(self, key: str) -> None:
        """Remove a record. Raises NotLeader, NoQuorum."""
        self._shared.remove(self._prefix + key)

    async def tidy(self, is_expired: Callable[[str, T], bool]) -> None:
        """Remove expired and undecodable records, in small steps. Raises NotLeader, NoQuorum."""
        async for map_key, value in CooperativeIterator(self._shared.items(self._prefix)):
            key = map_key.removeprefix(self._prefix)
            record = self._try_decode(key, value)
            if record is None or is_expired(key, record):
                self.remove(key)

    def watch_changes(self, listener: Callable[[str, T | None], None]) -> AbstractContextManager[None]:
        """Call `listener` with every existing or new record, and with None for a removal, while the block runs.

        Undecodable records are ignored.
        """

        def on_map_change(map_key: str, value: bytes | None) -> None:
            key = intern(map_key.removeprefix(self._prefix))  # several tables keep the same text
            record = None if value is None else self._try_decode(key, value)
            if value is None:
                self.unreadable.discard(key)
            if key not in self.unreadable:
                listener(key, record)

        return self._shared.watch(self._prefix, on_map_change)

    def _try_decode(self, key: str, value: bytes) -> T | None:
        try:
            record = self._decode(key, value)
        except DECODE_ERRORS as error:
            if key not in self.unreadable:
                _log.warning(
                    "ignoring a cluster state entry that can't be decoded. Check that all nodes run the same "
                    "release; if they do, please report this as a bug",
                    key=self._prefix + key,
                    error=str(error),
                )
                self.unreadable.add(key)
            return None
        self.unreadable.discard(key)
        return record


class ReplicatedTable(ObservableTable[T]):
    """A table that mirrors shared map entries. Enter `subscribed` before use.

    The table may also contain local records that other nodes don't have.
    """

    def __init__(self, entries: SharedMapRecords[T]) -> None:
        super().__init__()
        self.entries = entries

    def subscribed(self) -> AbstractContextManager[None]:
        """Keep the table up to date while the block runs."""
        return self.entries.watch_changes(
            lambda key, record: self.remove(key) if record is None else self.put(key, record)
        )

    def publish(self, key: str, record: T) -> None:
        """As the leader, publish a stored record to every node. Raises OutcomeUnknown."""
        with unavailable_as_outcome_unknown():
            self.entries.put(key, record)

    def unpublish(self, key: str) -> None:
        """As the leader, remove a deleted record from every node. Raises OutcomeUnknown."""
        with unavailable_as_outcome_unknown():
            self.entries.remove(key)

    def is_shared(self, key: str) -> bool:
        """Return whether the other nodes know of a record."""
        return self.entries.get_raw(key) is not None

    async def drop_unshared(self) -> None:
        """Remove the records that only this node has, in small steps."""
        async for key in CooperativeIterator(tuple(self.keys())):
            if not self.is_shared(key):
                self.remove(key)


@contextmanager
def unavailable_as_outcome_unknown() -> Iterator[None]:
    """Convert Unavailable to OutcomeUnknown: publishing failed after storage had already been written."""
    try:
        yield
    except Unavailable as error:
        raise OutcomeUnknown(
            "this node stopped being the leader during the request, so check whether the change was applied before "
            f"you retry: {error}",
            error.retry_after,
        ) from error


class NodeAttribute:
    """A value that every node publishes about itself, at `member/<node>/<name>` in the shared map."""

    def __init__(self, ring: ClusterPort, name: str) -> None:
        self._ring = ring
        self._name = name

    def publish(self, value: bytes) -> None:
        """Publish this node's value. An unchanged value costs nothing."""
        self._ring.publish_node_attribute(self._name, value)

    def value_of_node(self, node: str) -> bytes | None:
        """Return the value that a node has published, or None."""
        return self._ring.get(f"member/{node}/{self._name}")

    def values_by_node(self, *, alive_only: bool = True) -> Mapping[str, bytes]:
        """Return the published values by node name, by default only those of live nodes."""
        nodes = (
            member["name"]
            for member in self._ring.describe_members()
            if not alive_only or member.get("state") == "ACTIVE"
        )
        return {node: value for node in nodes if (value := self.value_of_node(node)) is not None}

    def values_of_other_nodes(self, *, alive_only: bool = True) -> Mapping[str, bytes]:
        """Return the published values of all other nodes, by node name."""
        return {
            node: value for node, value in self.values_by_node(alive_only=alive_only).items() if node != self._ring.name
        }

    def watch_changes(self, listener: Callable[[str, bytes | None], None]) -> AbstractContextManager[None]:
        """Call `listener` with each node's name and value while the block runs; with None once the node has left."""

        def on_map_change(map_key: str, value: bytes | None) -> None:
            node, _, name = map_key.removeprefix("member/").rpartition("/")
            if name == self._name:
                listener(node, value)

        return self._ring.watch("member/", on_map_change)
