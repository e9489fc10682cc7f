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

from acme_manager.domain.access import Access, compared_name
from acme_manager.domain.certificate import Certificate
from acme_manager.errors import OutcomeUnknown, Unavailable
from acme_manager.ports.cluster import RingPort, SharedMap
from acme_manager.util.concurrency import Checkpoints, Gently, included, sort_gently

T = TypeVar("T")
_log = structlog.get_logger(__name__)

_AFTER_SLASH = chr(ord("/") + 1)
_UNREADABLE = (ValueError, TypeError, LookupError, AttributeError, OverflowError, OSError)


class _Sorted(Generic[T]):
    """Sorted keys and their records in parallel lists, so that copying a range needs no lookups."""

    def __init__(self) -> None:
        self.keys: list[str] = []
        self.records: list[T] = []

    def add(self, key: str, record: T) -> None:
        """Append a record whose key sorts after all others."""
        self.keys.append(key)
        self.records.append(record)

    def place(self, key: str, record: T | None) -> None:
        """Add or replace a record; None removes it, if it exists."""
        start = bisect_left(self.keys, key)
        exists = self.keys[start : start + 1] == [key]
        position = slice(start, start + 1 if exists else start)
        self.keys[position] = [] if record is None else [key]
        self.records[position] = [] if record is None else [record]


class Table(Generic[T]):
    """Records by key, iterated in the order of their keys."""

    def __init__(self) -> None:
        self._records: dict[str, T] = {}
        self._sorted: _Sorted[T] | None = None  # once their order is needed
        self._listeners: list[Callable[[str], None]] = []
        self.changes = 0

    def tell_always(self, listener: Callable[[str], None]) -> None:
        """Call `listener` like `watch_changes`, for as long as the table exists."""
        self._listeners.append(listener)

    @contextmanager
    def watched_by(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of every change while the block runs. It must neither block nor raise."""
        with included(listener, self._listeners):
            yield

    @contextmanager
    def followed_by(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with every existing key, and then like `watch_changes`."""
        for key in tuple(self._records):
            listener(key)
        with self.watched_by(listener):
            yield

    def get(self, key: str) -> T | None:
        """Return the record under a key, if there is one."""
        return self._records.get(key)

    def put(self, key: str, record: T) -> None:
        """Add or replace a record."""
        self._records[key] = record
        if self._sorted is not None:
            self._sorted.place(key, record)
        self._tell(key)

    def remove(self, key: str) -> None:
        """Remove a record, if it exists."""
        if self._records.pop(key, None) is not None:
            if self._sorted is not None:
                self._sorted.place(key, None)
            self._tell(key)

    def items(self) -> Iterator[tuple[str, T]]:
        """Return every key with its record. Take a copy before you wait for anything, or change the table."""
        return zip(self._in_order().keys, self._in_order().records, strict=True)

    def records(self) -> list[T]:
        """Return every record, in the order of their keys."""
        return self._in_order().records[:]

    def each(self) -> AsyncIterator[T]:
        """Iterate over the records in key order, letting other tasks run in between."""
        records = map(self._records.get, tuple(self._in_order().keys))
        return Gently(record for record in records if record is not None)

    def of(self, owner: str) -> list[T]:
        """Return the records whose keys begin with an owner and a slash."""
        return self.page(owner, slice(None))[0]

    def by_key(self, owner: str) -> dict[str, T]:
        """Return an owner's records by key."""
        ordered = self._in_order()
        indexes = self._places(owner)
        return dict(
            zip(ordered.keys[indexes.start : indexes.stop], ordered.records[indexes.start : indexes.stop], strict=True)
        )

    def page(self, owner: str, part: slice) -> tuple[list[T], int]:
        """Return a slice of an owner's records, in time proportional to its size, and the owner's total count."""
        indexes = self._places(owner)
        page_indexes = indexes[part]
        return self._in_order().records[page_indexes.start : page_indexes.stop], len(indexes)

    def _places(self, owner: str) -> range:
        keys = self._in_order().keys
        return range(bisect_left(keys, f"{owner}/"), bisect_left(keys, owner + _AFTER_SLASH))

    def keys(self) -> KeysView[str]:
        """Return every key, in no particular order."""
        return self._records.keys()

    def owners(self) -> frozenset[str]:
        """Return the owners: the distinct key prefixes before the first slash."""
        keys = self._in_order().keys
        owners = set[str]()
        index = 0
        while index < len(keys):
            owner = keys[index].partition("/")[0]
            owners.add(owner)
            index = bisect_left(keys, owner + _AFTER_SLASH, index)
        return frozenset(owners)

    def __len__(self) -> int:
        return len(self._records)

    async def sort(self) -> None:
        """Sort the records in small steps. Otherwise the first caller that needs the order would block other tasks."""
        ordered = _Sorted[T]()
        keys = list(self._records)
        changed = set[str]()
        checkpoints = Checkpoints()
        with self.watched_by(changed.add):
            await sort_gently(keys)
            async for key in Gently(keys):
                if (record := self._records.get(key)) is not None:
                    ordered.add(key, record)
            while changed:
                key = changed.pop()
                ordered.place(key, self._records.get(key))
                await checkpoints.take()
            self._sorted = ordered

    def _in_order(self) -> _Sorted[T]:
        if self._sorted is None:
            self._sorted = _Sorted()
            for key in sorted(self._records):
                self._sorted.add(key, self._records[key])
        return self._sorted

    def _tell(self, key: str) -> None:
        self.changes += 1
        for listener in self._listeners:
            listener(key)


_MANY = 2000  # certificates to compare with a token's patterns in one step
_MOST = 32  # cached results, for tokens that match more certificates than that
_LAST = chr(0x10FFFF)  # sorted after everything that a name can have
_KEY = attrgetter("key")


class NamedCertificates:
    """Finds the certificates that a token can access.

    Indexes each owner's names on first use, and caches the results for tokens with broad patterns.
    """

    def __init__(self, certificates: Table[Certificate]) -> None:
        self._certificates = certificates
        self._owners: dict[str, _Names] = {}
        self._broad: dict[Access, list[Certificate]] = {}  # in the order of their keys
        self._preparing = trio.Lock()  # concurrent callers wait instead of repeating the work
        certificates.tell_always(self._changed)

    async def prepare(self, access: Access) -> None:
        """Build the index for `find_accessible` in small steps. Otherwise that method builds it without yielding."""
        if self._is_ready(access):
            return
        owner = access.owner or ""
        async with self._preparing:
            if "" not in access.endings and owner not in self._owners:
                await self._index(owner)
            if not self._is_ready(access):
                await self._look_through(access)

    def find(self, access: Access) -> list[Certificate]:
        """Return the certificates that a token has access to, in the order of their keys."""
        owner = access.owner or ""
        endings = access.endings
        if not access.limited:
            return self._certificates.of(owner)
        if access.keys:
            return [
                certificate for key in sorted(access.keys) if (certificate := self._certificates.get(key)) is not None
            ]
        if access in self._broad:
            return self._broad[access][:]
        if "" in endings:
            return [certificate for certificate in self._certificates.of(owner) if access.covers(certificate)]
        if owner not in self._owners:
            names = {certificate.key: compared_name(certificate)[::-1] for certificate in self._certificates.of(owner)}
            self._owners[owner] = _Names(names, sorted(_lines(names)))
        keys = {key for ending in endings for key in self._owners[owner].ending_with(ending)}
        candidates = map(self._certificates.get, sorted(keys))
        return [certificate for certificate in candidates if certificate is not None and access.covers(certificate)]

    def _is_ready(self, access: Access) -> bool:
        """Return whether `find_accessible` has little work to do."""
        if not access.limited or access.keys or access in self._broad:
            return True
        owner = access.owner or ""
        endings = access.endings
        if "" in endings:
            return self._certificates.page(owner, slice(0))[1] <= _MANY
        return owner in self._owners and self._owners[owner].count(endings) <= _MANY

    async def _index(self, owner: str) -> None:
        changed = set[str]()
        with self._certificates.watched_by(changed.add):
            names = {
                certificate.key: compared_name(certificate)[::-1]
                async for certificate in Gently(self._certificates.of(owner))
            }
            lines = _lines(names)
            await sort_gently(lines)
        self._owners[owner] = _Names(names, lines)
        for key in changed:
            self._changed(key)

    async def _look_through(self, access: Access) -> None:
        changed = set[str]()
        endings = tuple(access.endings)
        candidates = Gently(self._certificates.of(access.owner or ""))
        with self._certificates.watched_by(changed.add):
            matches = [
                certificate
                async for certificate in candidates
                if compared_name(certificate).endswith(endings) and access.covers(certificate)
            ]
        if len(self._broad) >= _MOST:
            del self._broad[next(iter(self._broad))]
        self._broad[access] = matches
        for key in changed:
            self._changed(key)

    def _changed(self, key: str) -> None:
        """Update the indexes after a certificate was added, replaced or removed."""
        owner = key.partition("/")[0]
        certificate = self._certificates.get(key)
        if (names := self._owners.get(owner)) is not None:
            names.put(key, None if certificate is None else compared_name(certificate))
        for access, matches in self._broad.items():
            if access.owner == owner:
                index = bisect_left(matches, key, key=_KEY)
                exists = index < len(matches) and matches[index].key == key
                end = index + 1 if exists else index
                matches[index:end] = [certificate] if certificate is not None and access.covers(certificate) else []


def _lines(names: dict[str, str]) -> list[str]:
    return [f"{name}\0{key}" for key, name in names.items()]


class _Names:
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

    def ending_with(self, ending: str) -> Iterator[str]:
        """Yield the keys of the names that end with a text."""
        return (self._sorted[index].partition("\0")[2] for index in self._places(ending))

    def count(self, endings: Collection[str]) -> int:
        """Return how many names end with one of these texts, or more if some of them overlap."""
        return sum(len(self._places(ending)) for ending in endings)

    def _places(self, ending: str) -> range:
        start = ending[::-1]
        return range(bisect_left(self._sorted, start), bisect_left(self._sorted, start + _LAST))


class Index:
    """Indexes certificates by nearly unique values, such as serial numbers or hashes.

    The index is built on first use, and follows the table from then on.
    """

    def __init__(
        self, certificates: Table[Certificate], texts_of: Callable[[Certificate], Sequence[str | int]]
    ) -> None:
        self._certificates = certificates
        self._texts_of = texts_of
        self._keys: dict[str | int, tuple[str, ...]] = {}  # certificate keys by value
        self._texts: dict[str, Sequence[str | int]] = {}  # values by certificate key
        self._follows = self._complete = False

    async def get(self, text: str | int) -> Certificate | None:
        """Return the certificate with this value; the latest if there are several."""
        return next(reversed(await self.all(text)), None)

    async def all(self, text: str | int) -> Sequence[Certificate]:
        """Return the certificates with this value."""
        await self.prepare()
        return self.find(text)

    def find(self, text: str | int) -> Sequence[Certificate]:
        """Return the certificates with this value without waiting. Call `ensure_built` first."""
        return [
            certificate for key in self._keys.get(text, ()) if (certificate := self._certificates.get(key)) is not None
        ]

    async def prepare(self) -> None:
        """Build the index, unless it exists."""
        if not self._complete:
            if not self._follows:
                self._certificates.tell_always(self._changed)
                self._follows = True
            async for certificate in self._certificates.each():
                self._changed(certificate.key)
            self._complete = True

    def _changed(self, key: str) -> None:
        for old in dict.fromkeys(self._texts.pop(key, ())):
            self._keys[old] = tuple(other_key for other_key in self._keys[old] if other_key != key)
            if not self._keys[old]:
                del self._keys[old]
        certificate = self._certificates.get(key)
        if certificate is not None and (texts := self._texts_of(certificate)):
            self._texts[key] = texts
            self._keys |= {text: (*self._keys.get(text, ()), key) for text in texts}


class Entries(Generic[T]):
    """Typed access to the shared map entries below a prefix, decoded on demand. Only the leader writes.

    `decode` is the record type, or a function of key and value. An entry that can't be decoded comes from a node of
    another version, and is logged once.
    """

    def __init__(
        self,
        shared: SharedMap,
        prefix: str,
        read: type[T] | Callable[[str, bytes], T | None],
        write: Callable[[T], bytes] = msgspec.json.encode,
    ) -> None:
        self._shared = shared
        self._prefix = prefix
        self._write = write
        self._read = (lambda _, value: msgspec.json.decode(value, type=read)) if isinstance(read, type) else read
        self.unreadable: set[str] = set()

    def text(self, key: str) -> bytes | None:
        """Return a record's encoded value from the map."""
        return self._shared.get(self._prefix + key)

    def get(self, key: str) -> T | None:
        """Return a record, if there is one."""
        value = self.text(key)
        return None if value is None else self._decoded(key, value)

    def items(self, start: str = "") -> Iterator[tuple[str, T]]:
        """Yield the records whose keys have the prefix, in no particular order. The map may change meanwhile."""
        for map_key, value in self._shared.items(self._prefix + start):
            key = map_key.removeprefix(self._prefix)
            if (record := self._decoded(key, value)) is not None:
                yield key, record

    def put(self, key: str, record: T) -> None:
        """Add or replace a record. Raises NotLeader, NoQuorum."""
        self._shared.put(self._prefix + key, self._write(record))

    def remove(self, key: str) -> None:
        """Remove a record. Raises NotLeader, NoQuorum."""
        self._shared.remove(self._prefix + key)

    async def tidy(self, is_over: Callable[[str, T], bool]) -> None:
        """Remove expired and undecodable records, in small steps. Raises NotLeader, NoQuorum."""
        async for map_key, value in Gently(self._shared.items(self._prefix)):
            key = map_key.removeprefix(self._prefix)
            record = self._decoded(key, value)
            if record is None or is_over(key, record):
                self.remove(key)

    def watched_by(self, changed: Callable[[str, T | None], None]) -> AbstractContextManager[None]:
        """Call `listener` with every existing or new record, and with None for a removal, while the block runs.

        Undecodable records are ignored.
        """

        def on_map_change(map_key: str, value: bytes | None) -> None:
            key = intern(map_key.removeprefix(self._prefix))  # several tables keep the same text
            record = None if value is None else self._decoded(key, value)
            if value is None:
                self.unreadable.discard(key)
            if key not in self.unreadable:
                changed(key, record)

        return self._shared.watch(self._prefix, on_map_change)

    def _decoded(self, key: str, value: bytes) -> T | None:
        try:
            record = self._read(key, value)
        except _UNREADABLE as error:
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


class SharedTable(Table[T]):
    """A table that mirrors shared map entries. Enter `subscribed` before use.

    The table may also contain local records that other nodes don't have.
    """

    def __init__(self, entries: Entries[T]) -> None:
        super().__init__()
        self.entries = entries

    def following(self) -> AbstractContextManager[None]:
        """Keep the table up to date while the block runs."""
        return self.entries.watched_by(
            lambda key, record: self.remove(key) if record is None else self.put(key, record)
        )

    def publish(self, key: str, record: T) -> None:
        """As the leader, publish a stored record to every node. Raises OutcomeUnknown."""
        with too_late():
            self.entries.put(key, record)

    def withdraw(self, key: str) -> None:
        """As the leader, remove a deleted record from every node. Raises OutcomeUnknown."""
        with too_late():
            self.entries.remove(key)

    def match(self, stored: Mapping[str, T]) -> None:
        """As a new leader, make every node's table equal to storage. Raises OutcomeUnknown."""
        for key in self.keys() - stored.keys():
            self.withdraw(key)
        for key, record in stored.items():
            if record != self.get(key):
                self.publish(key, record)

    def is_shared(self, key: str) -> bool:
        """Return whether the other nodes know of a record."""
        return self.entries.text(key) is not None

    async def drop_unshared(self) -> None:
        """Remove the records that only this node has, in small steps."""
        async for key in Gently(tuple(self.keys())):
            if not self.is_shared(key):
                self.remove(key)


@contextmanager
def too_late() -> Iterator[None]:
    """Convert Unavailable to OutcomeUnknown: publishing failed after storage had already been written."""
    try:
        yield
    except Unavailable as error:
        raise OutcomeUnknown(
            "this node stopped being the leader during the request, so check whether the change was applied before "
            f"you retry: {error}",
            error.retry_after,
        ) from error


class Fact:
    """A value that every node publishes about itself, at `member/<node>/<name>` in the shared map."""

    def __init__(self, ring: RingPort, name: str) -> None:
        self._ring = ring
        self._name = name

    def tell(self, value: bytes) -> None:
        """Publish this node's value. An unchanged value costs nothing."""
        self._ring.put_fact(self._name, value)

    def of(self, node: str) -> bytes | None:
        """Return the value that a node has published, or None."""
        return self._ring.get(f"member/{node}/{self._name}")

    def all(self, *, alive: bool = True) -> Mapping[str, bytes]:
        """Return the published values by node name, by default only those of live nodes."""
        nodes = (member["name"] for member in self._ring.members() if not alive or member.get("state") == "ACTIVE")
        return {node: value for node in nodes if (value := self.of(node)) is not None}

    def others(self, *, alive: bool = True) -> Mapping[str, bytes]:
        """Return the published values of all other nodes, by node name."""
        return {node: value for node, value in self.all(alive=alive).items() if node != self._ring.name}

    def watched_by(self, heard: Callable[[str, bytes | None], None]) -> AbstractContextManager[None]:
        """Call `listener` with each node's name and value while the block runs; with None once the node has left."""

        def on_map_change(map_key: str, value: bytes | None) -> None:
            node, _, name = map_key.removeprefix("member/").rpartition("/")
            if name == self._name:
                heard(node, value)

        return self._ring.watch("member/", on_map_change)
