"""What all nodes know: tables in memory, records in the shared map, and what every node tells of itself."""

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
    """Keys in their order, and the record of each in the same place: a copy of a part takes no look-ups."""

    def __init__(self) -> None:
        self.keys: list[str] = []
        self.records: list[T] = []

    def add(self, key: str, record: T) -> None:
        """Add the last one."""
        self.keys.append(key)
        self.records.append(record)

    def place(self, key: str, record: T | None) -> None:
        """Add or replace a record; None removes it, if it exists."""
        at = bisect_left(self.keys, key)
        there = slice(at, at + (self.keys[at : at + 1] == [key]))
        self.keys[there] = [] if record is None else [key]
        self.records[there] = [] if record is None else [record]


class Table(Generic[T]):
    """Records by key, iterated in the order of their keys."""

    def __init__(self) -> None:
        self._records: dict[str, T] = {}
        self._sorted: _Sorted[T] | None = None  # once their order is needed
        self._listeners: list[Callable[[str], None]] = []
        self.changes = 0  # so far

    def tell_always(self, listener: Callable[[str], None]) -> None:
        """Call `listener` as `watched_by` does, for as long as the table exists."""
        self._listeners.append(listener)

    @contextmanager
    def watched_by(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of every change while the block runs. It must neither block nor raise."""
        with included(listener, self._listeners):
            yield

    @contextmanager
    def followed_by(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with every key that is there, and then as `watched_by` does."""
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
        """Return the records that `items` has, for an `async for` in which other tasks run."""
        there = map(self._records.get, tuple(self._in_order().keys))
        return Gently(record for record in there if record is not None)

    def of(self, owner: str) -> list[T]:
        """Return the records whose keys begin with an owner and a slash."""
        return self.page(owner, slice(None))[0]

    def by_key(self, owner: str) -> dict[str, T]:
        """Return the same records with their keys."""
        known, there = self._in_order(), self._places(owner)
        return dict(zip(known.keys[there.start : there.stop], known.records[there.start : there.stop], strict=True))

    def page(self, owner: str, part: slice) -> tuple[list[T], int]:
        """Return a part of an owner's records, in as many steps as that has, and how many there are in all."""
        places = self._places(owner)
        there = places[part]
        return self._in_order().records[there.start : there.stop], len(places)

    def _places(self, owner: str) -> range:
        keys = self._in_order().keys
        return range(bisect_left(keys, f"{owner}/"), bisect_left(keys, owner + _AFTER_SLASH))

    def keys(self) -> KeysView[str]:
        """Return every key, in no particular order."""
        return self._records.keys()

    def owners(self) -> frozenset[str]:
        """Return what precedes the first slash in the keys."""
        keys, found, place = self._in_order().keys, set[str](), 0
        while place < len(keys):
            owner = keys[place].partition("/")[0]
            found.add(owner)
            place = bisect_left(keys, owner + _AFTER_SLASH, place)
        return frozenset(found)

    def __len__(self) -> int:
        return len(self._records)

    async def sort(self) -> None:
        """Sort the records in small steps. The first to need their order would otherwise hold up other tasks."""
        known, keys, changed, turns = _Sorted[T](), list(self._records), set[str](), Checkpoints()
        with self.watched_by(changed.add):
            await sort_gently(keys)
            async for key in Gently(keys):
                if (record := self._records.get(key)) is not None:
                    known.add(key, record)
            while changed:
                key = changed.pop()
                known.place(key, self._records.get(key))
                await turns.take()
            self._sorted = known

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
_MOST = 32  # tokens with more than that whose certificates are remembered
_LAST = chr(0x10FFFF)  # sorted after everything that a name can have
_KEY = attrgetter("key")


class NamedCertificates:
    """An index of the owners for whom it was ever needed, and what tokens with broad patterns see."""

    def __init__(self, certificates: Table[Certificate]) -> None:
        self._certificates = certificates
        self._owners: dict[str, _Names] = {}
        self._broad: dict[Access, list[Certificate]] = {}  # in the order of their keys
        self._preparing = trio.Lock()  # many who need the same at once wait for one of them
        certificates.tell_always(self._changed)

    async def prepare(self, access: Access) -> None:
        """Do what `find` needs in small steps: otherwise it does so at once."""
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
        owner, endings = access.owner or "", access.endings
        if not access.limited:
            return self._certificates.of(owner)
        if access.keys:
            return [one for key in sorted(access.keys) if (one := self._certificates.get(key)) is not None]
        if access in self._broad:
            return self._broad[access][:]
        if "" in endings:
            return [one for one in self._certificates.of(owner) if access.covers(one)]
        if owner not in self._owners:
            names = {one.key: compared_name(one)[::-1] for one in self._certificates.of(owner)}
            self._owners[owner] = _Names(names, sorted(_lines(names)))
        keys = {key for ending in endings for key in self._owners[owner].ending_with(ending)}
        found = map(self._certificates.get, sorted(keys))
        return [one for one in found if one is not None and access.covers(one)]

    def _is_ready(self, access: Access) -> bool:
        """Return whether `find` has little to do."""
        if not access.limited or access.keys or access in self._broad:
            return True
        owner, endings = access.owner or "", access.endings
        if "" in endings:
            return self._certificates.page(owner, slice(0))[1] <= _MANY
        return owner in self._owners and self._owners[owner].count(endings) <= _MANY

    async def _index(self, owner: str) -> None:
        changed = set[str]()
        with self._certificates.watched_by(changed.add):
            names = {one.key: compared_name(one)[::-1] async for one in Gently(self._certificates.of(owner))}
            lines = _lines(names)
            await sort_gently(lines)
        self._owners[owner] = _Names(names, lines)
        for key in changed:
            self._changed(key)

    async def _look_through(self, access: Access) -> None:
        changed, endings, there = set[str](), tuple(access.endings), Gently(self._certificates.of(access.owner or ""))
        with self._certificates.watched_by(changed.add):
            found = [one async for one in there if compared_name(one).endswith(endings) and access.covers(one)]
        if len(self._broad) >= _MOST:
            del self._broad[next(iter(self._broad))]
        self._broad[access] = found
        for key in changed:
            self._changed(key)

    def _changed(self, key: str) -> None:
        """Note that a certificate was added, replaced or removed."""
        owner, certificate = key.partition("/")[0], self._certificates.get(key)
        if (names := self._owners.get(owner)) is not None:
            names.put(key, None if certificate is None else compared_name(certificate))
        for access, found in self._broad.items():
            if access.owner == owner:
                place = bisect_left(found, key, key=_KEY)
                known = place < len(found) and found[place].key == key
                new = [certificate] if certificate is not None and access.covers(certificate) else []
                found[place : place + known] = new


def _lines(names: dict[str, str]) -> list[str]:
    return [f"{name}\0{key}" for key, name in names.items()]


class _Names:
    """The names of certificates by their keys, read backwards and sorted: those with the same ending are neighbours."""

    def __init__(self, names: dict[str, str], lines: list[str]) -> None:
        self._names, self._sorted = names, lines

    def put(self, key: str, name: str | None) -> None:
        """Set the name of a key; None removes it."""
        before, after = self._names.get(key), None if name is None else name[::-1]
        if before == after:
            return
        if before is not None:
            del self._names[key], self._sorted[bisect_left(self._sorted, f"{before}\0{key}")]
        if after is not None:
            self._names[key] = after
            insort(self._sorted, f"{after}\0{key}")

    def ending_with(self, ending: str) -> Iterator[str]:
        """Yield the keys of the names that end with a text."""
        return (self._sorted[place].partition("\0")[2] for place in self._places(ending))

    def count(self, endings: Collection[str]) -> int:
        """Return how many names end with one of these texts, or more if some of them overlap."""
        return sum(len(self._places(ending)) for ending in endings)

    def _places(self, ending: str) -> range:
        start = ending[::-1]
        return range(bisect_left(self._sorted, start), bisect_left(self._sorted, start + _LAST))


class Index:
    """Certificates by texts, or hashes of them, that rarely two have.

    It is made once somebody asks, and follows the table from then on.
    """

    def __init__(
        self, certificates: Table[Certificate], texts_of: Callable[[Certificate], Sequence[str | int]]
    ) -> None:
        self._certificates, self._texts_of = certificates, texts_of
        self._keys: dict[str | int, tuple[str, ...]] = {}  # of certificates, by text
        self._texts: dict[str, Sequence[str | int]] = {}  # the other way round
        self._follows = self._complete = False

    async def get(self, text: str | int) -> Certificate | None:
        """Return the certificate that has a text, the latest of several."""
        return next(reversed(await self.all(text)), None)

    async def all(self, text: str | int) -> Sequence[Certificate]:
        """Return the certificates that have a text."""
        await self.prepare()
        return self.find(text)

    def find(self, text: str | int) -> Sequence[Certificate]:
        """Do the same at once: call `prepare` before."""
        return [found for key in self._keys.get(text, ()) if (found := self._certificates.get(key)) is not None]

    async def prepare(self) -> None:
        """Make the index, unless it is there."""
        if not self._complete:
            if not self._follows:
                self._certificates.tell_always(self._changed)
                self._follows = True
            async for one in self._certificates.each():
                self._changed(one.key)
            self._complete = True

    def _changed(self, key: str) -> None:
        for old in dict.fromkeys(self._texts.pop(key, ())):
            self._keys[old] = tuple(one for one in self._keys[old] if one != key)
            if not self._keys[old]:
                del self._keys[old]
        certificate = self._certificates.get(key)
        if certificate is not None and (texts := self._texts_of(certificate)):
            self._texts[key] = texts
            self._keys |= {text: (*self._keys.get(text, ()), key) for text in texts}


class Entries(Generic[T]):
    """Records below a prefix, decoded whenever one is needed. Only the leader writes.

    `read` is their type, if they are there in its form, else it takes a key and its value. One that can't be read is
    from a node of another version: that is said once.
    """

    def __init__(
        self,
        shared: SharedMap,
        prefix: str,
        read: type[T] | Callable[[str, bytes], T | None],
        write: Callable[[T], bytes] = msgspec.json.encode,
    ) -> None:
        self._shared, self._prefix, self._write = shared, prefix, write
        self._read = (lambda _, value: msgspec.json.decode(value, type=read)) if isinstance(read, type) else read
        self.unreadable: set[str] = set()

    def text(self, key: str) -> bytes | None:
        """Return a record as the map has it."""
        return self._shared.get(self._prefix + key)

    def get(self, key: str) -> T | None:
        """Return a record, if there is one."""
        value = self.text(key)
        return None if value is None else self._decoded(key, value)

    def items(self, start: str = "") -> Iterator[tuple[str, T]]:
        """Yield the records whose keys start so, in no particular order. The map may change meanwhile."""
        for place, value in self._shared.items(self._prefix + start):
            key = place.removeprefix(self._prefix)
            if (record := self._decoded(key, value)) is not None:
                yield key, record

    def put(self, key: str, record: T) -> None:
        """Add or replace a record. Raises NotLeader, NoQuorum."""
        self._shared.put(self._prefix + key, self._write(record))

    def remove(self, key: str) -> None:
        """Remove a record. Raises NotLeader, NoQuorum."""
        self._shared.remove(self._prefix + key)

    async def tidy(self, is_over: Callable[[str, T], bool]) -> None:
        """Remove what is over, and what can't be read, in small steps. Raises NotLeader, NoQuorum."""
        async for place, value in Gently(self._shared.items(self._prefix)):
            key = place.removeprefix(self._prefix)
            record = self._decoded(key, value)
            if record is None or is_over(key, record):
                self.remove(key)

    def watched_by(self, changed: Callable[[str, T | None], None]) -> AbstractContextManager[None]:
        """While the block runs, call `changed` with every record that is there or comes, and with None once it is gone.

        One that can't be read changes nothing.
        """

        def see(place: str, value: bytes | None) -> None:
            key = intern(place.removeprefix(self._prefix))  # several tables keep the same text
            record = None if value is None else self._decoded(key, value)
            if value is None:
                self.unreadable.discard(key)
            if key not in self.unreadable:
                changed(key, record)

        return self._shared.watch(self._prefix, see)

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
    """A table of such records. Enter `following` before use. It may have others besides, which only this node knows."""

    def __init__(self, entries: Entries[T]) -> None:
        super().__init__()
        self.entries = entries

    def following(self) -> AbstractContextManager[None]:
        """Keep the table up to date while the block runs."""
        return self.entries.watched_by(lambda key, it: self.remove(key) if it is None else self.put(key, it))

    def publish(self, key: str, record: T) -> None:
        """As the leader, tell every node about a record that is in storage. Raises OutcomeUnknown."""
        with too_late():
            self.entries.put(key, record)

    def withdraw(self, key: str) -> None:
        """As the leader, tell every node that a record is gone from storage. Raises OutcomeUnknown."""
        with too_late():
            self.entries.remove(key)

    def match(self, stored: Mapping[str, T]) -> None:
        """As a new leader, have every node know exactly what is in storage. Raises OutcomeUnknown."""
        for key in self.keys() - stored.keys():
            self.withdraw(key)
        for key, record in stored.items():
            if record != self.get(key):
                self.publish(key, record)

    def is_shared(self, key: str) -> bool:
        """Return whether the other nodes know of a record."""
        return self.entries.text(key) is not None

    async def drop_unshared(self) -> None:
        """Remove what only this node knows, in small steps."""
        async for key in Gently(tuple(self.keys())):
            if not self.is_shared(key):
                self.remove(key)


@contextmanager
def too_late() -> Iterator[None]:
    """Raise OutcomeUnknown if the other nodes can't be told: by then, storage has already been written."""
    try:
        yield
    except Unavailable as error:
        raise OutcomeUnknown(
            "this node stopped being the leader during the request, so check whether the change was applied before "
            f"you retry: {error}",
            error.retry_after,
        ) from error


class Fact:
    """What each node tells of itself, leader or not, under the same name: `member/<node>/<name>` in the map."""

    def __init__(self, ring: RingPort, name: str) -> None:
        self._ring, self._name = ring, name

    def tell(self, value: bytes) -> None:
        """Tell it. Costs nothing if it is the same as before."""
        self._ring.put_fact(self._name, value)

    def of(self, node: str) -> bytes | None:
        """Return what a node has told, if it has."""
        return self._ring.get(f"member/{node}/{self._name}")

    def all(self, *, alive: bool = True) -> Mapping[str, bytes]:
        """Return what the nodes, or only those that are alive, have told, by their names."""
        there = (one["name"] for one in self._ring.members() if not alive or one.get("state") == "ACTIVE")
        return {node: told for node in there if (told := self.of(node)) is not None}

    def others(self, *, alive: bool = True) -> Mapping[str, bytes]:
        """Return the same without this node's."""
        return {node: told for node, told in self.all(alive=alive).items() if node != self._ring.name}

    def watched_by(self, heard: Callable[[str, bytes | None], None]) -> AbstractContextManager[None]:
        """While the block runs, call `heard` with the name of each node and what it tells; None: it has left."""

        def see(place: str, value: bytes | None) -> None:
            node, _, name = place.removeprefix("member/").rpartition("/")
            if name == self._name:
                heard(node, value)

        return self._ring.watch("member/", see)
