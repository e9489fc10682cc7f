"""Keeps this node's copy of the shared map in sync with the other nodes, using gossip and delta sync."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress

import attrs
import structlog
import trio

from acme_manager.errors import InvalidRequest, Unavailable
from acme_manager.ring.interfaces import LeaderStatus, MapTransport
from acme_manager.ring.settings import RingSettings
from acme_manager.ring.shared_map.entries import (
    ENTRIES,
    MAX_VALUE,
    ZERO,
    Entry,
    GapDetector,
    Stamp,
    encode,
    is_fact,
    parse_untrusted,
)
from acme_manager.ring.shared_map.large_values import KIND, PartAssembler, is_part, join, orphans, parts_of, split
from acme_manager.ring.shared_map.store import Changed, ReplicatedMap, Watchers
from acme_manager.ring.shared_map.sync import REPLY, REQUEST, SUMMARY, Request, Sync, answer, summary
from acme_manager.ring.types import BadPacket, Member, PayloadKind
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import Bell

_log = structlog.get_logger(__name__)


_SYNC_PATIENCE = 5.0  # for a request and its reply: up to 256 KiB each, over a slow link
_GOSSIP_PATIENCE = 0.1  # before syncing with the leader
_ASK_AGAIN = 0.5
_TIMES = 3  # packets get lost, and a node that is up to date sends no reply
_PAUSES = Pauses(0.2, 1.0)
_EXPIRE_EVERY = 60.0


class Announcements:
    """Announces map changes: first immediately, then with backoff, because each announcement may cost peers a sync.

    The argument of `announce` is True if this node made the changes. `run` must be running.
    """

    def __init__(self, announce: Callable[[bool], None]) -> None:
        self._announce = announce
        self._left = 0
        self._own = self._fresh = False
        self._wanted = trio.Event()

    def soon(self, *, own: bool) -> None:
        """Schedule an announcement.

        `is_local_change` means that this node made the change, so no other announces it.
        """
        self._left = _TIMES
        self._fresh = True
        self._own = self._own or own
        self._wanted.set()

    async def run(self) -> None:
        """Send the announcements when they are due, forever."""
        delays = iter(_PAUSES)
        while True:
            await self._wanted.wait()
            is_local_change = self._own
            self._fresh = False
            self._left -= 1
            if not self._left:
                self._wanted = trio.Event()
                self._own = False
            self._announce(is_local_change)
            await trio.sleep(next(delays))
            if not self._fresh:
                delays = iter(_PAUSES)


@attrs.define(kw_only=True, eq=False)
class Tally:
    """Counters of the shared map's writes, packets and syncs since startup."""

    writes_tried: int = 0
    writes_done: int = 0
    received: int = 0  # packets of entries
    received_bytes: int = 0
    invalid: int = 0
    dropped: int = 0  # packets dropped because too many were waiting
    syncs: int = 0  # successful syncs that this node started
    syncs_failed: int = 0
    syncs_answered: int = 0  # requests from others
    entries_synced: int = 0  # entries received by sync, whichever side started it


def encode_summary(copy: ReplicatedMap) -> bytes:
    """Return a summary that peers can compare with their own copy."""
    return encode(summary(copy))


class Replica:
    """This node's replica of the shared map. All `loops` must be running.

    `start_counter` grows with every start of this node; the start time will do. It stamps the node's own attributes.
    """

    def __init__(
        self,
        settings: RingSettings,
        copy: ReplicatedMap,
        *,
        transport: MapTransport,
        add_origin: Callable[[bytes], bytes],
        leadership: LeaderStatus,
        starts: int,
    ) -> None:
        self.copy = copy
        self.tally = Tally()
        self.synced = trio.Event()  # with any member, at least once
        self.tombstones_removed = Counter[str]()  # by kind of key
        self._facts = f"member/{settings.name}/"
        self._own: dict[str, bytes] = {}
        self._config = settings.config
        self._transport = transport
        self._add_origin = add_origin
        self._leadership = leadership
        self._starts = starts
        self._reconciled: int | None = None
        self._seen = GapDetector()
        self._watchers = Watchers()
        self._arrivals = PartAssembler(self.copy.get)
        self._changed = trio.lowlevel.ParkingLot()
        self._arrived, self._waiting = trio.open_memory_channel[bytes](settings.config.handoff_queue)
        self._due: dict[str, tuple[Member, bytes]] = {}  # by name: the peer, and the root hash that it reported
        self._announcements = Announcements(transport.announce)
        self._asked = Bell()
        self._asking_leader = trio.Lock()
        self._replicating = trio.Lock()
        self._replicated = ZERO
        self.loops = (self._take_in, self._sync_when_due, self._announcements.run, self._forget_deletions)

    # --- for the layers above

    def watch(self, prefix: str, changed: Changed) -> AbstractContextManager[None]:
        """Call `on_change` immediately for all keys with a prefix, and then for each change, while the block runs."""
        return self._watchers.watch(prefix, changed, self.items(prefix))

    def get(self, key: str) -> bytes | None:
        """Return a key's value, or None if the key or any part of its value is missing."""
        raw_value = self.copy.get(key)
        return None if raw_value is None else join(raw_value, self.copy.get)

    def items(self, prefix: str) -> Iterator[tuple[str, bytes]]:
        """Yield the keys with a prefix, and their values. Entries may change meanwhile."""
        for key, raw_value in self.copy.items(prefix):
            if not is_part(key) and (value := join(raw_value, self.copy.get)) is not None:
                yield key, value

    def put(self, key: str, value: bytes) -> None:
        """Write a value of any size as the leader. Raises the same errors as `write`."""
        old_part_keys = parts_of(self.copy.get(key))
        raw_value, parts = split(key, value)
        for part_key, part in parts.items():
            self.write(part_key, part)
        self.write(key, raw_value)
        self._remove([part_key for part_key in old_part_keys if part_key not in parts])

    def put_all(self, values: Mapping[str, bytes]) -> None:
        """Write the changed values as the leader. Other nodes fetch them by sync. Raises the same errors as `write`."""
        term = self._term_for(*values)
        changed_values = dict[str, bytes]()
        for key, value in values.items():
            raw_value = self.copy.get(key)
            if len(value) > MAX_VALUE or parts_of(raw_value):
                if value != self.get(key):
                    self.put(key, value)
            elif value != raw_value:
                changed_values[key] = value
        first_sequence = self.copy.next_stamp(term).sequence
        try:
            entries = [
                Entry(key, Stamp(term, sequence), value)
                for sequence, (key, value) in enumerate(changed_values.items(), first_sequence)
            ]
        except ValueError as error:
            raise InvalidRequest(str(error)) from error
        self._news(self.copy.merge(entries, trio.current_time()))
        self.tally.writes_done += len(values)
        self._announcements.soon(own=True)

    def remove(self, key: str) -> None:
        """Delete a key as the leader. Raises the same errors as `write`."""
        old_part_keys = parts_of(self.copy.get(key))
        self.write(key, None)
        self._remove(old_part_keys)

    def reconciled(self, term: int) -> None:
        """Record that this copy matches storage in this leader's term, which allows purging old tombstones.

        Also deletes orphaned parts of large values.
        """
        self._reconciled = term
        if self.copy.sizes[KIND]:
            with suppress(Unavailable):  # the next leader cleans up instead
                self._remove(orphans(self.copy.items()))

    def _remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.write(key, None)

    def write(self, key: str, value: bytes | None) -> None:
        """Write an entry as the leader; None deletes the key. Raises InvalidRequest, or NotLeader, NoQuorum etc."""
        self._write(key, value, self.copy.next_stamp(self._term_for(key)))
        self.tally.writes_done += 1

    def put_fact(self, name: str, value: bytes) -> None:
        """Publish an attribute of this node as `member/<node name>/<name>`. Other nodes can only read it."""
        key = self._facts + name
        self._own[key] = value
        if self.copy.get(key) != value:
            self._write(key, value, self.copy.next_fact_stamp(key, self._starts))

    def remove_facts(self) -> None:
        """Delete all published attributes of this node."""
        for key in tuple(self._own):
            del self._own[key]
            self._write(key, None, self.copy.next_fact_stamp(key, self._starts))

    async def wait_for(self, stamp: Stamp) -> None:
        """Wait until this copy has all writes up to a stamp. If gossip does not bring them, sync with the leader."""
        with trio.move_on_after(_GOSSIP_PATIENCE):
            while not self._has(stamp):
                await self._changed.park()
        while not self._has(stamp):
            async with self._asking_leader:  # another task may have synced while this one waited
                leader = self._leadership.other_leader()
                if self._has(stamp):
                    return
                if leader is not None and await self._sync(leader) and self.copy.highest >= stamp:
                    self._seen.complete(stamp)
                else:
                    await trio.sleep(_ASK_AGAIN)

    def _has(self, stamp: Stamp) -> bool:
        return self._seen.until >= stamp or (self._leadership.term() is not None and self.copy.highest >= stamp)

    async def replicated(self) -> None:
        """As the leader, sync with a peer until it has all current writes. Return immediately if there is no peer."""
        stamp = self.copy.highest
        while self._replicated < stamp:
            async with self._replicating:  # callers that come meanwhile share the next sync
                if self._replicated >= stamp:
                    return
                synced_stamp = self.copy.highest
                peer = self._transport.any_peer()
                if peer is None:
                    return
                if await self._sync(peer):
                    self._replicated = synced_stamp
                else:
                    await trio.sleep(_ASK_AGAIN)

    # --- events

    def receive(self, body: bytes) -> None:
        """Queue a packet of entries, or drop it if the queue is full."""
        self.tally.received += 1
        self.tally.received_bytes += len(body)
        try:
            self._arrived.send_nowait(body)
        except trio.WouldBlock:
            self.tally.dropped += 1

    @property
    def waiting(self) -> int:
        """Number of packets in the queue."""
        return self._arrived.statistics().current_buffer_used

    def met(self, peer: Member, body: bytes) -> None:
        """Compare a peer's summary with this copy, and sync if they differ. Raises BadPacket."""
        root = parse_untrusted(SUMMARY, body).root
        if root != self.copy.root():
            self.sync_soon(peer, root)
        else:
            self.synced.set()

    def sync_soon(self, peer: Member, root: bytes = b"") -> None:
        """Sync with a peer as soon as no other sync is in progress. `root_hash` is the peer's, if known."""
        self._due[peer.name] = (peer, root)
        self._asked.ring()

    def answer_untrusted(self, body: bytes) -> bytes:
        """Answer a peer's sync request. Raises BadPacket."""
        self.tally.syncs_answered += 1
        reply, changes = answer(self.copy, parse_untrusted(REQUEST, body), trio.current_time())
        self._take_synced(changes)
        return encode(reply)

    # --- internal

    async def _forget_deletions(self) -> None:
        while True:
            await trio.sleep(_EXPIRE_EVERY)
            counts_before = Counter(self.copy.deleted)
            term = self._leadership.term()
            if self.copy.expire(trio.current_time(), leading=term is not None and term == self._reconciled):
                self.tombstones_removed.update(counts_before - self.copy.deleted)

    def _term_for(self, *keys: str) -> int:
        """Count the write attempts, and return the leader's term.

        Raises Unavailable, or InvalidRequest for a member key.
        """
        self.tally.writes_tried += len(keys)
        term = self._leadership.term()
        if term is None:
            raise self._leadership.why_not()
        if member_key := next(filter(is_fact, keys), None):
            raise InvalidRequest(
                f"internal error: the leader tried to write the per-node key '{member_key}'; report this as a bug"
            )
        return term

    def _write(self, key: str, value: bytes | None, stamp: Stamp) -> None:
        try:
            entry = self.copy.put(key, value, stamp, trio.current_time())
        except ValueError as error:
            raise InvalidRequest(str(error)) from error
        self._news([entry])
        self._spread([entry], own=True)

    def _news(self, entries: Iterable[Entry]) -> None:
        """Notify watchers and waiters of changed entries, and restore overwritten attributes of this node."""
        entries = list(entries)
        if not entries:
            return
        for entry in entries:
            if not is_fact(entry.key):
                self._seen.add(entry.stamp)
        self._watchers.tell(self._arrivals.take(entries))
        self._changed.unpark_all()
        for entry in entries:
            if entry.key in self._own and entry.value != self._own[entry.key]:  # left over from a previous process
                self.put_fact(entry.key.removeprefix(self._facts), self._own[entry.key])

    def _spread(self, entries: Iterable[Entry], *, own: bool = False) -> None:
        """Gossip entries to all nodes. If they are too long or too many, announce them so that the peers sync."""
        for entry in entries:
            payload = bytes([PayloadKind.ENTRIES]) + encode([entry])
            fits_in_packet = len(payload) <= self._config.max_message
            if not (fits_in_packet and self._transport.broadcast(entry.key, self._add_origin(payload))):
                self._announcements.soon(own=own)

    async def _take_in(self) -> None:
        async for body in self._waiting:
            try:
                entries = parse_untrusted(ENTRIES, body)
            except BadPacket:
                self.tally.invalid += 1
            else:
                new_entries = self.copy.merge(entries, trio.current_time())
                self._news(new_entries)
                self._spread(new_entries)

    def _take_synced(self, changes: list[Entry]) -> None:
        if changes:
            self.tally.entries_synced += len(changes)
            self._news(changes)
            self._announcements.soon(own=False)

    async def _sync_when_due(self) -> None:
        while True:
            await self._asked.wait()
            while self._due:
                _, (peer, root) = self._due.popitem()
                if root != self.copy.root():  # else another sync has already made them equal
                    await self._sync(peer)

    async def _sync(self, peer: Member) -> bool:
        """Sync with a peer. Return True on success: then this copy has every entry that the peer had at the start."""
        sync = Sync()
        stamp_at_start = self.copy.highest
        request: Request | None = sync.start(self.copy)
        try:
            while request is not None:
                payload = bytes([PayloadKind.SYNC_REQUEST]) + encode(request)
                with trio.fail_after(_SYNC_PATIENCE):
                    reply = await self._transport.ask(peer, payload)
                if reply[:1] != bytes([PayloadKind.SYNC_REPLY]):
                    raise BadPacket("the answer is not a delta sync reply")
                parsed = parse_untrusted(REPLY, reply[1:])
                request, changes = sync.receive(self.copy, parsed, trio.current_time())
                self._take_synced(changes)
        except (OSError, BadPacket, trio.TooSlowError) as error:
            self.tally.syncs_failed += 1
            _log.info(
                "cluster state synchronization with another node failed; it will be retried. No action is needed "
                "unless this recurs",
                peer=peer.name,
                error=str(error) or "timed out",
            )
            return False
        self.tally.syncs += 1
        self.synced.set()
        leader = self._leadership.other_leader()
        if leader is not None and leader.name == peer.name:
            self._seen.complete(stamp_at_start)
        return True
