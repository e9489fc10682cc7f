"""The state that the membership components share: members, timers, gossip queues, counters and pending effects."""

from __future__ import annotations

import itertools
import math
import random
from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import NamedTuple

import attrs

from acme_manager.ring.config import RingConfig
from acme_manager.ring.protocol.messages import Mapped, compound, encode
from acme_manager.ring.protocol.meta import origin_of
from acme_manager.ring.types import Address, Effect, Member, MemberStatus, SendPacket

GONE = frozenset({MemberStatus.DEAD, MemberStatus.LEFT})
LIVE = frozenset({MemberStatus.ALIVE, MemberStatus.SUSPECT})


class Roster:
    """Members by name, at most `max_members`.

    Formulas and push/pull exchanges use `current`. Members in `gone` are remembered, so that outdated claims can't
    revive a dead member, and so that a member behind a healed partition can be found.
    """

    def __init__(self, config: RingConfig, own: Member, rng: random.Random) -> None:
        self._config = config
        self._rng = rng
        self._own = own.name
        self._order: list[str] = []  # current members except this node
        self._next = 0
        self.current: dict[str, Member] = {own.name: own}
        self.gone: dict[str, Member] = {}  # oldest first

    @property
    def own(self) -> Member:
        """This node."""
        return self.current[self._own]

    def get(self, name: str) -> Member | None:
        """Return a member, current or gone."""
        return self.current.get(name) or self.gone.get(name)

    def everybody(self) -> Iterator[Member]:
        """Yield the current members, then the gone members."""
        yield from self.current.values()
        yield from self.gone.values()

    def others(self) -> Iterable[Member]:
        """Return the current members except this node, in no particular order."""
        return (self.current[name] for name in self._order)

    def alone(self) -> bool:
        """Return True if no other member is alive or suspect."""
        return not any(member.status in LIVE for member in self.others())

    def put(self, member: Member) -> bool:
        """Add or replace a member. A gone member becomes current again. Return False if the roster is full."""
        if member.name not in self.current:
            if self.gone.pop(member.name, None) is None and not self._make_room():
                return False
            self._order.insert(self._rng.randrange(len(self._order) + 1), member.name)
        self.current[member.name] = member
        return True

    def next_to_probe(self, now: float) -> Member | None:
        """Return the next live member, round-robin. Each round moves long-dead members to `gone` and reshuffles."""
        for _ in range(len(self._order) + 1):
            if self._next >= len(self._order):
                self._next = 0
                self._bury(now)
                self._rng.shuffle(self._order)
            if not self._order:
                return None
            member = self.current[self._order[self._next]]
            self._next += 1
            if member.status in LIVE:
                return member
        return None

    def hears_gossip(self, member: Member, now: float) -> bool:
        """Return True if a member is live, or died so recently that it may still refute. False if it has left."""
        if member.status is MemberStatus.DEAD:
            return now - member.since <= self._config.gossip_to_dead
        return member.status in LIVE

    def sample(self, count: int, wanted: Callable[[Member], bool]) -> list[Member]:
        """Return up to `count` random other members that satisfy `predicate`."""
        candidates = list(filter(wanted, self.others()))
        return self._rng.sample(candidates, min(count, len(candidates)))

    def _make_room(self) -> bool:
        """Return True if another member fits, evicting the oldest gone member if necessary."""
        if len(self.current) + len(self.gone) < self._config.max_members:
            return True
        if self.gone:
            del self.gone[next(iter(self.gone))]
            return True
        return False

    def _bury(self, now: float) -> None:
        for member in list(self.others()):
            if member.status in GONE and now - member.since > self._config.gossip_to_dead:
                del self.current[member.name]
                self.gone[member.name] = member
        self._order = [name for name in self.current if name != self._own]
        for member in list(self.gone.values()):
            if now - member.since > self._config.graveyard_memory:
                del self.gone[member.name]


Action = Callable[[float], None]


class Timers:
    """One-shot timers by key. Scheduling a key again replaces its timer."""

    def __init__(self) -> None:
        self._numbers = itertools.count()
        self._actions: dict[Hashable, tuple[float, int, Hashable, Action]] = {}  # due time, sequence, key, callback

    def set(self, key: Hashable, when: float, action: Action) -> None:
        """Run `action(now)` once, at `due_at` or later."""
        self._actions[key] = (when, next(self._numbers), key, action)

    def cancel(self, key: Hashable) -> None:
        """Cancel a key's action, if any."""
        self._actions.pop(key, None)

    def when(self, key: Hashable) -> float | None:
        """Return when the key's action is due, or None."""
        timer = self._actions.get(key)
        return timer[0] if timer else None

    def deadline(self) -> float:
        """Return when the next action is due; infinity if there is none."""
        return min(self._actions.values(), default=(math.inf,))[0]

    def run(self, now: float) -> None:
        """Run the actions that are due. Actions that they schedule for `now` or earlier wait for the next call."""
        for timer in self._due(now):
            _, _, key, action = timer
            if self._actions.get(key) is timer:  # an earlier action may have cancelled or moved it
                del self._actions[key]
                action(now)

    def forgive(self, now: float, until: float) -> None:
        """Postpone all overdue actions to `until`, in their order."""
        for _, _, key, action in self._due(now):
            self.set(key, until, action)

    def _due(self, now: float) -> list[tuple[float, int, Hashable, Action]]:
        return sorted(timer for timer in self._actions.values() if timer[0] <= now)


# Messages to gossip: each is sent a limited number of times, the least sent first. There are two queues: messages about
# members go first, and those of the layers above fill the rest of a packet. In both, each message has a key, and a
# newer one replaces the older one, so a queue never holds more messages than there are names or keys.

_COMPOUND_HEADER = 2  # type byte and count
_PART_HEADER = 2  # the field with a part's length
_MOST_PARTS = 255
_ANY = 2**31  # enough for every message


class _Item(NamedTuple):
    """A queued message. The sort order is: fewest transmissions first, then largest, then newest."""

    transmits: int
    minus_length: int
    minus_number: int
    key: str
    message: bytes


class BroadcastQueue:
    """A transmit-limited queue with one slot per key, of at most `limit` items."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._items: dict[str, _Item] = {}
        self._order: list[_Item] = []
        self._numbers = itertools.count()
        self.bytes = 0
        self.dropped = 0  # items dropped to make room before they were sent often enough

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, key: str) -> bool:
        return key in self._items

    def put(self, key: str, message: bytes) -> None:
        """Queue a message, replacing a queued message with the same key."""
        self.remove(key)
        if len(self._items) >= self._limit:
            self.dropped += 1
            self.remove(self._order[-1].key)  # an item with the most transmissions
        self.bytes += len(message)
        self._add(0, key, message)

    def remove(self, key: str) -> None:
        """Remove a key, if present."""
        item = self._items.pop(key, None)
        if item is not None:
            self.bytes -= len(item.message)
            del self._order[bisect_left(self._order, item)]

    def pick(self, room: int) -> _Item | None:
        """Take out the least sent item of at most `max_bytes`. The caller must pass it to `requeue_sent_items`."""
        index = 0
        while index < len(self._order):
            transmits = self._order[index].transmits
            index = bisect_left(self._order, (transmits, -room), index)
            if index < len(self._order) and self._order[index].transmits == transmits:
                return self._order.pop(index)
        return None

    def give_back(self, picked: Iterable[_Item], transmits: int) -> None:
        """Count one transmission for each item, and requeue the items that have not reached `transmit_limit`."""
        for item in picked:
            if item.transmits + 1 >= transmits:
                del self._items[item.key]
                self.bytes -= len(item.message)
            else:
                self._add(item.transmits + 1, item.key, item.message)

    def _add(self, transmits: int, key: str, message: bytes) -> None:
        item = self._items[key] = _Item(transmits, -len(message), -next(self._numbers), key, message)
        insort(self._order, item)


class Broadcasts:
    """Holds the queues of membership messages and user messages, and builds packets from them."""

    def __init__(self, *, budget: int, max_members: int, max_user: int) -> None:
        self._budget = budget
        self.members = BroadcastQueue(max_members)
        self.user = BroadcastQueue(max_user)

    def __bool__(self) -> bool:
        return bool(len(self.members) or len(self.user))

    def packets(self, count: int, transmits: int, *first: bytes) -> list[bytes]:
        """Build up to `count` packets for one receiver, with no message in two of them.

        The first packet begins with `leading_messages`. User messages come first in every second packet, so that a
        burst of dead messages does not delay them.
        """
        member_selection = (self.members, list[_Item]())
        user_selection = (self.user, list[_Item]())
        packets = []
        for packet_index in range(count):
            parts = list(first) if packet_index == 0 else []
            remaining_bytes = self._budget - _COMPOUND_HEADER - sum(_PART_HEADER + len(part) for part in parts)
            for queue, picked in (
                (member_selection, user_selection) if packet_index % 2 == 0 else (user_selection, member_selection)
            ):
                while len(parts) < _MOST_PARTS:
                    # A message above the packet budget is sent on its own.
                    item = queue.pick(remaining_bytes - _PART_HEADER if parts else _ANY)
                    if item is None:
                        break
                    picked.append(item)
                    parts.append(item.message)
                    remaining_bytes -= _PART_HEADER + len(item.message)
            if not parts:
                break
            packets.append(compound(parts))
        for queue, picked in (member_selection, user_selection):
            queue.give_back(picked, transmits)
        return packets


@attrs.define(kw_only=True, eq=False)
class Counts:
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

    def __init__(self, config: RingConfig, own: Member, rng: random.Random) -> None:
        self.config = config
        self.rng = rng
        self.name = own.name
        self.vsn = config.vsn
        self.leaving = False
        self.roster = Roster(config, own, rng)
        self.timers = Timers()
        self.health = 0  # higher is worse; slows down probing, so that an unhealthy node accuses less
        self.broadcasts = Broadcasts(
            budget=config.payload_budget, max_members=config.max_members, max_user=config.max_queued
        )
        self.counts = Counts()
        self.effects: list[Effect] = []
        self.origin = origin_of(own.meta)

    @property
    def transmits(self) -> int:
        """How many times each message is sent at the ring's current size."""
        return self.config.transmits(len(self.roster.current))

    def change_health(self, by: int) -> None:
        """Add `delta` to the health score, within its limits. A higher score means worse health."""
        self.health = min(max(self.health + by, 0), self.config.awareness_max - 1)

    def is_strange(self, meta: bytes) -> bool:
        """Return True if a node with this metadata belongs to another cluster."""
        return bool(self.origin.storage) and self.origin.excludes(origin_of(meta))

    def send(self, to: Address, packet: bytes) -> None:
        """Send a complete packet."""
        self.effects.append(SendPacket(to, packet))

    def say(self, to: Address, *messages: Mapped) -> None:
        """Send messages, and fill the packet with queued gossip."""
        [packet] = self.broadcasts.packets(1, self.transmits, *map(encode, messages))
        self.send(to, packet)

    def spread(self, name: str, message: Mapped) -> None:
        """Queue a message about a member for gossip, replacing any queued message about that member."""
        self.broadcasts.members.put(name, encode(message))
