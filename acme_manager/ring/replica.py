"""The driver of shared_map/: this node's copy of the shared map, kept equal to those of the others."""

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


_SYNC_PATIENCE = 5.0  # seconds for one request and its reply: up to 256 KiB each, over a slow link
_GOSSIP_PATIENCE = 0.1  # seconds to wait for gossip before asking the leader
_ASK_AGAIN = 0.5
_TIMES = 3  # repetitions: packets get lost, and a node that has everything sends no reply
_PAUSES = Pauses(0.2, 1.0)  # between two announcements
_EXPIRE_EVERY = 60.0


class Announcements:
    """Sends announcements, the first at once. They get rarer while changes keep coming: each may cost others a sync.

    `announce` is told whether this node made the changes. `run` must be running.
    """

    def __init__(self, announce: Callable[[bool], None]) -> None:
        self._announce = announce
        self._left = 0
        self._own = self._fresh = False
        self._wanted = trio.Event()

    def soon(self, *, own: bool) -> None:
        """Announce that there are changes. `own`: this node made them, and no other node announces them."""
        self._left, self._fresh, self._own = _TIMES, True, self._own or own
        self._wanted.set()

    async def run(self) -> None:
        """Send the announcements when they are due, forever."""
        pauses = iter(_PAUSES)
        while True:
            await self._wanted.wait()
            own, self._fresh = self._own, False
            self._left -= 1
            if not self._left:
                self._wanted, self._own = trio.Event(), False
            self._announce(own)
            await trio.sleep(next(pauses))
            if not self._fresh:
                pauses = iter(_PAUSES)


@attrs.define(kw_only=True, eq=False)
class Tally:
    """Counters of what happened to the map since startup."""

    writes_tried: int = 0
    writes_done: int = 0
    received: int = 0  # packets of entries
    received_bytes: int = 0
    invalid: int = 0
    dropped: int = 0  # packets dropped because too many were waiting
    syncs: int = 0  # successful syncs that we started
    syncs_failed: int = 0
    syncs_answered: int = 0  # requests from others
    entries_synced: int = 0  # entries received by sync, whichever side started it


def encode_summary(copy: ReplicatedMap) -> bytes:
    """Return a summary that peers can compare with their own copy."""
    return encode(summary(copy))


class Replica:
    """This node's copy. The `loops` must run.

    `starts` is a number that grows with every start of this node, such as the time. It stamps the node's own facts.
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
        self._watchers, self._arrivals = Watchers(), PartAssembler(self.copy.get)
        self._changed = trio.lowlevel.ParkingLot()
        self._arrived, self._waiting = trio.open_memory_channel[bytes](settings.config.handoff_queue)
        self._due: dict[str, tuple[Member, bytes]] = {}  # members to sync with, and the root that each has reported
        self._announcements = Announcements(transport.announce)
        self._asked = Bell()
        self._asking_leader = trio.Lock()
        self._replicating, self._replicated = trio.Lock(), ZERO
        self.loops = (self._take_in, self._sync_when_due, self._announcements.run, self._forget_deletions)

    # --- for the layers above

    def watch(self, prefix: str, changed: Changed) -> AbstractContextManager[None]:
        """Call `changed` at once for all keys with a prefix, and then for each change, while the block runs."""
        return self._watchers.watch(prefix, changed, self.items(prefix))

    def get(self, key: str) -> bytes | None:
        """Return a value, None if there is none or parts of it are missing."""
        raw = self.copy.get(key)
        return None if raw is None else join(raw, self.copy.get)

    def items(self, prefix: str) -> Iterator[tuple[str, bytes]]:
        """Yield the keys with a prefix, and their values. Entries may change meanwhile."""
        for key, raw in self.copy.items(prefix):
            if not is_part(key) and (value := join(raw, self.copy.get)) is not None:
                yield key, value

    def put(self, key: str, value: bytes) -> None:
        """Write a value of any size as the leader. Raises as `write`."""
        old = parts_of(self.copy.get(key))
        raw, beside = split(key, value)
        for name, part in beside.items():
            self.write(name, part)
        self.write(key, raw)
        self._remove([name for name in old if name not in beside])

    def put_all(self, values: Mapping[str, bytes]) -> None:
        """Write those values as the leader that are new. The other nodes get them by a sync. Raises as `write`."""
        term, new = self._term_for(*values), dict[str, bytes]()
        for key, value in values.items():
            raw = self.copy.get(key)
            if len(value) > MAX_VALUE or parts_of(raw):
                if value != self.get(key):
                    self.put(key, value)
            elif value != raw:
                new[key] = value
        first = self.copy.next_stamp(term).sequence
        try:
            entries = [Entry(key, Stamp(term, number), value) for number, (key, value) in enumerate(new.items(), first)]
        except ValueError as error:
            raise InvalidRequest(str(error)) from error
        self._news(self.copy.merge(entries, trio.current_time()))
        self.tally.writes_done += len(values)
        self._announcements.soon(own=True)

    def remove(self, key: str) -> None:
        """Delete a key as the leader. Raises as `write`."""
        old = parts_of(self.copy.get(key))
        self.write(key, None)
        self._remove(old)

    def reconciled(self, term: int) -> None:
        """Report that this copy matches storage in a term that this node leads, so old deletions may be forgotten."""
        self._reconciled = term
        if self.copy.sizes[KIND]:
            with suppress(Unavailable):  # the next leader does it
                self._remove(orphans(self.copy.items()))

    def _remove(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.write(key, None)

    def write(self, key: str, value: bytes | None) -> None:
        """Write an entry as the leader; None deletes the key. Raises InvalidRequest, or NotLeader, NoQuorum etc."""
        self._write(key, value, self.copy.next_stamp(self._term_for(key)))
        self.tally.writes_done += 1

    def put_fact(self, name: str, value: bytes) -> None:
        """Publish a fact about this node as `member/<its name>/<name>`, which others can only read."""
        key = self._facts + name
        self._own[key] = value
        if self.copy.get(key) != value:
            self._write(key, value, self.copy.next_fact_stamp(key, self._starts))

    def remove_facts(self) -> None:
        """Delete all facts about this node."""
        for key in tuple(self._own):
            del self._own[key]
            self._write(key, None, self.copy.next_fact_stamp(key, self._starts))

    async def wait_for(self, stamp: Stamp) -> None:
        """Return once this copy has everything up to a stamp. If gossip does not bring it, ask the leader."""
        with trio.move_on_after(_GOSSIP_PATIENCE):
            while not self._has(stamp):
                await self._changed.park()
        while not self._has(stamp):
            async with self._asking_leader:  # another task may have fetched it while this one waited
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
        """Return once another node has all that is in this copy now, or there is none: as the leader, ask one."""
        stamp = self.copy.highest
        while self._replicated < stamp:
            async with self._replicating:  # callers that come meanwhile share the next sync
                if self._replicated >= stamp:
                    return
                reached, peer = self.copy.highest, self._transport.any_peer()
                if peer is None:
                    return
                if await self._sync(peer):
                    self._replicated = reached
                else:
                    await trio.sleep(_ASK_AGAIN)

    # --- events

    def receive(self, body: bytes) -> None:
        """Queue a packet of entries. If too many are waiting, it is dropped."""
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
        """Sync with a peer as soon as no other sync is in progress. `root`: the peer's, if known."""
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
            before, term = Counter(self.copy.deleted), self._leadership.term()
            if self.copy.expire(trio.current_time(), leading=term is not None and term == self._reconciled):
                self.tombstones_removed.update(before - self.copy.deleted)

    def _term_for(self, *keys: str) -> int:
        self.tally.writes_tried += len(keys)
        term = self._leadership.term()
        if term is None:
            raise self._leadership.why_not()
        if fact := next(filter(is_fact, keys), None):
            raise InvalidRequest(
                f"internal error: the leader tried to write the per-node key '{fact}'; report this as a bug"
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
        """Send entries to all nodes: by gossip, or, if they are too long or too many, by having others sync."""
        for entry in entries:
            payload = bytes([PayloadKind.ENTRIES]) + encode([entry])
            short = len(payload) <= self._config.max_message
            if not (short and self._transport.broadcast(entry.key, self._add_origin(payload))):
                self._announcements.soon(own=own)

    async def _take_in(self) -> None:
        async for body in self._waiting:
            try:
                entries = parse_untrusted(ENTRIES, body)
            except BadPacket:
                self.tally.invalid += 1
            else:
                news = self.copy.merge(entries, trio.current_time())
                self._news(news)
                self._spread(news)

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
        """Sync with a peer. Return whether it succeeded: then this copy has all that the peer had at the start."""
        sync, before = Sync(), self.copy.highest
        request: Request | None = sync.start(self.copy)
        try:
            while request is not None:
                question = bytes([PayloadKind.SYNC_REQUEST]) + encode(request)
                with trio.fail_after(_SYNC_PATIENCE):
                    reply = await self._transport.ask(peer, question)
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
            self._seen.complete(before)
        return True
