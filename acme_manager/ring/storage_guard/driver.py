"""Checks that this node uses the cluster's storage, and that the storage has not been rolled back.

After changes in storage, the leader writes a new version of the identity record and publishes that version as the
watermark. A node that reads an older version is using a copy. The exception is a node that has already read a version
there that was written after it joined: then the storage is the cluster's, restored from a snapshot.

The record can't reveal the loss of changes that the leader made after its last write of the record. The leader writes
the record within seconds, so a snapshot has either all of those changes, or not even the first. The leader therefore
checks that storage still has the first few changes, however many have followed.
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
"""Checks whether storage still has a change."""

_LOOK_EVERY = 20.0
_PAUSE = 1.0  # between two reads or writes, however much changes
_FIRST_LOOK = 1.0  # how long startup waits for the storage identity
_READ_AGAIN = 0.5  # a Vault standby may lag for a moment

_MARK_KEY = "ring/identity"
_FIRST = 4  # some changes leave no trace, such as the deletion of a missing key


class _Changes:
    """Tracks the leader's changes to storage since it last wrote the identity record, to detect a rollback.

    All changes are counted, but only the first few are remembered: a snapshot has either all, or not even those.
    """

    def __init__(self) -> None:
        self.made = 0
        self._noted = 0  # changes made before the identity record was last written
        self._first: dict[str, tuple[int, Still]] = {}  # by key: the change's number and its check

    @property
    def any(self) -> bool:
        """Whether there are changes since the identity record was last written."""
        return self.made > self._noted

    def add(self, key: str, still: Still) -> None:
        """Count a change, and remember it if it is among the first few."""
        self.made += 1
        self._first.pop(key, None)
        if len(self._first) < _FIRST:
            self._first[key] = self.made, still

    def note(self, made: int) -> None:
        """Record that the first `change_count` changes were made before the identity record was written."""
        self._noted = made

    def forget(self) -> None:
        """Stop checking the remembered changes, because another node may have overwritten them."""
        self._first.clear()

    async def are_there(self) -> bool:
        """Return True if storage still has the remembered changes.

        Changes from before the last write of the identity record are checked one more time, because storage may have
        been rolled back before a retry wrote that record.
        """
        for key, change in tuple(self._first.items()):
            with suppress(StorageDenied):  # without permission, the change can't be checked
                is_stored = await change[1]()
                if not is_stored and self._first.get(key) is change:  # and not replaced by a newer change meanwhile
                    return False
        self._first = {key: change for key, change in self._first.items() if change[0] > self._noted}
        return True


class StorageWatch:
    """Guards access to the fence record, and maintains the identity record. `run` must be running.

    The fence record is withheld while storage is not the cluster's, or has a format that this program can't read. So
    such a node can't become or remain the leader. Each storage operation times out after one lease duration; a write of
    the fence record gets longer.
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
        self.tried_fence = False
        self.trouble: WrongStorage | None = None  # why this node must not use its storage
        self._first_look_over = trio.Event()  # set even if the check failed
        self._doubt = "storage has not been read yet"  # empty once a check has succeeded
        self._familiar: tuple[Fence | None, int] | None = None  # last seen in the cluster's storage
        self.view = StorageView(tokens=records.tokens)
        self._behind = trio.Event()  # set during a rollback, then replaced
        self._changes = _Changes()
        self._greeted: frozenset[tuple[str, int]] = frozenset()  # joined at the last identity write
        self._changed = Bell()
        self._turn = trio.Lock()  # held to read or write the identity record

    # --- for the layers above

    @property
    def identity(self) -> str:
        """The ID of this node's storage, or an empty string while it is unknown."""
        return self.view.identity.id if self.view.identity and not self._doubt else ""

    @property
    def mark(self) -> Mark | None:
        """The watermark that the last leader has published for the cluster's storage."""
        value = self._shared_map.copy.get(_MARK_KEY)
        with suppress(ValueError):
            return None if value is None else mark_from_json(json.loads(value))
        return None

    async def first_look(self) -> str:
        """Return the storage ID before this node joins, or an empty string if the ID can't be read quickly."""
        with trio.move_on_after(_FIRST_LOOK), suppress(Unavailable, ValueError):
            identity, _ = await self._records.read_identity()
            return identity.id if identity else ""
        return ""

    def format(self) -> int:
        """Return the format version to write: the newest that storage is known to use, if this program can read it."""
        watermark = self.mark
        identities = (None if self.trouble else self.view.identity, watermark.identity if watermark else None)
        return min(
            self._reads,
            max((identity.format for identity in identities if identity is not None), default=formats.FIRST),
        )

    async def require(self) -> None:
        """Wait for the first check of storage. Raises WrongStorage or StorageUnavailable unless it is the cluster's."""
        await self._first_look_over.wait()
        if self.trouble is not None:
            raise self.trouble
        if self._doubt:
            raise StorageUnavailable(self._doubt)

    def wrote(self, key: str, still: Callable[[], Awaitable[bool]]) -> None:
        """Record a write by the leader. `is_still_stored` checks whether storage still has the written value."""
        if self._leads():
            self._changes.add(key, lambda: self._in_time(still))
            self._changed.ring()

    async def wait_until_behind(self) -> None:
        """Wait until storage has been rolled back, and lacks writes of the cluster."""
        await self._behind.wait()

    async def is_behind(self) -> bool:
        """As the leader, check now whether storage has been rolled back. Raises StorageUnavailable."""
        await self._look()
        return self._behind.is_set()

    def caught_up(self) -> None:
        """As the leader, continue from the older state, after the cluster has been reconciled with it."""
        if self._behind.is_set():
            self._become(self.view.caught_up(self.mark))
            self._changes.forget()
            self._changed.ring()

    async def accept(self) -> None:
        """Let this node lead with its storage, although that storage is not the cluster's.

        Raises Conflict if there is a leader, and NoQuorum if there may be one.
        """
        await self._look()
        if self.trouble is None:
            raise Conflict(
                f"no change is needed: the storage of this node, {self._records.place}, is already the cluster's "
                "storage"
            )
        while self._leads():  # noqa: ASYNC110 ends at the next read of the fence record
            await trio.sleep(0.1)
        with trio.move_on_after(self._lease.lease):
            while self._quorum.leader() is None:  # noqa: ASYNC110 a leader's renewal may take a while to arrive
                await trio.sleep(0.1)
        leader = self._quorum.leader()
        if leader is not None:
            raise Conflict(
                f"'{leader}' still leads the cluster and uses a different storage than this node: first stop all "
                f"nodes that use the same storage as '{leader}'"
            )
        quorum_error = self._quorum.cut_off(MemberStatus.LEFT)
        if quorum_error is not None and not self._settings.force_new_cluster:
            raise quorum_error  # there may be a leader that this node does not know
        watermark = self.mark
        _log.warning(
            "an administrator switched the cluster to the storage that is configured on this node; no action is needed",
            storage=self._records.place,
            instead_of=watermark.place if watermark else "",
        )
        self._become(self.view.moved(watermark))
        await self._look()

    # --- the fence record

    async def read(self) -> tuple[Fence | None, int]:
        """Return the fence record and its version, once this node has joined. Raises WrongStorage."""
        fence_and_version = await self._read_fence()
        if not self._ready.is_set():
            await self._ready.wait()
            fence_and_version = await self._read_fence()
        if fence_and_version != self._familiar or not self._leads():
            await self._look()
        if self.trouble is not None:
            raise self.trouble
        self._familiar = fence_and_version
        return fence_and_version

    async def write(self, fence: Fence, expected: int) -> Written:
        """Replace the fence record if its version is `expected`, and this storage is the cluster's.

        A new cluster's storage gets its identity record before there is a leader, because no node can take over from
        that leader without the record.
        """
        if self.trouble is not None:
            return Written.STALE  # the resulting read raises the error
        outcome = await self._in_time(lambda: self._records.write(fence, expected), self._lease.write_patience)
        if outcome is Written.OK:
            self._familiar = fence, expected + 1
            if expected == 0 and self.mark is None:
                async with self._turn:
                    with suppress(Unavailable):
                        await self._write_identity()
                self._changed.ring()  # `run` publishes the watermark, or retries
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
        """As the leader, wake the background loop if the identity record must be written."""
        if self._leads() and self._is_due():
            self._changed.ring()

    def _mark_changed(self, _key: str, _value: bytes | None) -> None:
        """Join the cluster of a new watermark, and schedule a check if the watermark could change the result."""
        watermark = self.mark
        if watermark is not None:
            self._belonging.joined(watermark)
        if (
            not self.view.proven
            or self.trouble is not None
            or watermark is None
            or watermark.identity != self.view.identity
        ):
            self._changed.ring()

    async def run(self) -> None:
        """Check storage periodically, and as the leader keep the identity record up to date. Never returns."""
        failure_log = Told(
            _log,
            "can't verify that this node uses the cluster's storage; retrying. If this persists, check that storage "
            "is available",
        )
        with self._shared_map.watch(_MARK_KEY, self._mark_changed):
            await self._ready.wait()
            watermark = self.mark
            self._become(replace(self.view, first=watermark.version if watermark else 0))
            while True:
                try:
                    await self._look()
                    if self._leads():
                        async with self._turn:
                            await self._update()
                    failure_log.over()
                except Unavailable as error:
                    failure_log.say(error)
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
            self._changed.ring()  # another node has written the record: check again
            return
        watermark = self.view.mark(self._records.place).after(self.mark)
        if watermark != self.mark:
            self._shared_map.write(_MARK_KEY, json.dumps(mark_to_json(watermark)).encode())
        self._become(replace(self.view, accepted=None))

    async def _write_identity(self) -> bool:
        desired = self._wanted()
        joined_peers = self._joined()
        change_count = self._changes.made
        if await self._in_time(lambda: self._records.write_identity(desired, self.view.version)) is not Written.OK:
            return False
        if self.view.identity != desired:
            _log.info(
                "storage identified: saved the cluster's ID and format version",
                id=desired.id,
                format=desired.format,
                storage=self._records.place,
            )
        self._become(self.view.identified(desired))
        self._greeted = joined_peers
        self._changes.note(change_count)
        return True

    def _is_due(self) -> bool:
        has_changes = self._changes.any or not self._joined() <= self._greeted
        return has_changes or self.view.accepted is not None or self._wanted() != self.view.identity

    def _wanted(self) -> StorageIdentity:
        watermark = self.mark
        identity = self.view.identity or (watermark.identity if watermark else None)
        if identity is None or self.view.moving:  # accepted storage may be a copy, so it needs a new ID
            identity = StorageIdentity(id=secrets.token_hex(8), format=identity.format if identity else formats.FIRST)
        return replace(identity, format=max(self.format(), self._readable()))

    def _readable(self) -> int:
        """Return the newest storage format that every node can read.

        A gone voter may come back, and so may any recently gone node. Each counts with the format that it last
        reported.
        """
        cutoff = trio.current_time() - self._lease.forget_after
        peers = [
            peer for peer in self._directory.electorate() if peer.capable and (peer.present or peer.since > cutoff)
        ]
        names = {self._settings.name, *self._quorum.voters, *(peer.name for peer in peers)}
        return min(map(self._directory.reads, names))

    def _joined(self) -> frozenset[tuple[str, int]]:
        """Return the name and start counter of each peer that reports that it has joined."""
        joined_peers = set[tuple[str, int]]()
        for peer in self._directory.peers():
            record = self._directory.record(peer.name)
            if record is None or record.joining:
                continue
            entry = self._shared_map.copy.entry(key_of(peer.name))
            if entry is not None:
                joined_peers.add((peer.name, entry.stamp.term))
        return frozenset(joined_peers)

    async def _look(self) -> None:
        """Check whether storage is the cluster's, a copy, rolled back or foreign, and update the state."""
        async with self._turn:
            view = await self._compare()
            if view.standing in {Standing.COPY, Standing.RESTORED}:
                await trio.sleep(_READ_AGAIN)
                await self._read_fence()  # after this read, all of the leader's writes are visible
                view = await self._compare()
            if view.behind and not self.view.behind:
                _log.warning(
                    "storage went back to an older state, probably through a snapshot restore. Check the alerts on "
                    "the Overview page for affected certificates",
                    storage=self._records.place,
                )
            self._become(view)
            self._judge()
            self._doubt = ""
            self._belonging.found(self.identity)
            self._on_checked()

    async def _compare(self) -> StorageView:
        """Read the identity record, compare it with the watermark, and return the resulting view."""
        fence = None
        try:
            identity, version = await self._in_time(self._records.read_identity)
        except StorageDenied:  # the policy names each record; fall back to the fence record
            identity = None
            version = 0
        except ValueError as error:
            remedy = (
                "delete .acme-manager/identity below certificate_prefix with `vault kv delete`; the leader recreates it"
            )
            raise StorageUnavailable(f"the storage identity record is damaged ({error}); {remedy}") from error
        if identity is None:
            fence, _ = await self._read_fence()
        if version != self.view.version:  # another leader may have overwritten this node's changes
            self._changes.forget()
        self.view = replace(self.view, identity=identity, version=version)
        published_state = self.mark, self._quorum.fence
        view = self.view.looked(*published_state, fence, leads=self._leads())
        if view.standing is Standing.SAME and self.view.proven and self._leads():
            writes_lost = not await self._changes.are_there()
            view = self.view.looked(*published_state, fence, leads=self._leads(), lost=writes_lost)
        return view

    def _become(self, view: StorageView) -> None:
        """Replace the view, and wake the tasks that wait for a rollback."""
        if view.behind:
            self._behind.set()
        elif self._behind.is_set():
            self._behind = trio.Event()
        self.view = view

    def _judge(self) -> None:
        """Set `error`, and log it when it changes. The error is public on `/ready`, so only the log has addresses."""
        watermark = self.mark
        reason = self.view.why_not(watermark, self._reads)
        if reason and reason != str(self.trouble):
            _log.error(
                "this node can't become leader or write to storage until its storage problem is fixed. See the error "
                "field for the cause and the fix",
                error=reason,
                storage=self._records.place,
                storage_of_cluster=watermark.place if watermark else "",
                told="wrong storage",
            )
        elif self.trouble is not None and not reason:
            _log.info("this node can lead the cluster again", storage=self._records.place)
        self.trouble = WrongStorage(reason) if reason else None

    async def _in_time(self, operation: Callable[[], Awaitable[T]], patience: float | None = None) -> T:
        seconds = patience or self._lease.lease
        with ending_after(seconds, StorageUnavailable(f"storage did not answer within {seconds:g} s")):
            return await operation()
