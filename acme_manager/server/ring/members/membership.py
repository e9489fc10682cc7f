"""Cluster membership: memberlist's SWIM with Lifeguard, as a state machine without I/O.

The driver (membership_driver.py) passes in messages and the time, performs the returned effects, calls `tick` at
`next_deadline`, and reads `next_deadline` again after every call. Times are monotonic seconds. The only exception that
network input can cause is IncompatibleProtocol.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

import attrs
import msgspec

from acme_manager.common.util.backoff import Backoff
from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.members.rules import MemberClaimRules, describe_version_mismatch
from acme_manager.server.ring.members.state import LIVE_STATUSES, MembershipState
from acme_manager.server.ring.protocol.messages import (
    Ack,
    AliveMessage,
    DeadMessage,
    IndirectPing,
    Message,
    Nack,
    Ping,
    PushPullNodeState,
    SuspectMessage,
    UnreadableCompoundPart,
    User,
    encode_message,
)
from acme_manager.server.ring.types import (
    Address,
    Effect,
    Member,
    MemberStatus,
    SendTcpPing,
    StartPushPull,
    UserMessageReceived,
)


class IncompatibleProtocol(Exception):
    """No node in a peer's state speaks a compatible protocol; the text gives the reason and the remedy."""


class SwimMembership:
    """One node's view of the ring's members, and its part in monitoring them."""

    def __init__(
        self, config: RingConfig, name: str, address: Address, meta: bytes, rng: random.Random, now: float
    ) -> None:
        local_member = Member(name=name, address=address, meta=meta, vsn=config.vsn, incarnation=1, since=now)
        self._now = now
        self._state = MembershipState(config, local_member, rng)
        self._rules = MemberClaimRules(self._state)
        self._prober = FailureDetector(self._state, self._rules, now)
        self._scheduler = GossipScheduler(self._state, now)
        self.has_duplicate_name = False  # True if the peers know this node's name at another address
        self._rules.broadcast_alive()

    # --- events ---

    def handle_message(self, message: Message, source: Address, now: float) -> list[Effect]:
        """Handle a message from a packet sent by `source`."""
        match message:
            case Ping():
                self._prober.handle_ping(message, source)
            case Ack():
                self._prober.handle_ack(message)
            case Nack():
                self._prober.handle_nack(message)
            case IndirectPing():
                self._prober.handle_indirect_ping(message, source, now)
            case AliveMessage():
                self._rules.handle_alive(message, source, now)
            case SuspectMessage():
                self._rules.handle_suspect(message, source, now)
            case DeadMessage():
                self._rules.handle_dead(message, source, now)
            case User():
                self._state.counters.user_received += 1
                self._state.effects.append(UserMessageReceived(message.payload, source))
            case UnreadableCompoundPart():
                self._state.counters.unreadable += 1
        return self._schedule_gossip_and_drain_effects(now)

    def tick(self, now: float) -> list[Effect]:
        """Run the timers that are due, and return the effects.

        A tick that is late by more than the probe timeout means that this process was paused. Acks may be waiting
        unread, so no member is declared suspect or dead: suspicion timers restart, and the local health score worsens.
        """
        timers = self._state.timers
        probe_timeout = self._state.config.probe_timeout
        lateness = now - timers.next_deadline()
        if lateness > probe_timeout:
            self._state.counters.pauses += 1
            self._state.adjust_health_score(1)
            timers.postpone_overdue_actions(now, now + probe_timeout)
            self._rules.restart_suspicions(now)
        timers.run_due_actions(now)
        return self._schedule_gossip_and_drain_effects(now)

    def next_deadline(self) -> float:
        """Return when to call `tick`. Any other call may change the deadline."""
        return self._state.timers.next_deadline()

    def handle_tcp_ack(self, sequence: int, now: float) -> list[Effect]:
        """Handle a timely ack for a SendTcpPing."""
        self._prober.handle_tcp_ack(sequence)
        return self._schedule_gossip_and_drain_effects(now)

    # --- push/pull ---

    def list_push_pull_members(self) -> list[Member]:
        """Return the members to send in a push/pull exchange."""
        return list(self._state.roster.current.values())

    def merge_remote_state(
        self, nodes: Sequence[PushPullNodeState | Member], now: float, *, join: bool
    ) -> list[Effect]:
        """Merge a peer's member list from a push/pull exchange. `join` is True if either side is joining.

        Members that the peer considers dead are only suspected here. Raises IncompatibleProtocol before any change.
        """
        self._require_compatible_protocol(nodes)
        for node in nodes:
            self._merge_remote_node(node, now)
        if join:
            self._scheduler.schedule_early_push_pull(now)  # gossip misses some members when many join simultaneously
        return self._schedule_gossip_and_drain_effects(now)

    # --- commands ---

    def set_seeds(self, seeds: Collection[Address], now: float) -> list[Effect]:
        """Set the addresses to join and to rejoin. Call this again whenever the addresses change."""
        self._scheduler.set_seeds(seeds, now)
        return self._schedule_gossip_and_drain_effects(now)

    def broadcast(self, key: str, payload: bytes, now: float) -> bool:
        """Gossip a payload to all members, replacing a queued payload with the same key.

        Return False if the payload is too long for any packet, or if the queue is too long to send it in time. The
        payload is discarded if there is no member to receive it.
        """
        config = self._state.config
        queue = self._state.broadcasts.user
        if len(payload) > config.max_message:
            self._state.counters.user_refused += 1
            return False
        if key not in queue and len(queue) >= config.max_queued:
            return False
        if self._scheduler.has_gossip_targets(now):
            queue.put(key, encode_message(User(payload)))
        self._schedule_gossip_and_drain_effects(now)
        return True

    def update_meta(self, meta: bytes, now: float) -> list[Effect]:
        """Change this node's metadata, at most 512 bytes."""
        self._rules.update_meta(meta, now)
        return self._schedule_gossip_and_drain_effects(now)

    def forget_dead_member(self, name: str, now: float) -> list[Effect]:
        """Mark a dead member as left, on all nodes. Does nothing if the member is not dead."""
        member = self._state.roster.get(name)
        if member is not None and member.status is MemberStatus.DEAD:
            self._rules.handle_dead(DeadMessage(incarnation=member.incarnation, node=name, by=name), None, now)
        return self._schedule_gossip_and_drain_effects(now)

    def leave(self, now: float) -> list[Effect]:
        """Announce that this node leaves. Keep running until `has_left` returns True; the caller sets a timeout."""
        self._rules.leave(now)
        return self._schedule_gossip_and_drain_effects(now)

    def has_left(self) -> bool:
        """Return True if this node's departure has been sent often enough, or there is no member to receive it."""
        state = self._state
        return state.leaving and (state.name not in state.broadcasts.members or state.roster.is_alone())

    # --- state ---

    @property
    def health_score(self) -> int:
        """Lifeguard's local health score: 0 if this node is healthy, up to `awareness_max` - 1 if it is unreliable."""
        return self._state.health_score

    def list_members(self) -> Sequence[Member]:
        """Return all known members, including this node, dead members, and members that left recently."""
        retention_seconds = self._state.config.left_memory
        return [
            member
            for member in self._state.roster.iter_all_members()
            if member.status is not MemberStatus.LEFT or self._now - member.since <= retention_seconds
        ]

    def get_member(self, name: str) -> Member | None:
        """Return the member of that name, if known."""
        return self._state.roster.get(name)

    def count_tcp_only_acks(self, name: str) -> int:
        """Return how many of a member's latest acks in a row came over TCP only, which suggests that UDP is blocked."""
        return self._prober.tcp_only_acks[name]

    def statistics(self) -> Mapping[str, Any]:
        """Return member counts, the health score, gossip queue sizes and counters, for the cluster's statistics."""
        status_counts = Counter(member.status for member in self.list_members())
        queues = (self._state.broadcasts.members, self._state.broadcasts.user)
        return {
            "members": {status.name.lower(): status_counts[status] for status in MemberStatus},
            "health_score": self.health_score,
            "queue": {
                "length": sum(map(len, queues)),
                "bytes": sum(queue.queued_bytes for queue in queues),
                "dropped": sum(queue.dropped for queue in queues),
            },
            "membership": attrs.asdict(self._state.counters),
        }

    # --- internal ---

    def _require_compatible_protocol(self, nodes: Sequence[PushPullNodeState | Member]) -> None:
        alive_nodes = [node for node in nodes if node.status is MemberStatus.ALIVE]
        reasons = [describe_version_mismatch(node.vsn, self._state.vsn) for node in alive_nodes]
        if alive_nodes and all(reasons):
            raise IncompatibleProtocol(
                f"'{alive_nodes[0].name}' and its peers can't be in the same ring as this node: {reasons[0]};"
                " all nodes have to be started with the same --ring.memberlist.delegate-version"
            )

    def _merge_remote_node(self, node: PushPullNodeState | Member, now: float) -> None:
        name = node.name
        incarnation = node.incarnation
        if node.status is not MemberStatus.ALIVE and self._state.is_from_other_cluster(node.meta):
            return
        if name == self._state.name and not self._state.is_from_other_cluster(node.meta):
            self.has_duplicate_name = (
                node.status in LIVE_STATUSES and node.address != self._state.roster.local_member.address
            )
            if self.has_duplicate_name:  # may be this node's previous process, which is soon declared dead
                self._scheduler.schedule_early_push_pull(now)
        match node.status:
            case MemberStatus.ALIVE:
                claim = AliveMessage(
                    incarnation=incarnation, node=name, address=node.address, meta=node.meta, vsn=node.vsn
                )
                self._rules.handle_alive(claim, None, now)
            case MemberStatus.LEFT:
                self._rules.handle_dead(DeadMessage(incarnation=incarnation, node=name, by=name), None, now)
            case MemberStatus.SUSPECT | MemberStatus.DEAD:
                self._rules.handle_suspect(
                    SuspectMessage(incarnation=incarnation, node=name, by=self._state.name), None, now
                )

    def _schedule_gossip_and_drain_effects(self, now: float) -> list[Effect]:
        self._now = now
        self._scheduler.schedule_gossip(now)
        effects = self._state.effects
        self._state.effects = []
        return effects


# Failure detection: probe one member at a time, then indirectly and over TCP, then suspect it.

_MAX_LATE_ACKS = 8  # how many probes later an ack over UDP is still recognized
_SEQUENCE_MODULUS = 2**32


class _PendingProbe(msgspec.Struct, kw_only=True):
    """A probe that awaits its ack.

    `member` is the state at the start of the probe, because a suspicion must not apply to a newer incarnation.
    """

    member: Member
    sequence: int
    deadline: float
    nacks_expected: int = 0
    nacks_received: int = 0


class FailureDetector:
    """SWIM's failure detector: probes members, acknowledges their probes, and relays indirect probes."""

    def __init__(self, state: MembershipState, rules: MemberClaimRules, now: float) -> None:
        self._state = state
        self._rules = rules
        self._probe: _PendingProbe | None = None
        self._relays: dict[int, tuple[Address, int]] = {}  # by local sequence: requester's address and sequence
        self.tcp_only_acks = Counter[str]()  # by member name: consecutive acks that came over TCP only
        self._tcp_acked_probes = deque[_PendingProbe](maxlen=_MAX_LATE_ACKS)
        # The start is random: late acks for a previous process must not match.
        self._last_sequence = state.rng.randrange(_SEQUENCE_MODULUS)
        first_probe_at = now + state.rng.uniform(0, state.config.probe_interval)
        state.timers.schedule("probe", first_probe_at, self._start_next_probe)

    # --- our probes ---

    def _start_next_probe(self, now: float) -> None:
        state = self._state
        self._suspect_unacknowledged_member(now)
        if state.leaving:
            return
        deadline = now + state.config.probe_interval * (state.health_score + 1)
        state.timers.schedule("probe", deadline, self._start_next_probe)
        member = state.roster.pick_next_probe_target(now)
        if member is not None:
            state.counters.probes += 1
            self._probe = _PendingProbe(member=member, sequence=self._next_sequence_number(), deadline=deadline)
            suspect_message = SuspectMessage(incarnation=member.incarnation, node=member.name, by=state.name)
            # Tell a suspect member, so that it can refute in time.
            piggybacked = [suspect_message] if member.status is MemberStatus.SUSPECT else []
            state.send_with_piggybacked_gossip(
                member.address, Ping(sequence=self._last_sequence, node=member.name), *piggybacked
            )
            state.timers.schedule("probe timeout", now + state.config.probe_timeout, self._start_indirect_probes)

    def _start_indirect_probes(self, _now: float) -> None:
        probe = self._probe
        state = self._state
        if probe is None:
            return
        target = probe.member
        request = IndirectPing(sequence=probe.sequence, target=target.address, node=target.name, nack=True)
        for relay in state.roster.sample_other_members(
            state.config.indirect_checks,
            lambda member: member.status is MemberStatus.ALIVE and member.name != target.name,
        ):
            probe.nacks_expected += 1
            state.send_with_piggybacked_gossip(relay.address, request)
        state.effects.append(SendTcpPing(target.address, target.name, probe.sequence, probe.deadline))

    def _suspect_unacknowledged_member(self, now: float) -> None:
        probe = self._probe
        self._probe = None
        if probe is None:
            return
        state = self._state
        state.counters.probes_failed += 1
        state.adjust_health_score(probe.nacks_expected - probe.nacks_received if probe.nacks_expected else 1)
        target = probe.member
        self.tcp_only_acks.pop(target.name, None)
        self._rules.handle_suspect(
            SuspectMessage(incarnation=target.incarnation, node=target.name, by=state.name), None, now
        )

    def _mark_probe_succeeded(self) -> None:
        self._probe = None
        self._state.timers.cancel("probe timeout")
        self._state.adjust_health_score(-1)

    def handle_tcp_ack(self, sequence: int) -> None:
        """Handle an ack over TCP."""
        if self._probe is not None and self._probe.sequence == sequence:
            self._state.counters.probes_by_tcp += 1
            self.tcp_only_acks[self._probe.member.name] += 1
            self._tcp_acked_probes.append(self._probe)
            self._mark_probe_succeeded()

    # --- messages from others ---

    def handle_ping(self, message: Ping, source: Address) -> None:
        """Acknowledge a ping that is addressed to this node."""
        if message.node in ("", self._state.name):
            self._state.send_with_piggybacked_gossip(message.source or source, Ack(sequence=message.sequence))

    def handle_indirect_ping(self, message: IndirectPing, source: Address, now: float) -> None:
        """Ping a member on behalf of a member that can't reach it."""
        state = self._state
        if len(self._relays) >= state.config.max_relays:
            state.counters.relays_dropped += 1
            return
        state.counters.relays += 1
        sequence = self._next_sequence_number()
        self._relays[sequence] = message.source or source, message.sequence
        state.timers.schedule(
            ("relay", sequence),
            now + state.config.probe_timeout,
            partial(self._send_nack_after_relay_timeout, sequence),
        )
        state.send_with_piggybacked_gossip(message.target, Ping(sequence=sequence, node=message.node))

    def handle_ack(self, message: Ack) -> None:
        """Handle an ack for this node's own probe or for a relayed probe."""
        if self._probe is not None and self._probe.sequence == message.sequence:
            self.tcp_only_acks.pop(self._probe.member.name, None)
            self._mark_probe_succeeded()
        elif relay := self._relays.pop(message.sequence, None):
            requester, requester_sequence = relay
            self._state.timers.cancel(("relay", message.sequence))
            self._state.send_with_piggybacked_gossip(requester, Ack(sequence=requester_sequence))
        else:
            for probe in self._tcp_acked_probes:
                if probe.sequence == message.sequence:  # UDP works, but a busy node has handled TCP first
                    self.tcp_only_acks.pop(probe.member.name, None)

    def handle_nack(self, message: Nack) -> None:
        """Handle a nack: the relay is healthy, and can't reach the member either."""
        probe = self._probe
        if probe is not None and probe.sequence == message.sequence:
            probe.nacks_received = min(probe.nacks_received + 1, probe.nacks_expected)

    def _send_nack_after_relay_timeout(self, sequence: int, _now: float) -> None:
        requester, requester_sequence = self._relays.pop(sequence)
        self._state.send_with_piggybacked_gossip(requester, Nack(sequence=requester_sequence))

    def _next_sequence_number(self) -> int:
        self._last_sequence = (self._last_sequence + 1) % _SEQUENCE_MODULUS
        return self._last_sequence


# Unsolicited traffic: gossip at each interval, and periodic push/pull exchanges with a random member, with seeds, and
# with dead members in case they have recovered.

# Seeds contacted per round.
_MAX_SEEDS_WHILE_ALONE = 16
_MAX_SEEDS_WHILE_JOINED = 3
_LEAVE_GOSSIP_SPEEDUP = 4  # gossip this many times as often while leaving, for a quick shutdown


class GossipScheduler:
    """Schedules gossip and StartPushPull effects. The driver passes the results to `merge_remote_state`."""

    def __init__(self, state: MembershipState, now: float) -> None:
        self._state = state
        self._seeds: tuple[Address, ...] = ()
        self._failed_join_rounds = 0
        self._earliest_gossip_at = float("-inf")
        config = state.config
        if config.push_pull_interval:
            state.timers.schedule(
                "push/pull", now + state.rng.uniform(0, config.push_pull_interval), self._start_random_push_pull
            )
        state.timers.schedule(
            "call", now + state.rng.uniform(0, config.call_interval), self._contact_random_dead_member
        )

    def set_seeds(self, seeds: Collection[Address], now: float) -> None:
        """Set the addresses to join. New addresses are contacted immediately."""
        new_seeds = set(seeds) - set(self._seeds)
        self._seeds = tuple(dict.fromkeys(seeds))
        if new_seeds:
            self._failed_join_rounds = 0
            self._state.timers.schedule("join", now, self._contact_missing_seeds)

    def schedule_early_push_pull(self, now: float) -> None:
        """Schedule a push/pull exchange within the minimum suspicion timeout."""
        config = self._state.config
        latest_start = now + config.suspicion_mult * config.probe_interval
        scheduled_at = self._state.timers.get_due_time("push/pull")
        if scheduled_at is None or scheduled_at > latest_start:
            self._state.timers.schedule("push/pull", latest_start, self._start_random_push_pull)

    def _start_random_push_pull(self, now: float) -> None:
        state = self._state
        config = self._state.config
        if state.leaving:
            return
        if config.push_pull_interval:
            delay = config.scaled_push_pull_interval(len(state.roster.current))
            state.timers.schedule("push/pull", now + delay, self._start_random_push_pull)
        for member in state.roster.sample_other_members(1, lambda member: member.status is MemberStatus.ALIVE):
            state.effects.append(StartPushPull(member.address, member.name))

    def _contact_missing_seeds(self, now: float) -> None:
        state = self._state
        config = self._state.config
        if state.leaving or not self._seeds:
            return
        alone = state.roster.is_alone()
        live_addresses = {member.address for member in state.roster.current.values() if member.status in LIVE_STATUSES}
        missing_seeds = [seed for seed in self._seeds if seed not in live_addresses]
        if alone or config.rejoin_interval:
            for seed in state.rng.sample(
                missing_seeds, min(len(missing_seeds), _MAX_SEEDS_WHILE_ALONE if alone else _MAX_SEEDS_WHILE_JOINED)
            ):
                state.effects.append(StartPushPull(seed, "", join=True))
        backoff = Backoff(config.join_backoff_min, config.join_backoff_max)
        if alone:
            delay = backoff.get_delay(self._failed_join_rounds)
            self._failed_join_rounds += 1
        else:
            delay = config.rejoin_interval or config.join_backoff_max
            self._failed_join_rounds = 0
        state.timers.schedule("join", now + delay * state.rng.uniform(0.8, 1.2), self._contact_missing_seeds)

    def _contact_random_dead_member(self, now: float) -> None:
        """Notify a dead member that it is considered dead, so that it can refute after a network partition has healed.

        One packet is cheap enough to send often. The occasional push/pull also arrives if UDP is blocked.
        """
        state = self._state
        if state.leaving:
            return
        state.timers.schedule("call", now + state.config.call_interval, self._contact_random_dead_member)
        dead_members = [member for member in state.roster.iter_all_members() if member.status is MemberStatus.DEAD]
        if dead_members:
            member = state.rng.choice(dead_members)
            state.send_packet(
                member.address,
                encode_message(DeadMessage(incarnation=member.incarnation, node=member.name, by=state.name)),
            )
            if state.rng.random() < state.config.call_share:
                state.effects.append(StartPushPull(member.address, member.name))

    # --- gossip: idle while the queues are empty, or while no member would receive anything

    def schedule_gossip(self, now: float) -> None:
        """Start the gossip timer if messages are queued and a member can receive them."""
        state = self._state
        if state.broadcasts and state.timers.get_due_time("gossip") is None and self.has_gossip_targets(now):
            state.timers.schedule(
                "gossip", max(now + state.config.gossip_delay, self._earliest_gossip_at), self._send_gossip_round
            )

    def has_gossip_targets(self, now: float) -> bool:
        """Return whether there is a member to gossip to."""
        return any(
            self._state.roster.should_receive_gossip(member, now) for member in self._state.roster.iter_other_members()
        )

    def _send_gossip_round(self, now: float) -> None:
        state = self._state
        config = self._state.config
        self._earliest_gossip_at = now + config.gossip_interval / (_LEAVE_GOSSIP_SPEEDUP if state.leaving else 1)

        for member in state.roster.sample_other_members(
            config.gossip_nodes, lambda peer: state.roster.should_receive_gossip(peer, now)
        ):
            for packet in state.broadcasts.build_packets(config.gossip_packets, state.transmit_limit):
                state.send_packet(member.address, packet)
