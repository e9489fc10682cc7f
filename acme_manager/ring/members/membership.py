"""The members of the ring: memberlist's SWIM with Lifeguard, as a pure core.

It opens no socket and reads no clock. The driver (membership_driver.py) passes in messages and the time, performs the
effects that are returned, calls `tick` at `deadline`, and asks for `deadline` again after every call. Times are
monotonic seconds.
Nothing from the network makes it raise, except for Incompatible.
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
        own = Member(name=name, address=address, meta=meta, vsn=config.vsn, incarnation=1, since=now)
        self._now = now
        self._common = MembershipState(config, own, rng)
        self._claims = MemberRules(self._common)
        self._prober = Prober(self._common, self._claims, now)
        self._visits = Visits(self._common, now)
        self.has_namesake = False  # at another address; the others go on with that one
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
        """Run what is due.

        A tick that is late by more than the probe timeout means that this process was paused. Acks may be waiting
        unread, so nobody is judged by it: suspicions start over, and our health score gets worse.
        """
        timers, patience = self._common.timers, self._common.config.probe_timeout
        late = now - timers.deadline()
        if late > patience:
            self._common.counts.pauses += 1
            self._common.change_health(1)
            timers.forgive(now, now + patience)
            self._claims.restart_suspicions(now)
        timers.run(now)
        return self._done(now)

    def deadline(self) -> float:
        """Return when to call `tick`. Every other call may change it."""
        return self._common.timers.deadline()

    def stream_pong(self, sequence: int, now: float) -> list[Effect]:
        """Handle an ack for a PingStream that arrived in time."""
        self._prober.stream_pong(sequence)
        return self._done(now)

    # --- push/pull ---

    def local_state(self) -> list[Member]:
        """Return what we send in a push/pull."""
        return list(self._common.roster.current.values())

    def merge(self, nodes: Sequence[PushNode | Member], now: float, *, join: bool) -> list[Effect]:
        """Merge what a peer has sent in a push/pull. `join`: one side is joining.

        Members that the peer considers dead are only suspected here. Raises Incompatible before anything has changed.
        """
        self._check(nodes)
        for node in nodes:
            self._merge_one(node, now)
        if join:
            self._visits.hurry(now)  # gossip misses some when many join at once
        return self._done(now)

    # --- commands ---

    def set_seeds(self, seeds: Collection[Address], now: float) -> list[Effect]:
        """Set the addresses to join and to rejoin. Call this again whenever they change."""
        self._visits.set_seeds(seeds, now)
        return self._done(now)

    def broadcast(self, key: str, payload: bytes, now: float) -> bool:
        """Gossip a payload to all members; it replaces an earlier one with the same key.

        Return False if it is too long for any packet, or if too many are queued to send it in time. It is discarded if
        there is no member to receive it.
        """
        config, queue = self._common.config, self._common.broadcasts.user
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
        """Mark a dead member as left, on all nodes. Does nothing if it is not dead."""
        member = self._common.roster.get(name)
        if member is not None and member.status is MemberStatus.DEAD:
            self._claims.dead(Dead(incarnation=member.incarnation, node=name, by=name), None, now)
        return self._done(now)

    def leave(self, now: float) -> list[Effect]:
        """Announce that this node leaves. Keep running until `left`; the caller sets a timeout."""
        self._claims.leave(now)
        return self._done(now)

    def left(self) -> bool:
        """Return whether our departure has been sent often enough, or there is no member to receive it."""
        common = self._common
        return common.leaving and (common.name not in common.broadcasts.members or common.roster.alone())

    # --- state ---

    @property
    def health_score(self) -> int:
        """0 if this node is healthy; up to `awareness_max` - 1 if its view can't be trusted."""
        return self._common.health

    def members(self) -> Sequence[Member]:
        """Return all known members, including this node, dead ones, and for a while those that left."""
        memory = self._common.config.left_memory
        return [
            member
            for member in self._common.roster.everybody()
            if member.status is not MemberStatus.LEFT or self._now - member.since <= memory
        ]

    def member(self, name: str) -> Member | None:
        """Return the member of that name, if known."""
        return self._common.roster.get(name)

    def by_stream(self, name: str) -> int:
        """Return how many of a member's latest answers in a row came over TCP only: then UDP is blocked on the way."""
        return self._prober.by_stream[name]

    def statistics(self) -> Mapping[str, Any]:
        """Return figures about membership, as they are in those of the ring; the queue is that of gossip."""
        statuses = Counter(member.status for member in self.members())
        queues = (self._common.broadcasts.members, self._common.broadcasts.user)
        return {
            "members": {status.name.lower(): statuses[status] for status in MemberStatus},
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
        live = [node for node in nodes if node.status is MemberStatus.ALIVE]
        reasons = [mismatch(node.vsn, self._common.vsn) for node in live]
        if live and all(reasons):
            raise Incompatible(
                f"'{live[0].name}' and its peers can't be in the same ring as this node: {reasons[0]};"
                " all nodes have to be started with the same -ring.memberlist.delegate-version"
            )

    def _merge_one(self, node: PushNode | Member, now: float) -> None:
        name, incarnation = node.name, node.incarnation
        if node.status is not MemberStatus.ALIVE and self._common.is_strange(node.meta):
            return
        if name == self._common.name and not self._common.is_strange(node.meta):
            self.has_namesake = node.status in LIVE and node.address != self._common.roster.own.address
            if self.has_namesake:  # or a previous process of ours: look again, as it is soon declared dead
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
        effects, self._common.effects = self._common.effects, []
        return effects


# Failure detection: probe one member at a time, then indirectly and over TCP, then suspect it.

_SEQUENCES = 2**32


class _Probe(msgspec.Struct, kw_only=True):
    """The member as it was when we probed it: a suspicion must not apply to a newer incarnation."""

    member: Member
    sequence: int
    deadline: float
    nacks_expected: int = 0
    nacks: int = 0


class Prober:
    """Probes members, answers their probes, and relays indirect ones."""

    def __init__(self, common: MembershipState, claims: MemberRules, now: float) -> None:
        self._common, self._claims = common, claims
        self._probe: _Probe | None = None
        self._relays: dict[int, tuple[Address, int]] = {}  # who has asked for a ping of ours, and under which number
        self.by_stream = Counter[str]()  # members whose latest answers came over TCP only, and how many these were
        self._last = common.rng.randrange(_SEQUENCES)  # random: late acks for a previous process must not match
        first = now + common.rng.uniform(0, common.config.probe_interval)
        common.timers.set("probe", first, self._next)

    # --- our probes ---

    def _next(self, now: float) -> None:
        common = self._common
        self._judge(now)
        if common.leaving:
            return
        deadline = now + common.config.probe_interval * (common.health + 1)
        common.timers.set("probe", deadline, self._next)
        member = common.roster.next_to_probe(now)
        if member is not None:
            common.counts.probes += 1
            self._probe = _Probe(member=member, sequence=self._sequence(), deadline=deadline)
            accused = Suspect(incarnation=member.incarnation, node=member.name, by=common.name)
            accusation = [accused] if member.status is MemberStatus.SUSPECT else []  # so that it can refute in time
            common.say(member.address, Ping(sequence=self._last, node=member.name), *accusation)
            common.timers.set("probe timeout", now + common.config.probe_timeout, self._ask_others)

    def _ask_others(self, _now: float) -> None:
        probe, common = self._probe, self._common
        if probe is None:
            return
        target = probe.member
        question = IndirectPing(sequence=probe.sequence, target=target.address, node=target.name, nack=True)
        for relay in common.roster.sample(
            common.config.indirect_checks,
            lambda member: member.status is MemberStatus.ALIVE and member.name != target.name,
        ):
            probe.nacks_expected += 1
            common.say(relay.address, question)
        common.effects.append(PingStream(target.address, target.name, probe.sequence, probe.deadline))

    def _judge(self, now: float) -> None:
        probe, self._probe = self._probe, None
        if probe is None:
            return
        common = self._common
        common.counts.probes_failed += 1
        common.change_health(probe.nacks_expected - probe.nacks if probe.nacks_expected else 1)
        accused = probe.member
        self.by_stream.pop(accused.name, None)
        self._claims.suspect(Suspect(incarnation=accused.incarnation, node=accused.name, by=common.name), None, now)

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
        """Answer a ping, if it is for this node."""
        if message.node in ("", self._common.name):
            self._common.say(message.source or source, Ack(sequence=message.sequence))

    def indirect_ping(self, message: IndirectPing, source: Address, now: float) -> None:
        """Ping a member that another one can't reach."""
        common = self._common
        if len(self._relays) >= common.config.max_relays:
            common.counts.relays_dropped += 1
            return
        common.counts.relays += 1
        sequence = self._sequence()
        self._relays[sequence] = message.source or source, message.sequence
        common.timers.set(("relay", sequence), now + common.config.probe_timeout, partial(self._give_up, sequence))
        common.say(message.target, Ping(sequence=sequence, node=message.node))

    def ack(self, message: Ack) -> None:
        """Handle an ack: for our own probe, or for one that we relay."""
        if self._probe is not None and self._probe.sequence == message.sequence:
            self.by_stream.pop(self._probe.member.name, None)
            self._answered()
        elif relay := self._relays.pop(message.sequence, None):
            asker, number = relay
            self._common.timers.cancel(("relay", message.sequence))
            self._common.say(asker, Ack(sequence=number))

    def nack(self, message: Nack) -> None:
        """Handle a nack: the relay is healthy, and can't reach the member either."""
        probe = self._probe
        if probe is not None and probe.sequence == message.sequence:
            probe.nacks = min(probe.nacks + 1, probe.nacks_expected)

    def _give_up(self, sequence: int, _now: float) -> None:
        asker, number = self._relays.pop(sequence)
        self._common.say(asker, Nack(sequence=number))

    def _sequence(self) -> int:
        self._last = (self._last + 1) % _SEQUENCES
        return self._last


# What members send unasked: gossip at each interval, and now and then a push/pull, with a random member, with seeds to
# join, and with dead members in case they are back.

_SEEDS_ALONE, _SEEDS = 16, 3  # seeds contacted in one round: while alone, and later
_HURRY = 4  # times as often while leaving, so that shutdown is quick


class Visits:
    """Plans gossip and StartPushPull effects; the driver performs these, and passes the results to `merge`."""

    def __init__(self, common: MembershipState, now: float) -> None:
        self._common = common
        self._seeds: tuple[Address, ...] = ()
        self._rounds = 0
        self._earliest = float("-inf")  # for the next gossip
        config = common.config
        if config.push_pull_interval:
            common.timers.set("push/pull", now + common.rng.uniform(0, config.push_pull_interval), self._push_pull)
        common.timers.set("call", now + common.rng.uniform(0, config.call_interval), self._call)

    def set_seeds(self, seeds: Collection[Address], now: float) -> None:
        """Set the addresses to join; new ones are contacted at once."""
        news = set(seeds) - set(self._seeds)
        self._seeds = tuple(dict.fromkeys(seeds))
        if news:
            self._rounds = 0
            self._common.timers.set("join", now, self._join)

    def hurry(self, now: float) -> None:
        """Plan a push/pull within the shortest time that a suspicion takes."""
        config = self._common.config
        soon = now + config.suspicion_mult * config.probe_interval
        planned = self._common.timers.when("push/pull")
        if planned is None or planned > soon:
            self._common.timers.set("push/pull", soon, self._push_pull)

    def _push_pull(self, now: float) -> None:
        common, config = self._common, self._common.config
        if common.leaving:
            return
        if config.push_pull_interval:
            delay = config.push_pull_every(len(common.roster.current))
            common.timers.set("push/pull", now + delay, self._push_pull)
        for member in common.roster.sample(1, lambda member: member.status is MemberStatus.ALIVE):
            common.effects.append(StartPushPull(member.address, member.name))

    def _join(self, now: float) -> None:
        common, config = self._common, self._common.config
        if common.leaving or not self._seeds:
            return
        alone = common.roster.alone()
        here = {member.address for member in common.roster.current.values() if member.status in LIVE}
        missing = [seed for seed in self._seeds if seed not in here]
        if alone or config.rejoin_interval:
            for seed in common.rng.sample(missing, min(len(missing), _SEEDS_ALONE if alone else _SEEDS)):
                common.effects.append(StartPushPull(seed, "", join=True))
        pauses = Pauses(config.join_backoff_min, config.join_backoff_max)
        delay = pauses.after(self._rounds) if alone else config.rejoin_interval or config.join_backoff_max
        self._rounds = self._rounds + 1 if alone else 0
        common.timers.set("join", now + delay * common.rng.uniform(0.8, 1.2), self._join)

    def _call(self, now: float) -> None:
        """Tell a dead member that it is considered dead: it may be alive behind a healed partition.

        One packet is cheap enough to do so often. A push/pull also gets there if UDP is blocked.
        """
        common = self._common
        if common.leaving:
            return
        common.timers.set("call", now + common.config.call_interval, self._call)
        if dead := [member for member in common.roster.everybody() if member.status is MemberStatus.DEAD]:
            member = common.rng.choice(dead)
            common.send(member.address, encode(Dead(incarnation=member.incarnation, node=member.name, by=common.name)))
            if common.rng.random() < common.config.call_share:
                common.effects.append(StartPushPull(member.address, member.name))

    # --- gossip: idle while the queues are empty, or while no member would receive anything

    def plan_gossip(self, now: float) -> None:
        """Make sure that queued messages will be sent."""
        common = self._common
        if common.broadcasts and common.timers.when("gossip") is None and self.anybody(now):
            common.timers.set("gossip", max(now + common.config.gossip_delay, self._earliest), self._gossip)

    def anybody(self, now: float) -> bool:
        """Return whether there is a member to gossip to."""
        return any(self._common.roster.hears_gossip(member, now) for member in self._common.roster.others())

    def _gossip(self, now: float) -> None:
        common, config = self._common, self._common.config
        self._earliest = now + config.gossip_interval / (_HURRY if common.leaving else 1)

        for member in common.roster.sample(config.gossip_nodes, lambda one: common.roster.hears_gossip(one, now)):
            for packet in common.broadcasts.packets(config.gossip_packets, common.transmits):
                common.send(member.address, packet)
