"""Keeps this node's copy of the shared map in sync with the other nodes, using gossip and delta sync."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress

import attrs
import structlog
import trio

from acme_manager.common.errors import InvalidRequest, Unavailable
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.server.ring.interfaces import LeaderStatus, MapTransport
from acme_manager.server.ring.settings import RingSettings
from acme_manager.server.ring.shared_map.entries import (
    ENTRIES_DECODER,
    MAX_VALUE_BYTES,
    ZERO_STAMP,
    SharedMapEntry,
    Stamp,
    StampGapDetector,
    encode_map_message,
    is_member_key,
    parse_map_message_untrusted,
)
from acme_manager.server.ring.shared_map.large_values import (
    PART_KEY_KIND,
    LargeValueAssembler,
    find_orphaned_part_keys,
    is_part_key,
    join_value_parts,
    list_part_keys,
    split_large_value,
)
from acme_manager.server.ring.shared_map.store import MapChangeCallback, PrefixWatchers, ReplicatedMap
from acme_manager.server.ring.shared_map.sync import (
    REPLY_DECODER,
    REQUEST_DECODER,
    SUMMARY_DECODER,
    DeltaSyncInitiator,
    SyncRequest,
    answer_sync_request,
    summarize_map,
)
from acme_manager.server.ring.types import BadPacket, Member, PayloadKind

_log = structlog.get_logger(__name__)


_SYNC_REQUEST_TIMEOUT_SECONDS = 5.0  # for a request and its reply: up to 256 KiB each, over a slow link
_GOSSIP_WAIT_SECONDS = 0.1  # before syncing with the leader
_SYNC_RETRY_DELAY_SECONDS = 0.5
_ANNOUNCEMENT_REPETITIONS = 3  # packets get lost, and a node that is up to date sends no reply
_ANNOUNCEMENT_BACKOFF = Backoff(0.2, 1.0)
_TOMBSTONE_PURGE_INTERVAL_SECONDS = 60.0


class MapChangeAnnouncer:
    """Announces map changes: first immediately, then with backoff, because each announcement may cost peers a sync.

    The argument of `announce` is True if this node made the changes. `run` must be running.
    """

    def __init__(self, announce: Callable[[bool], None]) -> None:
        self._announce = announce
        self._remaining_repetitions = 0
        self._is_local_change = self._has_new_changes = False
        self._pending = trio.Event()

    def schedule_announcement(self, *, is_local_change: bool) -> None:
        """Schedule an announcement.

        `is_local_change` means that this node made the change, so no other announces it.
        """
        self._remaining_repetitions = _ANNOUNCEMENT_REPETITIONS
        self._has_new_changes = True
        self._is_local_change = self._is_local_change or is_local_change
        self._pending.set()

    async def run(self) -> None:
        """Send the announcements when they are due, forever."""
        delays = iter(_ANNOUNCEMENT_BACKOFF)
        while True:
            await self._pending.wait()
            is_local_change = self._is_local_change
            self._has_new_changes = False
            self._remaining_repetitions -= 1
            if not self._remaining_repetitions:
                self._pending = trio.Event()
                self._is_local_change = False
            self._announce(is_local_change)
            await trio.sleep(next(delays))
            if not self._has_new_changes:
                delays = iter(_ANNOUNCEMENT_BACKOFF)


@attrs.define(kw_only=True, eq=False)
class ReplicaCounters:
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


def encode_map_summary(local_map: ReplicatedMap) -> bytes:
    """Return a summary that peers can compare with their own copy."""
    return encode_map_message(summarize_map(local_map))


class SharedMapReplica:
    """This node's replica of the shared map. All `loops` must be running.

    `start_counter` grows with every start of this node; the start time will do. It stamps the node's own attributes.
    """

    def __init__(
        self,
        settings: RingSettings,
        local_map: ReplicatedMap,
        *,
        transport: MapTransport,
        add_origin: Callable[[bytes], bytes],
        leadership: LeaderStatus,
        start_counter: int,
    ) -> None:
        self.local_map = local_map
        self.counters = ReplicaCounters()
        self.synced = trio.Event()  # with any member, at least once
        self.tombstones_removed = Counter[str]()  # by kind of key
        self._attribute_prefix = f"member/{settings.name}/"
        self._local_attributes: dict[str, bytes] = {}
        self._config = settings.config
        self._transport = transport
        self._add_origin = add_origin
        self._leadership = leadership
        self._start_counter = start_counter
        self._reconciled_term: int | None = None
        self._gap_detector = StampGapDetector()
        self._watchers = PrefixWatchers()
        self._assembler = LargeValueAssembler(self.local_map.get)
        self._change_waiters = trio.lowlevel.ParkingLot()
        self._packet_sender, self._packet_receiver = trio.open_memory_channel[bytes](settings.config.handoff_queue)
        # Keyed by name: the peer, and the root hash that it reported.
        self._pending_syncs: dict[str, tuple[Member, bytes]] = {}
        self._announcer = MapChangeAnnouncer(transport.announce_map_summary)
        self._sync_requested = WakeupEvent()
        self._leader_sync_lock = trio.Lock()
        self._replication_lock = trio.Lock()
        self._replicated_until = ZERO_STAMP
        self.loops = (
            self._merge_queued_packets_forever,
            self._run_scheduled_syncs_forever,
            self._announcer.run,
            self._purge_tombstones_forever,
        )

    # --- for the layers above

    def watch(self, prefix: str, on_change: MapChangeCallback) -> AbstractContextManager[None]:
        """Call `on_change` immediately for all keys with a prefix, and then for each change, while the block runs."""
        return self._watchers.watch(prefix, on_change, self.items(prefix))

    def get(self, key: str) -> bytes | None:
        """Return a key's value, or None if the key or any part of its value is missing."""
        raw_value = self.local_map.get(key)
        return None if raw_value is None else join_value_parts(raw_value, self.local_map.get)

    def items(self, prefix: str) -> Iterator[tuple[str, bytes]]:
        """Yield the keys with a prefix, and their values. Entries may change meanwhile."""
        for key, raw_value in self.local_map.items(prefix):
            if not is_part_key(key) and (value := join_value_parts(raw_value, self.local_map.get)) is not None:
                yield key, value

    def put(self, key: str, value: bytes) -> None:
        """Write a value of any size as the leader. Raises the same errors as `write`."""
        old_part_keys = list_part_keys(self.local_map.get(key))
        raw_value, parts = split_large_value(key, value)
        for part_key, part in parts.items():
            self.write(part_key, part)
        self.write(key, raw_value)
        self._delete_keys([part_key for part_key in old_part_keys if part_key not in parts])

    def put_all(self, values: Mapping[str, bytes]) -> None:
        """Write the changed values as the leader. Other nodes fetch them by sync. Raises the same errors as `write`."""
        term = self._require_leader_term_for_write(*values)
        changed_values = dict[str, bytes]()
        for key, value in values.items():
            raw_value = self.local_map.get(key)
            if len(value) > MAX_VALUE_BYTES or list_part_keys(raw_value):
                if value != self.get(key):
                    self.put(key, value)
            elif value != raw_value:
                changed_values[key] = value
        first_sequence = self.local_map.next_leader_stamp(term).sequence
        try:
            entries = [
                SharedMapEntry(key, Stamp(term, sequence), value)
                for sequence, (key, value) in enumerate(changed_values.items(), first_sequence)
            ]
        except ValueError as error:
            raise InvalidRequest(str(error)) from error
        self._handle_changed_entries(self.local_map.merge_entries(entries, trio.current_time()))
        self.counters.writes_done += len(values)
        self._announcer.schedule_announcement(is_local_change=True)

    def remove(self, key: str) -> None:
        """Delete a key as the leader. Raises the same errors as `write`."""
        old_part_keys = list_part_keys(self.local_map.get(key))
        self.write(key, None)
        self._delete_keys(old_part_keys)

    def mark_reconciled(self, term: int) -> None:
        """Record that this copy matches storage in this leader's term, which allows purging old tombstones.

        Also deletes orphaned parts of large values.
        """
        self._reconciled_term = term
        if self.local_map.value_counts[PART_KEY_KIND]:
            with suppress(Unavailable):  # the next leader cleans up instead
                self._delete_keys(find_orphaned_part_keys(self.local_map.items()))

    def _delete_keys(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.write(key, None)

    def write(self, key: str, value: bytes | None) -> None:
        """Write an entry as the leader; None deletes the key. Raises InvalidRequest, or NotLeader, NoQuorum etc."""
        self._write_and_gossip_entry(
            key, value, self.local_map.next_leader_stamp(self._require_leader_term_for_write(key))
        )
        self.counters.writes_done += 1

    def publish_node_attribute(self, name: str, value: bytes) -> None:
        """Publish an attribute of this node as `member/<node name>/<name>`. Other nodes can only read it."""
        key = self._attribute_prefix + name
        self._local_attributes[key] = value
        if self.local_map.get(key) != value:
            self._write_and_gossip_entry(key, value, self.local_map.next_member_stamp(key, self._start_counter))

    def remove_node_attributes(self) -> None:
        """Delete all published attributes of this node."""
        for key in tuple(self._local_attributes):
            del self._local_attributes[key]
            self._write_and_gossip_entry(key, None, self.local_map.next_member_stamp(key, self._start_counter))

    async def wait_for_stamp(self, stamp: Stamp) -> None:
        """Wait until this copy has all writes up to a stamp. If gossip does not bring them, sync with the leader."""
        with trio.move_on_after(_GOSSIP_WAIT_SECONDS):
            while not self._has_all_writes_until(stamp):
                await self._change_waiters.park()
        while not self._has_all_writes_until(stamp):
            async with self._leader_sync_lock:  # another task may have synced while this one waited
                leader = self._leadership.get_remote_leader()
                if self._has_all_writes_until(stamp):
                    return
                if leader is not None and await self.sync_with_peer(leader) and self.local_map.highest_stamp >= stamp:
                    self._gap_detector.mark_complete_until(stamp)
                else:
                    await trio.sleep(_SYNC_RETRY_DELAY_SECONDS)

    def _has_all_writes_until(self, stamp: Stamp) -> bool:
        return self._gap_detector.complete_until >= stamp or (
            self._leadership.leader_term() is not None and self.local_map.highest_stamp >= stamp
        )

    async def wait_until_replicated(self) -> None:
        """As the leader, sync with a peer until it has all current writes. Return immediately if there is no peer."""
        stamp = self.local_map.highest_stamp
        while self._replicated_until < stamp:
            async with self._replication_lock:  # callers that come meanwhile share the next sync
                if self._replicated_until >= stamp:
                    return
                synced_stamp = self.local_map.highest_stamp
                peer = self._transport.pick_random_peer()
                if peer is None:
                    return
                if await self.sync_with_peer(peer):
                    self._replicated_until = synced_stamp
                else:
                    await trio.sleep(_SYNC_RETRY_DELAY_SECONDS)

    # --- events

    def enqueue_entries_packet(self, body: bytes) -> None:
        """Queue a packet of entries, or drop it if the queue is full."""
        self.counters.received += 1
        self.counters.received_bytes += len(body)
        try:
            self._packet_sender.send_nowait(body)
        except trio.WouldBlock:
            self.counters.dropped += 1

    @property
    def queued_packet_count(self) -> int:
        """Number of packets in the queue."""
        return self._packet_sender.statistics().current_buffer_used

    def compare_peer_summary(self, peer: Member, body: bytes) -> None:
        """Compare a peer's summary with this copy, and sync if they differ. Raises BadPacket."""
        root = parse_map_message_untrusted(SUMMARY_DECODER, body).root
        if root != self.local_map.compute_root_hash():
            self.schedule_sync(peer, root)
        else:
            self.synced.set()

    def schedule_sync(self, peer: Member, root_hash: bytes = b"") -> None:
        """Sync with a peer as soon as no other sync is in progress. `root_hash` is the peer's, if known."""
        self._pending_syncs[peer.name] = (peer, root_hash)
        self._sync_requested.notify()

    def answer_sync_request_untrusted(self, body: bytes) -> bytes:
        """Answer a peer's sync request. Raises BadPacket."""
        self.counters.syncs_answered += 1
        reply, changes = answer_sync_request(
            self.local_map, parse_map_message_untrusted(REQUEST_DECODER, body), trio.current_time()
        )
        self._handle_synced_changes(changes)
        return encode_map_message(reply)

    # --- internal

    async def _purge_tombstones_forever(self) -> None:
        while True:
            await trio.sleep(_TOMBSTONE_PURGE_INTERVAL_SECONDS)
            counts_before = Counter(self.local_map.tombstone_counts)
            term = self._leadership.leader_term()
            if self.local_map.purge_expired_tombstones(
                trio.current_time(), is_reconciled_leader=term is not None and term == self._reconciled_term
            ):
                self.tombstones_removed.update(counts_before - self.local_map.tombstone_counts)

    def _require_leader_term_for_write(self, *keys: str) -> int:
        """Count the write attempts, and return the leader's term.

        Raises Unavailable, or InvalidRequest for a member key.
        """
        self.counters.writes_tried += len(keys)
        term = self._leadership.leader_term()
        if term is None:
            raise self._leadership.explain_why_not_writable()
        if member_key := next(filter(is_member_key, keys), None):
            raise InvalidRequest(
                f"internal error: the leader tried to write the per-node key '{member_key}'; report this as a bug"
            )
        return term

    def _write_and_gossip_entry(self, key: str, value: bytes | None, stamp: Stamp) -> None:
        try:
            entry = self.local_map.put(key, value, stamp, trio.current_time())
        except ValueError as error:
            raise InvalidRequest(str(error)) from error
        self._handle_changed_entries([entry])
        self._gossip_entries([entry], is_local_change=True)

    def _handle_changed_entries(self, entries: Iterable[SharedMapEntry]) -> None:
        """Notify watchers and waiters of changed entries, and restore overwritten attributes of this node."""
        entries = list(entries)
        if not entries:
            return
        for entry in entries:
            if not is_member_key(entry.key):
                self._gap_detector.record_arrival(entry.stamp)
        self._watchers.notify(self._assembler.assemble_changed_values(entries))
        self._change_waiters.unpark_all()
        for entry in entries:
            # Such an entry is left over from a previous process.
            if entry.key in self._local_attributes and entry.value != self._local_attributes[entry.key]:
                self.publish_node_attribute(
                    entry.key.removeprefix(self._attribute_prefix), self._local_attributes[entry.key]
                )

    def _gossip_entries(self, entries: Iterable[SharedMapEntry], *, is_local_change: bool = False) -> None:
        """Gossip entries to all nodes. If they are too long or too many, announce them so that the peers sync."""
        for entry in entries:
            payload = bytes([PayloadKind.ENTRIES]) + encode_map_message([entry])
            fits_in_packet = len(payload) <= self._config.max_message
            if not (fits_in_packet and self._transport.broadcast(entry.key, self._add_origin(payload))):
                self._announcer.schedule_announcement(is_local_change=is_local_change)

    async def _merge_queued_packets_forever(self) -> None:
        async for body in self._packet_receiver:
            try:
                entries = parse_map_message_untrusted(ENTRIES_DECODER, body)
            except BadPacket:
                self.counters.invalid += 1
            else:
                new_entries = self.local_map.merge_entries(entries, trio.current_time())
                self._handle_changed_entries(new_entries)
                self._gossip_entries(new_entries)

    def _handle_synced_changes(self, changes: list[SharedMapEntry]) -> None:
        if changes:
            self.counters.entries_synced += len(changes)
            self._handle_changed_entries(changes)
            self._announcer.schedule_announcement(is_local_change=False)

    async def _run_scheduled_syncs_forever(self) -> None:
        while True:
            await self._sync_requested.wait()
            while self._pending_syncs:
                _, (peer, root) = self._pending_syncs.popitem()
                if root != self.local_map.compute_root_hash():  # else another sync has already made them equal
                    await self.sync_with_peer(peer)

    async def sync_with_peer(self, peer: Member) -> bool:
        """Sync with a peer. Return True on success: then this copy has every entry that the peer had at the start."""
        sync = DeltaSyncInitiator()
        stamp_at_start = self.local_map.highest_stamp
        request: SyncRequest | None = sync.start(self.local_map)
        try:
            while request is not None:
                payload = bytes([PayloadKind.SYNC_REQUEST]) + encode_map_message(request)
                with trio.fail_after(_SYNC_REQUEST_TIMEOUT_SECONDS):
                    reply = await self._transport.send_request(peer, payload)
                if reply[:1] != bytes([PayloadKind.SYNC_REPLY]):
                    raise BadPacket("the answer is not a delta sync reply")
                parsed = parse_map_message_untrusted(REPLY_DECODER, reply[1:])
                request, changes = sync.handle_reply(self.local_map, parsed, trio.current_time())
                self._handle_synced_changes(changes)
        except (OSError, BadPacket, trio.TooSlowError) as error:
            self.counters.syncs_failed += 1
            _log.info(
                "cluster state synchronization with another node failed; it will be retried. No action is needed "
                "unless this recurs",
                peer=peer.name,
                error=str(error) or "timed out",
            )
            return False
        self.counters.syncs += 1
        self.synced.set()
        leader = self._leadership.get_remote_leader()
        if leader is not None and leader.name == peer.name:
            self._gap_detector.mark_complete_until(stamp_at_start)
        return True
