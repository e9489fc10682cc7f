"""The state that the membership components share: members, timers, gossip queues, counters and pending effects."""

from __future__ import annotations

import itertools
import math
import random
from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import NamedTuple

import attrs

from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.protocol.messages import MsgpackMessage, encode_compound_packet, encode_message
from acme_manager.server.ring.protocol.meta import parse_cluster_origin
from acme_manager.server.ring.types import Address, Effect, Member, MemberStatus, SendPacket

GONE_STATUSES = frozenset({MemberStatus.DEAD, MemberStatus.LEFT})
LIVE_STATUSES = frozenset({MemberStatus.ALIVE, MemberStatus.SUSPECT})


class MemberRoster:
    """Members by name, at most `max_members`.

    Formulas and push/pull exchanges use `current`. Members in `gone` are remembered, so that outdated claims can't
    revive a dead member, and so that a member behind a healed partition can be found.
    """

    def __init__(self, config: RingConfig, local_member: Member, rng: random.Random) -> None:
        self._config = config
        self._rng = rng
        self._local_name = local_member.name
        self._probe_order: list[str] = []  # current members except this node
        self._next_probe_index = 0
        self.current: dict[str, Member] = {local_member.name: local_member}
        self.gone: dict[str, Member] = {}  # oldest first

    @property
    def local_member(self) -> Member:
        """This node."""
        return self.current[self._local_name]

    def get(self, name: str) -> Member | None:
        """Return a member, current or gone."""
        return self.current.get(name) or self.gone.get(name)

    def iter_all_members(self) -> Iterator[Member]:
        """Yield the current members, then the gone members."""
        yield from self.current.values()
        yield from self.gone.values()

    def iter_other_members(self) -> Iterable[Member]:
        """Return the current members except this node, in no particular order."""
        return (self.current[name] for name in self._probe_order)

    def is_alone(self) -> bool:
        """Return True if no other member is alive or suspect."""
        return not any(member.status in LIVE_STATUSES for member in self.iter_other_members())

    def add_or_replace(self, member: Member) -> bool:
        """Add or replace a member. A gone member becomes current again. Return False if the roster is full."""
        if member.name not in self.current:
            if self.gone.pop(member.name, None) is None and not self._evict_gone_member_if_full():
                return False
            self._probe_order.insert(self._rng.randrange(len(self._probe_order) + 1), member.name)
        self.current[member.name] = member
        return True

    def pick_next_probe_target(self, now: float) -> Member | None:
        """Return the next live member, round-robin. Each round moves long-dead members to `gone` and reshuffles."""
        for _ in range(len(self._probe_order) + 1):
            if self._next_probe_index >= len(self._probe_order):
                self._next_probe_index = 0
                self._prune_gone_members(now)
                self._rng.shuffle(self._probe_order)
            if not self._probe_order:
                return None
            member = self.current[self._probe_order[self._next_probe_index]]
            self._next_probe_index += 1
            if member.status in LIVE_STATUSES:
                return member
        return None

    def should_receive_gossip(self, member: Member, now: float) -> bool:
        """Return True if a member is live, or died so recently that it may still refute. False if it has left."""
        if member.status is MemberStatus.DEAD:
            return now - member.since <= self._config.gossip_to_dead
        return member.status in LIVE_STATUSES

    def sample_other_members(self, count: int, predicate: Callable[[Member], bool]) -> list[Member]:
        """Return up to `count` random other members that satisfy `predicate`."""
        candidates = list(filter(predicate, self.iter_other_members()))
        return self._rng.sample(candidates, min(count, len(candidates)))

    def _evict_gone_member_if_full(self) -> bool:
        """Return True if another member fits, evicting the oldest gone member if necessary."""
        if len(self.current) + len(self.gone) < self._config.max_members:
            return True
        if self.gone:
            del self.gone[next(iter(self.gone))]
            return True
        return False

    def _prune_gone_members(self, now: float) -> None:
        for member in list(self.iter_other_members()):
            if member.status in GONE_STATUSES and now - member.since > self._config.gossip_to_dead:
                del self.current[member.name]
                self.gone[member.name] = member
        self._probe_order = [name for name in self.current if name != self._local_name]
        for member in list(self.gone.values()):
            if now - member.since > self._config.graveyard_memory:
                del self.gone[member.name]


TimerCallback = Callable[[float], None]


class KeyedTimers:
    """One-shot timers by key. Scheduling a key again replaces its timer."""

    def __init__(self) -> None:
        self._sequence = itertools.count()
        # Each value has the due time, sequence number, key and callback.
        self._timers: dict[Hashable, tuple[float, int, Hashable, TimerCallback]] = {}

    def schedule(self, key: Hashable, due_at: float, action: TimerCallback) -> None:
        """Run `action(now)` once, at `due_at` or later."""
        self._timers[key] = (due_at, next(self._sequence), key, action)

    def cancel(self, key: Hashable) -> None:
        """Cancel a key's action, if any."""
        self._timers.pop(key, None)

    def get_due_time(self, key: Hashable) -> float | None:
        """Return when the key's action is due, or None."""
        timer = self._timers.get(key)
        return timer[0] if timer else None

    def next_deadline(self) -> float:
        """Return when the next action is due; infinity if there is none."""
        return min(self._timers.values(), default=(math.inf,))[0]

    def run_due_actions(self, now: float) -> None:
        """Run the actions that are due. Actions that they schedule for `now` or earlier wait for the next call."""
        for timer in self._list_due_timers(now):
            _, _, key, action = timer
            if self._timers.get(key) is timer:  # an earlier action may have cancelled or moved it
                del self._timers[key]
                action(now)

    def postpone_overdue_actions(self, now: float, until: float) -> None:
        """Postpone all overdue actions to `until`, in their order."""
        for _, _, key, action in self._list_due_timers(now):
            self.schedule(key, until, action)

    def _list_due_timers(self, now: float) -> list[tuple[float, int, Hashable, TimerCallback]]:
        return sorted(timer for timer in self._timers.values() if timer[0] <= now)


# Messages to gossip: each is sent a limited number of times, the least sent first. There are two queues: messages about
# members go first, and those of the layers above fill the rest of a packet. In both, each message has a key, and a
# newer one replaces the older one, so a queue never holds more messages than there are names or keys.

_COMPOUND_HEADER_BYTES = 2  # type byte and count
_PART_HEADER_BYTES = 2  # the field with a part's length
_MAX_PARTS_PER_PACKET = 255
_UNLIMITED_BYTES = 2**31  # enough for every message


class _QueuedBroadcast(NamedTuple):
    """A queued message. The sort order is: fewest transmissions first, then largest, then newest."""

    transmits: int
    negated_length: int
    negated_sequence: int
    key: str
    message: bytes


class BroadcastQueue:
    """A transmit-limited queue with one slot per key, of at most `limit` items."""

    def __init__(self, max_items: int) -> None:
        self._max_items = max_items
        self._items: dict[str, _QueuedBroadcast] = {}
        self._sorted_items: list[_QueuedBroadcast] = []
        self._sequence = itertools.count()
        self.queued_bytes = 0
        self.dropped = 0  # items dropped to make room before they were sent often enough

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, key: str) -> bool:
        return key in self._items

    def put(self, key: str, message: bytes) -> None:
        """Queue a message, replacing a queued message with the same key."""
        self.remove(key)
        if len(self._items) >= self._max_items:
            self.dropped += 1
            self.remove(self._sorted_items[-1].key)  # an item with the most transmissions
        self.queued_bytes += len(message)
        self._insert_sorted(0, key, message)

    def remove(self, key: str) -> None:
        """Remove a key, if present."""
        item = self._items.pop(key, None)
        if item is not None:
            self.queued_bytes -= len(item.message)
            del self._sorted_items[bisect_left(self._sorted_items, item)]

    def take_least_sent(self, max_bytes: int) -> _QueuedBroadcast | None:
        """Take out the least sent item of at most `max_bytes`. The caller must pass it to `requeue_sent_items`."""
        index = 0
        while index < len(self._sorted_items):
            transmits = self._sorted_items[index].transmits
            index = bisect_left(self._sorted_items, (transmits, -max_bytes), index)
            if index < len(self._sorted_items) and self._sorted_items[index].transmits == transmits:
                return self._sorted_items.pop(index)
        return None

    def requeue_sent_items(self, sent_items: Iterable[_QueuedBroadcast], transmit_limit: int) -> None:
        """Count one transmission for each item, and requeue the items that have not reached `transmit_limit`."""
        for item in sent_items:
            if item.transmits + 1 >= transmit_limit:
                del self._items[item.key]
                self.queued_bytes -= len(item.message)
            else:
                self._insert_sorted(item.transmits + 1, item.key, item.message)

    def _insert_sorted(self, transmits: int, key: str, message: bytes) -> None:
        item = self._items[key] = _QueuedBroadcast(transmits, -len(message), -next(self._sequence), key, message)
        insort(self._sorted_items, item)


class GossipQueues:
    """Holds the queues of membership messages and user messages, and builds packets from them."""

    def __init__(self, *, max_packet_bytes: int, max_members: int, max_user_messages: int) -> None:
        self._max_packet_bytes = max_packet_bytes
        self.members = BroadcastQueue(max_members)
        self.user = BroadcastQueue(max_user_messages)

    def __bool__(self) -> bool:
        return bool(len(self.members) or len(self.user))

    def build_packets(self, count: int, transmit_limit: int, *leading_messages: bytes) -> list[bytes]:
        """Build up to `count` packets for one receiver, with no message in two of them.

        The first packet begins with `leading_messages`. User messages come first in every second packet, so that a
        burst of dead messages does not delay them.
        """
        member_selection = (self.members, list[_QueuedBroadcast]())
        user_selection = (self.user, list[_QueuedBroadcast]())
        packets = []
        for packet_index in range(count):
            parts = list(leading_messages) if packet_index == 0 else []
            remaining_bytes = (
                self._max_packet_bytes - _COMPOUND_HEADER_BYTES - sum(_PART_HEADER_BYTES + len(part) for part in parts)
            )
            for queue, picked in (
                (member_selection, user_selection) if packet_index % 2 == 0 else (user_selection, member_selection)
            ):
                while len(parts) < _MAX_PARTS_PER_PACKET:
                    # A message above the packet budget is sent on its own.
                    item = queue.take_least_sent(remaining_bytes - _PART_HEADER_BYTES if parts else _UNLIMITED_BYTES)
                    if item is None:
                        break
                    picked.append(item)
                    parts.append(item.message)
                    remaining_bytes -= _PART_HEADER_BYTES + len(item.message)
            if not parts:
                break
            packets.append(encode_compound_packet(parts))
        for queue, picked in (member_selection, user_selection):
            queue.requeue_sent_items(picked, transmit_limit)
        return packets


@attrs.define(kw_only=True, eq=False)
class MembershipCounters:
    """Counters since startup."""

    probes: int = 0
    probes_failed: int = 0  # no answer: neither directly, nor through relays, nor over TCP
    probes_by_tcp: int = 0  # answered over TCP only: UDP is blocked somewhere
    relays: int = 0  # indirect probes on behalf of others
    relays_dropped: int = 0  # too many at once
    suspicions: int = 0
    deaths: int = 0  # not counting members that left
    refutations: int = 0  # of claims about this node
    challenges: int = 0  # outdated claims that a gone member is alive, answered with its known status
    refused: int = 0  # rejected claims
    user_received: int = 0
    user_refused: int = 0  # this node's own messages that are too long for a packet
    unreadable: int = 0  # parts of compound messages
    pauses: int = 0  # times that this process was paused for longer than a probe may take


class MembershipState:
    """One node's membership state. Used only by the parts of the core."""

    def __init__(self, config: RingConfig, local_member: Member, rng: random.Random) -> None:
        self.config = config
        self.rng = rng
        self.name = local_member.name
        self.vsn = config.vsn
        self.leaving = False
        self.roster = MemberRoster(config, local_member, rng)
        self.timers = KeyedTimers()
        self.health_score = 0  # higher is worse; slows down probing, so that an unhealthy node accuses less
        self.broadcasts = GossipQueues(
            max_packet_bytes=config.payload_budget, max_members=config.max_members, max_user_messages=config.max_queued
        )
        self.counters = MembershipCounters()
        self.effects: list[Effect] = []
        self.origin = parse_cluster_origin(local_member.meta)

    @property
    def transmit_limit(self) -> int:
        """How many times each message is sent at the ring's current size."""
        return self.config.transmit_limit(len(self.roster.current))

    def adjust_health_score(self, delta: int) -> None:
        """Add `delta` to the health score, within its limits. A higher score means worse health."""
        self.health_score = min(max(self.health_score + delta, 0), self.config.awareness_max - 1)

    def is_from_other_cluster(self, meta: bytes) -> bool:
        """Return True if a node with this metadata belongs to another cluster."""
        return bool(self.origin.storage) and self.origin.is_different_cluster(parse_cluster_origin(meta))

    def send_packet(self, to: Address, packet: bytes) -> None:
        """Send a complete packet."""
        self.effects.append(SendPacket(to, packet))

    def send_with_piggybacked_gossip(self, to: Address, *messages: MsgpackMessage) -> None:
        """Send messages, and fill the packet with queued gossip."""
        [packet] = self.broadcasts.build_packets(1, self.transmit_limit, *map(encode_message, messages))
        self.send_packet(to, packet)

    def queue_member_gossip(self, name: str, message: MsgpackMessage) -> None:
        """Queue a message about a member for gossip, replacing any queued message about that member."""
        self.broadcasts.members.put(name, encode_message(message))
