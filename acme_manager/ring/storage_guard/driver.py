"""The watch on this node's storage: is it the cluster's, and in the newest state that the leader wrote?

The leader writes a new version of the identity record whenever something in storage has changed, and tells the ring. So
a node that finds an older version has a copy, unless it has already read one there that was written after it joined:
then this is the cluster's storage, restored from a snapshot. What the leader has changed since it last wrote the record
can't show there. It writes the record within seconds, so a snapshot has either all of that, or not even the first
changes: it looks whether storage still has those, however many have followed.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.errors import Conflict, StorageDenied, StorageUnavailable, Unavailable, WrongStorage
from acme_manager.observability.deduplication import Told
from acme_manager.ring.cluster_identity import Belonging
from acme_manager.ring.election.fence import Fence
from acme_manager.ring.election.messages import Written
from acme_manager.ring.fence_store import StoredFence
from acme_manager.ring.interfaces import MapAccess, QuorumStatus
from acme_manager.ring.member_registry import Directory, key_of
from acme_manager.ring.settings import RingSettings
from acme_manager.ring.storage_guard.identity import (
    Mark,
    Standing,
    StorageIdentity,
    StorageView,
    mark_from_json,
    mark_to_json,
)
from acme_manager.ring.types import MemberStatus
from acme_manager.util.concurrency import Bell, ending_after

_log = structlog.get_logger(__name__)
T = TypeVar("T")
Still = Callable[[], Awaitable[bool]]
"""Reads whether storage still has a change."""

_LOOK_EVERY = 20.0  # seconds between two reads while nothing happens
_PAUSE = 1.0  # seconds between two reads or writes, whatever happens
_FIRST_LOOK = 1.0  # seconds that a start waits for the identity of storage, at most
_READ_AGAIN = 0.5  # seconds; a standby of Vault may be behind for a moment

_MARK_KEY = "ring/identity"
_FIRST = 4  # changes to look for: some may leave no trace, such as the removal of what was not there


class _Changes:
    """What this node has changed in storage as the leader since it last wrote the identity record.

    It counts all changes, and remembers the first few of the others: a snapshot has either all, or not even these.
    """

    def __init__(self) -> None:
        self.made = 0
        self._noted = 0  # how many of them had been made when the record was written
        self._first: dict[str, tuple[int, Still]] = {}  # by key: the how manyth, and whether it is still there

    @property
    def any(self) -> bool:
        """Whether there are any."""
        return self.made > self._noted

    def add(self, key: str, still: Still) -> None:
        """Record one."""
        self.made += 1
        self._first.pop(key, None)
        if len(self._first) < _FIRST:
            self._first[key] = self.made, still

    def note(self, made: int) -> None:
        """Record that the first changes, as many as that, were made before the record was written."""
        self._noted = made

    def forget(self) -> None:
        """Look for none of them any more: what is in storage may be somebody else's."""
        self._first.clear()

    async def are_there(self) -> bool:
        """Return whether storage still has them.

        What came before the identity record is looked for once more: storage may have gone back before a retry wrote
        that.
        """
        for key, change in tuple(self._first.items()):
            with suppress(StorageDenied):  # then nobody can tell
                there = await change[1]()
                if not there and self._first.get(key) is change:  # and not replaced by another meanwhile
                    return False
        self._first = {key: change for key, change in self._first.items() if change[0] > self._noted}
        return True


class StorageWatch:
    """The ring's records in storage. `run` must be running.

    Nobody gets the fence record from here while storage is not the cluster's, or this program can't read what is in it.
    So such a node can't become the leader, or stay it. Each operation has the time of one lease, and a write of the
    fence record more.
    """

    def __init__(
        self,
        settings: RingSettings,
        records: StoredFence,
        *,
        shared_map: MapAccess,
        directory: Directory,
        belonging: Belonging,
        quorum: QuorumStatus,
        ready: trio.Event,
        on_checked: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._records = records
        self._shared_map = shared_map
        self._directory = directory
        self._belonging = belonging
        self._quorum = quorum
        self._ready = ready
        self._on_checked = on_checked  # called after each check of the storage identity
        self._reads = settings.reads
        self._lease = settings.lease
        self.voters: tuple[str, ...] = ()  # of the fence record that was last read
        self.tried_fence = False  # whether it has tried to read the fence record
        self.trouble: WrongStorage | None = None  # why this node must not use its storage
        self._first_look_over = trio.Event()  # it has tried to find out
        self._doubt = "storage has not been read yet"  # why it has never succeeded; empty if it has
        self._familiar: tuple[Fence | None, int] | None = None  # the fence record that was in the cluster's storage
        self.view = StorageView(tokens=records.tokens)
        self._behind = trio.Event()  # set while the view says so, then replaced
        self._changes = _Changes()
        self._greeted: frozenset[tuple[str, int]] = frozenset()  # the processes that had joined when it was written
        self._changed = Bell()
        self._turn = trio.Lock()  # for whoever looks at the identity record, or writes it

    # --- for the layers above

    @property
    def identity(self) -> str:
        """The identity of this node's storage; empty while it isn't known."""
        return self.view.identity.id if self.view.identity and not self._doubt else ""

    @property
    def mark(self) -> Mark | None:
        """What the last leader has published about the cluster's storage."""
        value = self._shared_map.copy.get(_MARK_KEY)
        with suppress(ValueError):
            return None if value is None else mark_from_json(json.loads(value))
        return None

    async def first_look(self) -> str:
        """Return the identity of this node's storage, before it has joined; empty if that can't be read at once."""
        with trio.move_on_after(_FIRST_LOOK), suppress(Unavailable, ValueError):
            identity, _ = await self._records.read_identity()
            return identity.id if identity else ""
        return ""

    def format(self) -> int:
        """Return the version of records to write: what storage has switched to, as far as known."""
        mark = self.mark
        known = (None if self.trouble else self.view.identity, mark.identity if mark else None)
        return min(self._reads, max((one.format for one in known if one is not None), default=formats.FIRST))

    async def require(self) -> None:
        """Return once it is known that this node has the cluster's storage. Raises WrongStorage, StorageUnavailable."""
        await self._first_look_over.wait()
        if self.trouble is not None:
            raise self.trouble
        if self._doubt:
            raise StorageUnavailable(self._doubt)

    def wrote(self, key: str, still: Callable[[], Awaitable[bool]]) -> None:
        """Record that something in storage has changed; `still` reads whether it has what was written there."""
        if self._leads():
            self._changes.add(key, lambda: self._in_time(still))
            self._changed.ring()

    async def wait_until_behind(self) -> None:
        """Wait until storage lacks something that the cluster has written there, because it went back in time."""
        await self._behind.wait()

    async def is_behind(self) -> bool:
        """Check that now, as the leader. Raises StorageUnavailable."""
        await self._look()
        return self._behind.is_set()

    def caught_up(self) -> None:
        """As the leader, go on from the older state: the cluster has been brought in line with it."""
        if self._behind.is_set():
            self._become(self.view.caught_up(self.mark))
            self._changes.forget()
            self._changed.ring()

    async def accept(self) -> None:
        """Let this node lead with its storage although it isn't the cluster's.

        Raises Conflict if there is a leader, NoQuorum if there may be one.
        """
        await self._look()
        if self.trouble is None:
            raise Conflict(
                f"no change is needed: the storage of this node, {self._records.place}, is already the cluster's "
                "storage"
            )
        while self._leads():  # noqa: ASYNC110 no longer than until the fence record is read again
            await trio.sleep(0.1)
        with trio.move_on_after(self._lease.lease):
            while self._quorum.leader() is None:  # noqa: ASYNC110 it may take a while to hear from one
                await trio.sleep(0.1)
        if (leader := self._quorum.leader()) is not None:
            raise Conflict(
                f"'{leader}' still leads the cluster and uses a different storage than this node: first stop all "
                f"nodes that use the same storage as '{leader}'"
            )
        cut_off = self._quorum.cut_off(MemberStatus.LEFT)
        if cut_off is not None and not self._settings.force_new_cluster:
            raise cut_off  # there may be a leader that this node does not know
        mark = self.mark
        _log.warning(
            "an administrator switched the cluster to the storage that is configured on this node; no action is needed",
            storage=self._records.place,
            instead_of=mark.place if mark else "",
        )
        self._become(self.view.moved(mark))
        await self._look()

    # --- the fence record

    async def read(self) -> tuple[Fence | None, int]:
        """Return the fence record and its version, once this node has joined. Raises WrongStorage."""
        fence = await self._read_fence()
        if not self._ready.is_set():
            await self._ready.wait()
            fence = await self._read_fence()
        if fence != self._familiar or not self._leads():
            await self._look()
        if self.trouble is not None:
            raise self.trouble
        self._familiar = fence
        return fence

    async def write(self, fence: Fence, expected: int) -> Written:
        """Replace the fence record if its version is the expected one, and this storage is the cluster's.

        A new cluster's storage is identified before anybody leads: without that, nobody takes over from its leader.
        """
        if self.trouble is not None:
            return Written.STALE  # reading it will tell
        outcome = await self._in_time(lambda: self._records.write(fence, expected), self._lease.write_patience)
        if outcome is Written.OK:
            self._familiar = fence, expected + 1
            if expected == 0 and self.mark is None:
                async with self._turn:
                    with suppress(Unavailable):
                        await self._write_identity()
                self._changed.ring()  # `run` tells the ring, or tries again
        return outcome

    async def _read_fence(self) -> tuple[Fence | None, int]:
        try:
            fence, version = await self._in_time(self._records.read)
        finally:
            self.tried_fence = True
        self.voters = fence.voters if fence is not None else ()
        return fence, version

    # --- the identity record

    def members_changed(self) -> None:
        """Check, as the leader, whether the identity record must be written."""
        if self._leads() and self._is_due():
            self._changed.ring()

    def _mark_changed(self, _key: str, _value: bytes | None) -> None:
        """Look again if that could change anything: the leader has published a new mark."""
        mark = self.mark
        if mark is not None:
            self._belonging.joined(mark)
        if not self.view.proven or self.trouble is not None or mark is None or mark.identity != self.view.identity:
            self._changed.ring()

    async def run(self) -> None:
        """Look at storage now and then, and as the leader keep the identity record up to date, forever."""
        told = Told(
            _log,
            "can't verify that this node uses the cluster's storage; retrying. If this persists, check that storage "
            "is available",
        )
        with self._shared_map.watch(_MARK_KEY, self._mark_changed):
            await self._ready.wait()
            mark = self.mark
            self._become(replace(self.view, first=mark.version if mark else 0))
            while True:
                try:
                    await self._look()
                    if self._leads():
                        async with self._turn:
                            await self._update()
                    told.over()
                except Unavailable as error:
                    told.say(error)
                    if self._doubt:
                        self._doubt = str(error)
                self._first_look_over.set()
                await trio.sleep(_PAUSE)
                with trio.move_on_after(0 if self._doubt else _LOOK_EVERY):
                    await self._changed.wait()

    def _leads(self) -> bool:
        return self._quorum.leader() == self._settings.name

    async def _update(self) -> None:
        if self.trouble is not None or self._behind.is_set():
            return
        if self._is_due() and not await self._write_identity():
            self._changed.ring()  # somebody else has written it: look again
            return
        mark = self.view.mark(self._records.place).after(self.mark)
        if mark != self.mark:
            self._shared_map.write(_MARK_KEY, json.dumps(mark_to_json(mark)).encode())
        self._become(replace(self.view, accepted=None))

    async def _write_identity(self) -> bool:
        wanted, nodes, made = self._wanted(), self._joined(), self._changes.made
        if await self._in_time(lambda: self._records.write_identity(wanted, self.view.version)) is not Written.OK:
            return False
        if self.view.identity != wanted:
            _log.info(
                "storage identified: saved the cluster's ID and format version",
                id=wanted.id,
                format=wanted.format,
                storage=self._records.place,
            )
        self._become(self.view.identified(wanted))
        self._greeted = nodes
        self._changes.note(made)
        return True

    def _is_due(self) -> bool:
        news = self._changes.any or not self._joined() <= self._greeted
        return news or self.view.accepted is not None or self._wanted() != self.view.identity

    def _wanted(self) -> StorageIdentity:
        mark = self.mark
        known = self.view.identity or (mark.identity if mark else None)
        if known is None or self.view.moving:  # what was accepted may be a copy: tell it from the original
            known = StorageIdentity(id=secrets.token_hex(8), format=known.format if known else formats.FIRST)
        return replace(known, format=max(self.format(), self._readable()))

    def _readable(self) -> int:
        """Return the newest version of records that every node reads.

        A voter that is gone may come back, and so may another node for a while: it counts with what it read last.
        """
        since = trio.current_time() - self._lease.forget_after
        peers = [peer for peer in self._directory.electorate() if peer.capable and (peer.present or peer.since > since)]
        names = {self._settings.name, *self._quorum.voters, *(peer.name for peer in peers)}
        return min(map(self._directory.reads, names))

    def _joined(self) -> frozenset[tuple[str, int]]:
        """Return the other nodes that have said that they have joined, each with the number of its start."""
        directory, copy = self._directory, self._shared_map.copy
        names = [peer.name for peer in directory.peers() if (said := directory.record(peer.name)) and not said.joining]
        return frozenset((name, entry.stamp.term) for name in names if (entry := copy.entry(key_of(name))))

    async def _look(self) -> None:
        """Find out what this node's storage is to the cluster."""
        async with self._turn:
            found = await self._compare()
            if found.standing in {Standing.COPY, Standing.RESTORED}:
                await trio.sleep(_READ_AGAIN)
                await self._read_fence()  # after which nothing that the leader has written is missing
                found = await self._compare()
            if found.behind and not self.view.behind:
                _log.warning(
                    "storage went back to an older state, probably through a snapshot restore. Check the alerts on "
                    "the Overview page for affected certificates",
                    storage=self._records.place,
                )
            self._become(found)
            self._judge()
            self._doubt = ""
            self._belonging.found(self.identity)
            self._on_checked()

    async def _compare(self) -> StorageView:
        """Read the identity record, and return what follows."""
        fence = None
        try:
            identity, version = await self._in_time(self._records.read_identity)
        except StorageDenied:  # a policy that names each record; then the fence record must do
            identity, version = None, 0
        except ValueError as error:
            remedy = (
                "delete .acme-manager/identity below certificate_prefix with `vault kv delete`; the leader recreates it"
            )
            raise StorageUnavailable(f"the storage identity record is damaged ({error}); {remedy}") from error
        if identity is None:
            fence, _ = await self._read_fence()
        if version != self.view.version:  # another leader may have replaced what this one has changed
            self._changes.forget()
        self.view = replace(self.view, identity=identity, version=version)
        shared = self.mark, self._quorum.fence
        found = self.view.looked(*shared, fence, leads=self._leads())
        if found.standing is Standing.SAME and self.view.proven and self._leads():
            lost = not await self._changes.are_there()
            found = self.view.looked(*shared, fence, leads=self._leads(), lost=lost)
        return found

    def _become(self, view: StorageView) -> None:
        """Go on with another view, and wake who waits for storage to go back in time."""
        if view.behind:
            self._behind.set()
        elif self._behind.is_set():
            self._behind = trio.Event()
        self.view = view

    def _judge(self) -> None:
        """Set `trouble`, and log it when it changes. Everybody may read it on `/ready`: only the log has addresses."""
        mark = self.mark
        text = self.view.why_not(mark, self._reads)
        if text and text != str(self.trouble):
            _log.error(
                "this node can't become leader or write to storage until its storage problem is fixed. See the error "
                "field for the cause and the fix",
                error=text,
                storage=self._records.place,
                storage_of_cluster=mark.place if mark else "",
                told="wrong storage",
            )
        elif self.trouble is not None and not text:
            _log.info("this node can lead the cluster again", storage=self._records.place)
        self.trouble = WrongStorage(text) if text else None

    async def _in_time(self, operation: Callable[[], Awaitable[T]], patience: float | None = None) -> T:
        seconds = patience or self._lease.lease
        with ending_after(seconds, StorageUnavailable(f"storage did not answer within {seconds:g} s")):
            return await operation()
