"""SWIM's rules for accepting alive, suspect and dead claims, based on incarnation numbers.

Only a member itself raises its incarnation, so the claim with the highest incarnation wins. At the same incarnation,
dead beats suspect, and suspect beats alive. These rules go beyond memberlist's, but are compatible with its nodes:

- Incarnations never decrease here, not even when another address takes over a dead member's name.
- A gone member that is claimed to be alive with an old incarnation is notified that it is gone
  (`_challenge_stale_alive`), and a member that refutes also notifies the accuser directly. With both rules, a
  restarted node or a healed partition is recognized after one round trip instead of never.
- A member that was declared dead and then announces that it leaves, or is forgotten by an operator, counts as left.
"""

from __future__ import annotations

import math
from functools import partial

from msgspec.structs import replace

from acme_manager.common.config.address import join_host_port
from acme_manager.server.ring.config import RingConfig
from acme_manager.server.ring.members.state import GONE_STATUSES, MembershipState
from acme_manager.server.ring.protocol.messages import AliveMessage, DeadMessage, SuspectMessage, encode_message
from acme_manager.server.ring.protocol.meta import parse_cluster_origin
from acme_manager.server.ring.types import (
    Address,
    ForeignNodeSeen,
    Member,
    MemberClaimRejected,
    MemberStatus,
    MemberStatusChanged,
    StartPushPull,
)

MAX_INCARNATION = 2**31  # no honest node gets there; above it, 32 bits soon leave no room to refute
# positions of PMin, PMax, PCur and DMin, DMax, DCur in a Vsn
_PROTOCOL_VSN_INDEXES = (0, 1, 2)
_DELEGATE_VSN_INDEXES = (3, 4, 5)


# How long a member may stay suspected (Lifeguard, https://arxiv.org/abs/1707.00788, section IV.B): the wait is long at
# first, as a single accuser may be the faulty one. Each further accuser shortens it.


class SuspicionTimer:
    """The timeout of one suspected member. `member_count` includes dead members that still receive gossip."""

    def __init__(self, config: RingConfig, *, member_count: int, accuser: str, now: float) -> None:
        self.started_at = now
        self._accusers = {accuser}
        confirmations = config.suspicion_mult - 2
        self._required_confirmations = confirmations if member_count - 2 >= confirmations else 0  # 0: too few members
        logarithm = math.floor(1000 * max(1.0, math.log10(max(1, member_count)))) / 1000
        self._min_timeout = config.suspicion_mult * logarithm * config.probe_interval
        self._max_timeout = self._min_timeout * config.suspicion_max_mult

    @property
    def deadline(self) -> float:
        """When the member is declared dead."""
        return self.started_at + compute_suspicion_timeout(
            len(self._accusers) - 1, self._required_confirmations, self._min_timeout, self._max_timeout
        )

    def add_confirmation(self, accuser: str) -> bool:
        """Add an accuser. Return False if the accuser is a duplicate, or if there are enough confirmations."""
        if accuser in self._accusers or len(self._accusers) > self._required_confirmations:
            return False
        self._accusers.add(accuser)
        return True


def compute_suspicion_timeout(
    confirmations: int, required_confirmations: int, min_timeout: float, max_timeout: float
) -> float:
    """Return the seconds from the first accusation until the member is declared dead.

    The result is `max_timeout` without confirmations, and falls to `min_timeout` with all required confirmations.
    """
    if required_confirmations < 1:
        return min_timeout
    if not confirmations:
        return max_timeout
    progress = math.log(confirmations + 1) / math.log(required_confirmations + 1)
    return max(min_timeout, math.floor(1000 * (max_timeout - progress * (max_timeout - min_timeout))) / 1000)


class MemberClaimRules:
    """Accepts or rejects claims, and updates the roster. `source` is the sender, or None in a push/pull exchange."""

    def __init__(self, state: MembershipState) -> None:
        self._state = state
        self._suspicions: dict[str, SuspicionTimer] = {}

    def handle_alive(self, claim: AliveMessage, source: Address | None, now: float) -> None:
        """Handle a claim that a member is alive."""
        state = self._state
        roster = self._state.roster
        existing = roster.get(claim.node)
        if claim.incarnation > MAX_INCARNATION:
            self._reject_claim(claim.node, "its incarnation is out of range", source)
        elif claim.vsn != state.vsn and (reason := describe_version_mismatch(claim.vsn, state.vsn)):
            self._reject_claim(claim.node, reason, source)
        elif (claim.node, claim.address) != (state.name, roster.local_member.address) and state.is_from_other_cluster(
            claim.meta
        ):
            self._reject_foreign_node(_member_from_alive_claim(claim, existing), now)
        elif existing is not None and existing.address != claim.address and not self._can_change_address(existing, now):
            addresses = " and ".join(join_host_port(*address) for address in (existing.address, claim.address))
            self._reject_claim(
                claim.node,
                f"conflicting address: {addresses} have this name; give each node a unique --ring.instance-id",
                source,
            )
        elif claim.node == state.name:
            self._handle_alive_about_self(claim, source)
        elif claim.incarnation > (existing.incarnation if existing else 0):
            self._accept_alive_claim(claim, existing, source, now)
        elif existing is not None and existing.status in GONE_STATUSES and not state.leaving:
            self._challenge_stale_alive(existing, claim.address, now)

    def handle_suspect(self, claim: SuspectMessage, source: Address | None, now: float) -> None:
        """Handle a claim that a member does not answer."""
        existing = self._state.roster.get(claim.node)
        if (
            existing is None
            or claim.incarnation > MAX_INCARNATION
            or self._reject_if_stale_incarnation(claim.incarnation, existing, source)
        ):
            return
        suspicion = self._suspicions.get(claim.node)
        if suspicion is not None:
            if suspicion.add_confirmation(claim.by):
                self._state.queue_member_gossip(claim.node, claim)
                self._schedule_suspicion_timeout(claim.node, suspicion)
        elif existing.status is MemberStatus.ALIVE:
            if existing.name == self._state.name:
                self._refute_claim_about_self(claim.incarnation, source)
            else:
                self._begin_suspicion(claim, existing, now)

    def handle_dead(self, claim: DeadMessage, source: Address | None, now: float) -> None:
        """Handle a claim that a member is dead. A member that makes the claim about itself has left."""
        state = self._state
        existing = state.roster.get(claim.node)
        if (
            existing is None
            or claim.incarnation > MAX_INCARNATION
            or self._reject_if_stale_incarnation(claim.incarnation, existing, source)
        ):
            return
        has_left = claim.by == claim.node
        if existing.status is MemberStatus.LEFT or (existing.status is MemberStatus.DEAD and not has_left):
            return
        if existing.name == state.name:
            self._refute_claim_about_self(claim.incarnation, source)
            return
        self._end_suspicion(claim.node)
        if not has_left:
            state.counters.deaths += 1
        state.queue_member_gossip(claim.node, claim)
        status = MemberStatus.LEFT if has_left else MemberStatus.DEAD
        self._update_roster(existing, replace(existing, incarnation=claim.incarnation, status=status), now)

    def broadcast_alive(self) -> None:
        """Gossip that this node is alive, with its current address and metadata."""
        self._state.queue_member_gossip(self._state.name, build_alive_message(self._state.roster.local_member))

    def update_meta(self, meta: bytes, now: float) -> None:
        """Change this node's metadata, and announce it."""
        local_member = self._state.roster.local_member
        if meta != local_member.meta and not self._state.leaving:
            self._update_roster(
                local_member,
                replace(local_member, meta=meta, incarnation=min(local_member.incarnation + 1, MAX_INCARNATION)),
                now,
            )
            self.broadcast_alive()
            previous_origin = self._state.origin
            self._state.origin = parse_cluster_origin(meta)
            if previous_origin != self._state.origin:
                for member in [
                    peer
                    for peer in self._state.roster.iter_other_members()
                    if self._state.is_from_other_cluster(peer.meta)
                ]:
                    self._reject_foreign_node(member, now)

    def leave(self, now: float) -> None:
        """Announce that this node leaves."""
        local_member = self._state.roster.local_member
        if not self._state.leaving:
            self._state.leaving = True
            self._state.queue_member_gossip(
                local_member.name,
                DeadMessage(incarnation=local_member.incarnation, node=local_member.name, by=local_member.name),
            )
            self._update_roster(local_member, replace(local_member, status=MemberStatus.LEFT), now)

    def restart_suspicions(self, now: float) -> None:
        """Restart every suspicion timer, because this node was paused and could not receive refutations."""
        for name, suspicion in self._suspicions.items():
            suspicion.started_at = now
            self._schedule_suspicion_timeout(name, suspicion)

    # --- claims about others ---

    def _can_change_address(self, member: Member, now: float) -> bool:
        if member.status is MemberStatus.DEAD:
            return now - member.since >= self._state.config.dead_reclaim
        return member.status is MemberStatus.LEFT

    def _accept_alive_claim(
        self, claim: AliveMessage, existing: Member | None, source: Address | None, now: float
    ) -> None:
        if not self._update_roster(existing, _member_from_alive_claim(claim, existing), now):
            self._reject_claim(claim.node, "the maximum number of members is reached", source)
            return
        self._end_suspicion(claim.node)
        self._state.queue_member_gossip(claim.node, claim)
        if existing is not None and existing.status is MemberStatus.DEAD and source == claim.address:
            self._state.effects.append(StartPushPull(claim.address, claim.node))  # it has missed all updates

    def _reject_foreign_node(self, foreign_node: Member, now: float) -> None:
        """Exclude and report a node of another cluster. A member at another address may have the same name."""
        existing = self._state.roster.get(foreign_node.name)
        if existing is not None and existing.address == foreign_node.address:  # it was a member before
            self.handle_dead(
                DeadMessage(incarnation=existing.incarnation, node=existing.name, by=existing.name), None, now
            )
        self._state.effects.append(ForeignNodeSeen(foreign_node))

    def _begin_suspicion(self, claim: SuspectMessage, member: Member, now: float) -> None:
        state = self._state
        state.counters.suspicions += 1
        state.queue_member_gossip(claim.node, claim)
        self._update_roster(member, replace(member, incarnation=claim.incarnation, status=MemberStatus.SUSPECT), now)
        member_count = len(state.roster.current)
        suspicion = SuspicionTimer(state.config, member_count=member_count, accuser=claim.by, now=now)
        self._suspicions[claim.node] = suspicion
        self._schedule_suspicion_timeout(claim.node, suspicion)

    def _schedule_suspicion_timeout(self, name: str, suspicion: SuspicionTimer) -> None:
        self._state.timers.schedule(("suspicion", name), suspicion.deadline, partial(self._declare_dead, name))

    def _declare_dead(self, name: str, now: float) -> None:
        member = self._state.roster.current[name]
        self.handle_dead(DeadMessage(incarnation=member.incarnation, node=name, by=self._state.name), None, now)

    def _end_suspicion(self, name: str) -> None:
        if self._suspicions.pop(name, None) is not None:
            self._state.timers.cancel(("suspicion", name))

    def _challenge_stale_alive(self, member: Member, address: Address, now: float) -> None:
        """Notify a gone member of its status, so that it can refute with a higher incarnation."""
        state = self._state
        state.counters.challenges += 1
        if member.name in state.roster.gone:  # others may have forgotten it, and would accept the old claim
            member = replace(member, since=now)
            state.roster.add_or_replace(member)
            state.queue_member_gossip(member.name, self._build_dead_message(member))
        state.send_packet(address, encode_message(self._build_dead_message(member)))

    def _build_dead_message(self, member: Member) -> DeadMessage:
        declared_by = member.name if member.status is MemberStatus.LEFT else self._state.name
        return DeadMessage(incarnation=member.incarnation, node=member.name, by=declared_by)

    # --- claims about this node ---

    def _handle_alive_about_self(self, claim: AliveMessage, source: Address | None) -> None:
        local_member = self._state.roster.local_member
        matches_local_state = (claim.incarnation, claim.meta, claim.vsn) == (
            local_member.incarnation,
            local_member.meta,
            local_member.vsn,
        )
        if claim.incarnation >= local_member.incarnation and not matches_local_state and not self._state.leaving:
            self._refute_claim_about_self(claim.incarnation, source)

    def _reject_if_stale_incarnation(self, incarnation: int, member: Member, source: Address | None) -> bool:
        """Return True if the incarnation is outdated. If the claim is about this node, resend the refutation."""
        if incarnation >= member.incarnation:
            return False
        if source is not None and member.name == self._state.name and not self._state.leaving:
            # The sender missed the refutation.
            self._state.send_packet(source, encode_message(build_alive_message(member)))
        return True

    def _refute_claim_about_self(self, claimed_incarnation: int, source: Address | None) -> None:
        state = self._state
        state.counters.refutations += 1
        state.adjust_health_score(1)
        local_member = state.roster.local_member
        local_member = replace(
            local_member, incarnation=min(max(local_member.incarnation, claimed_incarnation) + 1, MAX_INCARNATION)
        )
        state.roster.add_or_replace(local_member)
        self.broadcast_alive()
        if source is not None:
            state.send_packet(source, encode_message(build_alive_message(local_member)))

    # --- the roster ---

    def _update_roster(self, previous: Member | None, updated: Member, now: float) -> bool:
        """Store a member's new state, and report visible changes. Return False if the roster is full."""
        if previous is None or previous.status is not updated.status:
            updated = replace(updated, since=now)
        if not self._state.roster.add_or_replace(updated):
            return False
        if previous is None or _get_observable_member_state(previous) != _get_observable_member_state(updated):
            self._state.effects.append(MemberStatusChanged(updated, previous.status if previous else None))
        return True

    def _reject_claim(self, name: str, reason: str, source: Address | None) -> None:
        self._state.counters.refused += 1
        self._state.effects.append(MemberClaimRejected(name, reason, source))


def build_alive_message(member: Member) -> AliveMessage:
    """Return the alive claim that a member would send about itself."""
    return AliveMessage(
        incarnation=member.incarnation,
        node=member.name,
        address=member.address,
        meta=member.meta,
        vsn=member.vsn,
    )


def _member_from_alive_claim(claim: AliveMessage, existing: Member | None) -> Member:
    return Member(
        name=claim.node,
        address=claim.address,
        meta=claim.meta,
        vsn=claim.vsn,
        incarnation=claim.incarnation,
        since=existing.since if existing else 0.0,
    )


def _get_observable_member_state(member: Member) -> tuple[object, ...]:
    """Return the fields whose change causes a MemberStatusChanged effect."""
    return member.status, member.meta, member.address


def describe_version_mismatch(remote_vsn: bytes, local_vsn: bytes) -> str | None:
    """Return why two nodes can't be in one cluster, or None if they are compatible.

    Each node must accept the other's protocol version and delegate version. memberlist compares all nodes with each
    other, and fails if any two don't match. There, one incompatible node keeps all others from joining.
    """
    for layer, (low, high, current) in (("protocol", _PROTOCOL_VSN_INDEXES), ("delegate", _DELEGATE_VSN_INDEXES)):
        if remote_vsn[low] > remote_vsn[high] or (layer == "protocol" and not remote_vsn[low]):
            return f"its {layer} versions are invalid: {remote_vsn[low]} to {remote_vsn[high]}"
        if not (
            local_vsn[low] <= remote_vsn[current] <= local_vsn[high]
            and remote_vsn[low] <= local_vsn[current] <= remote_vsn[high]
        ):
            return (
                f"it speaks {layer} version {remote_vsn[current]} and accepts {remote_vsn[low]} to {remote_vsn[high]},"
                f" this node speaks {local_vsn[current]} and accepts {local_vsn[low]} to {local_vsn[high]}"
            )
    return None
