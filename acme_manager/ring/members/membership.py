"""Cluster membership: memberlist's SWIM with Lifeguard, as a state machine without I/O.

The driver (membership_driver.py) passes in messages and the time, performs the returned effects, calls `tick` at
`next_deadline`, and reads `next_deadline` again after every call. Times are monotonic seconds. The only exception that
network input can cause is IncompatibleProtocol.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

import attrs
import msgspec

from acme_manager.ring.config import RingConfig
from acme_manager.ring.members.rules import MemberRules, mismatch
from acme_manager.ring.members.state import LIVE, MembershipState
from acme_manager.ring.protocol.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    Ping,
    PushNode,
    Suspect,
    UnreadablePart,
    User,
    encode,
)
from acme_manager.ring.types import Address, Delivered, Effect, Member, MemberStatus, PingStream, StartPushPull
from acme_manager.util.backoff import Pauses


class Incompatible(Exception):
    """No node in a peer's state speaks a compatible protocol; the text gives the reason and the remedy."""


class Membership:
    """One node's view of the ring's members, and its part in monitoring them."""

    def __init__(
        self, config: RingConfig, name: str, address: Address, meta: bytes, rng: random.Random, now: float
    ) -> None:
        local_member = Member(name=name, address=address, meta=meta, vsn=config.vsn, incarnation=1, since=now)
        self._now = now
        self._common = MembershipState(config, local_member, rng)
        self._claims = MemberRules(self._common)
        self._prober = Prober(self._common, self._claims, now)
        self._visits = Visits(self._common, now)
        self.has_namesake = False  # True if the peers know this node's name at another address
        self._claims.announce()

    # --- events ---

    def receive(self, message: Message, source: Address, now: float) -> list[Effect]:
        """Handle a message from a packet sent by `source`."""
        match message:
            case Ping():
                self._prober.ping(message, source)
            case Ack():
                self._prober.ack(message)
            case Nack():
                self._prober.nack(message)
            case IndirectPing():
                self._prober.indirect_ping(message, source, now)
            case Alive():
                self._claims.alive(message, source, now)
            case Suspect():
                self._claims.suspect(message, source, now)
            case Dead():
                self._claims.dead(message, source, now)
            case User():
                self._common.counts.user_received += 1
                self._common.effects.append(Delivered(message.payload, source))
            case UnreadablePart():
                self._common.counts.unreadable += 1
        return self._done(now)

    def tick(self, now: float) -> list[Effect]:
        """Run the timers that are due, and return the effects.

        A tick that is late by more than the probe timeout means that this process was paused. Acks may be waiting
        unread, so no member is declared suspect or dead: suspicion timers restart, and the local health score worsens.
        """
        timers = self._common.timers
        probe_timeout = self._common.config.probe_timeout
        lateness = now - timers.deadline()
        if lateness > probe_timeout:
            self._common.counts.pauses += 1
            self._common.change_health(1)
            timers.forgive(now, now + probe_timeout)
            self._claims.restart_suspicions(now)
        timers.run(now)
        return self._done(now)

    def deadline(self) -> float:
        """Return when to call `tick`. Any other call may change the deadline."""
        return self._common.timers.deadline()

    def stream_pong(self, sequence: int, now: float) -> list[Effect]:
        """Handle a timely ack for a SendTcpPing."""
        self._prober.stream_pong(sequence)
        return self._done(now)

    # --- push/pull ---

    def local_state(self) -> list[Member]:
        """Return the members to send in a push/pull exchange."""
        return list(self._common.roster.current.values())

    def merge(self, nodes: Sequence[PushNode | Member], now: float, *, join: bool) -> list[Effect]:
        """Merge a peer's member list from a push/pull exchange. `join` is True if either side is joining.

        Members that the peer considers dead are only suspected here. Raises IncompatibleProtocol before any change.
        """
        self._check(nodes)
        for node in nodes:
            self._merge_one(node, now)
        if join:
            self._visits.hurry(now)  # gossip misses some members when many join simultaneously
        return self._done(now)

    # --- commands ---

    def set_seeds(self, seeds: Collection[Address], now: float) -> list[Effect]:
        """Set the addresses to join and to rejoin. Call this again whenever the addresses change."""
        self._visits.set_seeds(seeds, now)
        return self._done(now)

    def broadcast(self, key: str, payload: bytes, now: float) -> bool:
        """Gossip a payload to all members, replacing a queued payload with the same key.

        Return False if the payload is too long for any packet, or if the queue is too long to send it in time. The
        payload is discarded if there is no member to receive it.
        """
        config = self._common.config
        queue = self._common.broadcasts.user
        if len(payload) > config.max_message:
            self._common.counts.user_refused += 1
            return False
        if key not in queue and len(queue) >= config.max_queued:
            return False
        if self._visits.anybody(now):
            queue.put(key, encode(User(payload)))
        self._done(now)
        return True

    def update_meta(self, meta: bytes, now: float) -> list[Effect]:
        """Change this node's metadata, at most 512 bytes."""
        self._claims.update_meta(meta, now)
        return self._done(now)

    def forget(self, name: str, now: float) -> list[Effect]:
        """Mark a dead member as left, on all nodes. Does nothing if the member is not dead."""
        member = self._common.roster.get(name)
        if member is not None and member.status is MemberStatus.DEAD:
            self._claims.dead(Dead(incarnation=member.incarnation, node=name, by=name), None, now)
        return self._done(now)

    def leave(self, now: float) -> list[Effect]:
        """Announce that this node leaves. Keep running until `has_left` returns True; the caller sets a timeout."""
        self._claims.leave(now)
        return self._done(now)

    def left(self) -> bool:
        """Return True if this node's departure has been sent often enough, or there is no member to receive it."""
        state = self._common
        return state.leaving and (state.name not in state.broadcasts.members or state.roster.alone())

    # --- state ---

    @property
    def health_score(self) -> int:
        """Lifeguard's local health score: 0 if this node is healthy, up to `awareness_max` - 1 if it is unreliable."""
        return self._common.health

    def members(self) -> Sequence[Member]:
        """Return all known members, including this node, dead members, and members that left recently."""
        retention_seconds = self._common.config.left_memory
        return [
            member
            for member in self._common.roster.everybody()
            if member.status is not MemberStatus.LEFT or self._now - member.since <= retention_seconds
        ]

    def member(self, name: str) -> Member | None:
        """Return the member of that name, if known."""
        return self._common.roster.get(name)

    def by_stream(self, name: str) -> int:
        """Return how many of a member's latest acks in a row came over TCP only, which suggests that UDP is blocked."""
        return self._prober.by_stream[name]

    def statistics(self) -> Mapping[str, Any]:
        """Return member counts, the health score, gossip queue sizes and counters, for the cluster's statistics."""
        status_counts = Counter(member.status for member in self.members())
        queues = (self._common.broadcasts.members, self._common.broadcasts.user)
        return {
            "members": {status.name.lower(): status_counts[status] for status in MemberStatus},
            "health_score": self.health_score,
            "queue": {
                "length": sum(map(len, queues)),
                "bytes": sum(queue.bytes for queue in queues),
                "dropped": sum(queue.dropped for queue in queues),
            },
            "membership": attrs.asdict(self._common.counts),
        }

    # --- internal ---

    def _check(self, nodes: Sequence[PushNode | Member]) -> None:
        alive_nodes = [node for node in nodes if node.status is MemberStatus.ALIVE]
        reasons = [mismatch(node.vsn, self._common.vsn) for node in alive_nodes]
        if alive_nodes and all(reasons):
            raise Incompatible(
                f"'{alive_nodes[0].name}' and its peers can't be in the same ring as this node: {reasons[0]};"
                " all nodes have to be started with the same -ring.memberlist.delegate-version"
            )

    def _merge_one(self, node: PushNode | Member, now: float) -> None:
        name = node.name
        incarnation = node.incarnation
        if node.status is not MemberStatus.ALIVE and self._common.is_strange(node.meta):
            return
        if name == self._common.name and not self._common.is_strange(node.meta):
            self.has_namesake = node.status in LIVE and node.address != self._common.roster.own.address
            if self.has_namesake:  # may be this node's previous process, which is soon declared dead
                self._visits.hurry(now)
        match node.status:
            case MemberStatus.ALIVE:
                claim = Alive(incarnation=incarnation, node=name, address=node.address, meta=node.meta, vsn=node.vsn)
                self._claims.alive(claim, None, now)
            case MemberStatus.LEFT:
                self._claims.dead(Dead(incarnation=incarnation, node=name, by=name), None, now)
            case MemberStatus.SUSPECT | MemberStatus.DEAD:
                self._claims.suspect(Suspect(incarnation=incarnation, node=name, by=self._common.name), None, now)

    def _done(self, now: float) -> list[Effect]:
        self._now = now
        self._visits.plan_gossip(now)
        effects = self._common.effects
        self._common.effects = []
        return effects


# Failure detection: probe one member at a time, then indirectly and over TCP, then suspect it.

_SEQUENCES = 2**32


class _Probe(msgspec.Struct, kw_only=True):
    """A probe that awaits its ack.

    `member` is the state at the start of the probe, because a suspicion must not apply to a newer incarnation.
    """

    member: Member
    sequence: int
    deadline: float
    nacks_expected: int = 0
    nacks: int = 0


class Prober:
    """SWIM's failure detector: probes members, acknowledges their probes, and relays indirect probes."""

    def __init__(self, common: MembershipState, claims: MemberRules, now: float) -> None:
        self._common = common
        self._claims = claims
        self._probe: _Probe | None = None
        self._relays: dict[int, tuple[Address, int]] = {}  # by local sequence: requester's address and sequence
        self.by_stream = Counter[str]()  # by member name: consecutive acks that came over TCP only
        self._last = common.rng.randrange(_SEQUENCES)  # random: late acks for a previous process must not match
        first_probe_at = now + common.rng.uniform(0, common.config.probe_interval)
        common.timers.set("probe", first_probe_at, self._next)

    # --- our probes ---

    def _next(self, now: float) -> None:
        state = self._common
        self._judge(now)
        if state.leaving:
            return
        deadline = now + state.config.probe_interval * (state.health + 1)
        state.timers.set("probe", deadline, self._next)
        member = state.roster.next_to_probe(now)
        if member is not None:
            state.counts.probes += 1
            self._probe = _Probe(member=member, sequence=self._sequence(), deadline=deadline)
            suspect_message = Suspect(incarnation=member.incarnation, node=member.name, by=state.name)
            piggybacked = (
                [suspect_message] if member.status is MemberStatus.SUSPECT else []
            )  # so that it can refute in time
            state.say(member.address, Ping(sequence=self._last, node=member.name), *piggybacked)
            state.timers.set("probe timeout", now + state.config.probe_timeout, self._ask_others)

    def _ask_others(self, _now: float) -> None:
        probe = self._probe
        state = self._common
        if probe is None:
            return
        target = probe.member
        request = IndirectPing(sequence=probe.sequence, target=target.address, node=target.name, nack=True)
        for relay in state.roster.sample(
            state.config.indirect_checks,
            lambda member: member.status is MemberStatus.ALIVE and member.name != target.name,
        ):
            probe.nacks_expected += 1
            state.say(relay.address, request)
        state.effects.append(PingStream(target.address, target.name, probe.sequence, probe.deadline))

    def _judge(self, now: float) -> None:
        probe = self._probe
        self._probe = None
        if probe is None:
            return
        state = self._common
        state.counts.probes_failed += 1
        state.change_health(probe.nacks_expected - probe.nacks if probe.nacks_expected else 1)
        target = probe.member
        self.by_stream.pop(target.name, None)
        self._claims.suspect(Suspect(incarnation=target.incarnation, node=target.name, by=state.name), None, now)

    def _answered(self) -> None:
        self._probe = None
        self._common.timers.cancel("probe timeout")
        self._common.change_health(-1)

    def stream_pong(self, sequence: int) -> None:
        """Handle an ack over TCP."""
        if self._probe is not None and self._probe.sequence == sequence:
            self._common.counts.probes_by_tcp += 1
            self.by_stream[self._probe.member.name] += 1
            self._answered()

    # --- messages from others ---

    def ping(self, message: Ping, source: Address) -> None:
        """Acknowledge a ping that is addressed to this node."""
        if message.node in ("", self._common.name):
            self._common.say(message.source or source, Ack(sequence=message.sequence))

    def indirect_ping(self, message: IndirectPing, source: Address, now: float) -> None:
        """Ping a member on behalf of a member that can't reach it."""
        state = self._common
        if len(self._relays) >= state.config.max_relays:
            state.counts.relays_dropped += 1
            return
        state.counts.relays += 1
        sequence = self._sequence()
        self._relays[sequence] = message.source or source, message.sequence
        state.timers.set(("relay", sequence), now + state.config.probe_timeout, partial(self._give_up, sequence))
        state.say(message.target, Ping(sequence=sequence, node=message.node))

    def ack(self, message: Ack) -> None:
        """Handle an ack for this node's own probe or for a relayed probe."""
        if self._probe is not None and self._probe.sequence == message.sequence:
            self.by_stream.pop(self._probe.member.name, None)
            self._answered()
        elif relay := self._relays.pop(message.sequence, None):
            requester, requester_sequence = relay
            self._common.timers.cancel(("relay", message.sequence))
            self._common.say(requester, Ack(sequence=requester_sequence))

    def nack(self, message: Nack) -> None:
        """Handle a nack: the relay is healthy, and can't reach the member either."""
        probe = self._probe
        if probe is not None and probe.sequence == message.sequence:
            probe.nacks = min(probe.nacks + 1, probe.nacks_expected)

    def _give_up(self, sequence: int, _now: float) -> None:
        requester, requester_sequence = self._relays.pop(sequence)
        self._common.say(requester, Nack(sequence=requester_sequence))

    def _sequence(self) -> int:
        self._last = (self._last + 1) % _SEQUENCES
        return self._last


# Unsolicited traffic: gossip at each interval, and periodic push/pull exchanges with a random member, with seeds, and
# with dead members in case they have recovered.

# Seeds contacted per round.
_SEEDS_ALONE = 16
_SEEDS = 3
_HURRY = 4  # gossip this many times as often while leaving, for a quick shutdown


class Visits:
    """Schedules gossip and StartPushPull effects. The driver passes the results to `merge_remote_state`."""

    def __init__(self, common: MembershipState, now: float) -> None:
        self._common = common
        self._seeds: tuple[Address, ...] = ()
        self._rounds = 0
        self._earliest = float("-inf")
        config = common.config
        if config.push_pull_interval:
            common.timers.set("push/pull", now + common.rng.uniform(0, config.push_pull_interval), self._push_pull)
        common.timers.set("call", now + common.rng.uniform(0, config.call_interval), self._call)

    def set_seeds(self, seeds: Collection[Address], now: float) -> None:
        """Set the addresses to join. New addresses are contacted immediately."""
        new_seeds = set(seeds) - set(self._seeds)
        self._seeds = tuple(dict.fromkeys(seeds))
        if new_seeds:
            self._rounds = 0
            self._common.timers.set("join", now, self._join)

    def hurry(self, now: float) -> None:
        """Schedule a push/pull exchange within the minimum suspicion timeout."""
        config = self._common.config
        latest_start = now + config.suspicion_mult * config.probe_interval
        scheduled_at = self._common.timers.when("push/pull")
        if scheduled_at is None or scheduled_at > latest_start:
            self._common.timers.set("push/pull", latest_start, self._push_pull)

    def _push_pull(self, now: float) -> None:
        state = self._common
        config = self._common.config
        if state.leaving:
            return
        if config.push_pull_interval:
            delay = config.push_pull_every(len(state.roster.current))
            state.timers.set("push/pull", now + delay, self._push_pull)
        for member in state.roster.sample(1, lambda member: member.status is MemberStatus.ALIVE):
            state.effects.append(StartPushPull(member.address, member.name))

    def _join(self, now: float) -> None:
        state = self._common
        config = self._common.config
        if state.leaving or not self._seeds:
            return
        alone = state.roster.alone()
        live_addresses = {member.address for member in state.roster.current.values() if member.status in LIVE}
        missing_seeds = [seed for seed in self._seeds if seed not in live_addresses]
        if alone or config.rejoin_interval:
            for seed in state.rng.sample(missing_seeds, min(len(missing_seeds), _SEEDS_ALONE if alone else _SEEDS)):
                state.effects.append(StartPushPull(seed, "", join=True))
        backoff = Pauses(config.join_backoff_min, config.join_backoff_max)
        if alone:
            delay = backoff.after(self._rounds)
            self._rounds += 1
        else:
            delay = config.rejoin_interval or config.join_backoff_max
            self._rounds = 0
        state.timers.set("join", now + delay * state.rng.uniform(0.8, 1.2), self._join)

    def _call(self, now: float) -> None:
        """Notify a dead member that it is considered dead, so that it can refute after a network partition has healed.

        One packet is cheap enough to send often. The occasional push/pull also arrives if UDP is blocked.
        """
        state = self._common
        if state.leaving:
            return
        state.timers.set("call", now + state.config.call_interval, self._call)
        dead_members = [member for member in state.roster.everybody() if member.status is MemberStatus.DEAD]
        if dead_members:
            member = state.rng.choice(dead_members)
            state.send(member.address, encode(Dead(incarnation=member.incarnation, node=member.name, by=state.name)))
            if state.rng.random() < state.config.call_share:
                state.effects.append(StartPushPull(member.address, member.name))

    # --- gossip: idle while the queues are empty, or while no member would receive anything

    def plan_gossip(self, now: float) -> None:
        """Start the gossip timer if messages are queued and a member can receive them."""
        state = self._common
        if state.broadcasts and state.timers.when("gossip") is None and self.anybody(now):
            state.timers.set("gossip", max(now + state.config.gossip_delay, self._earliest), self._gossip)

    def anybody(self, now: float) -> bool:
        """Return whether there is a member to gossip to."""
        return any(self._common.roster.hears_gossip(member, now) for member in self._common.roster.others())

    def _gossip(self, now: float) -> None:
        state = self._common
        config = self._common.config
        self._earliest = now + config.gossip_interval / (_HURRY if state.leaving else 1)

        for member in state.roster.sample(config.gossip_nodes, lambda peer: state.roster.hears_gossip(peer, now)):
            for packet in state.broadcasts.packets(config.gossip_packets, state.transmits):
                state.send(member.address, packet)
