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

from acme_manager.config.address import join_host_port
from acme_manager.ring.config import RingConfig
from acme_manager.ring.members.state import GONE, MembershipState
from acme_manager.ring.protocol.messages import Alive, Dead, Suspect, encode
from acme_manager.ring.protocol.meta import origin_of
from acme_manager.ring.types import Address, Member, MemberStatus, Refused, StartPushPull, StatusChanged, StrangerMet

HIGHEST = 2**31  # no honest node gets there; above it, 32 bits soon leave no room to refute
# positions of PMin, PMax, PCur and DMin, DMax, DCur in a Vsn
_PROTOCOL = (0, 1, 2)
_DELEGATE = (3, 4, 5)


# How long a member may stay suspected (Lifeguard, https://arxiv.org/abs/1707.00788, section IV.B): the wait is long at
# first, as a single accuser may be the faulty one. Each further accuser shortens it.


class Suspicion:
    """The timeout of one suspected member. `member_count` includes dead members that still receive gossip."""

    def __init__(self, config: RingConfig, *, members: int, accuser: str, now: float) -> None:
        self.since = now
        self._accusers = {accuser}
        confirmations = config.suspicion_mult - 2
        self._wanted = confirmations if members - 2 >= confirmations else 0  # 0: too few members
        logarithm = math.floor(1000 * max(1.0, math.log10(max(1, members)))) / 1000
        self._low = config.suspicion_mult * logarithm * config.probe_interval
        self._high = self._low * config.suspicion_max_mult

    @property
    def deadline(self) -> float:
        """When the member is declared dead."""
        return self.since + wait(len(self._accusers) - 1, self._wanted, self._low, self._high)

    def confirm(self, accuser: str) -> bool:
        """Add an accuser. Return False if the accuser is a duplicate, or if there are enough confirmations."""
        if accuser in self._accusers or len(self._accusers) > self._wanted:
            return False
        self._accusers.add(accuser)
        return True


def wait(confirmations: int, wanted: int, low: float, high: float) -> float:
    """Return the seconds from the first accusation until the member is declared dead.

    The result is `max_timeout` without confirmations, and falls to `min_timeout` with all required confirmations.
    """
    if wanted < 1:
        return low
    if not confirmations:
        return high
    progress = math.log(confirmations + 1) / math.log(wanted + 1)
    return max(low, math.floor(1000 * (high - progress * (high - low))) / 1000)


class MemberRules:
    """Accepts or rejects claims, and updates the roster. `source` is the sender, or None in a push/pull exchange."""

    def __init__(self, common: MembershipState) -> None:
        self._common = common
        self._suspicions: dict[str, Suspicion] = {}

    def alive(self, claim: Alive, source: Address | None, now: float) -> None:
        """Handle a claim that a member is alive."""
        state = self._common
        roster = self._common.roster
        existing = roster.get(claim.node)
        if claim.incarnation > HIGHEST:
            self._refuse(claim.node, "its incarnation is out of range", source)
        elif claim.vsn != state.vsn and (reason := mismatch(claim.vsn, state.vsn)):
            self._refuse(claim.node, reason, source)
        elif (claim.node, claim.address) != (state.name, roster.own.address) and state.is_strange(claim.meta):
            self._turn_away(_as_member(claim, existing), now)
        elif existing is not None and existing.address != claim.address and not self._may_move(existing, now):
            addresses = " and ".join(join_host_port(*address) for address in (existing.address, claim.address))
            self._refuse(
                claim.node,
                f"conflicting address: {addresses} have this name; give each node a unique -ring.instance-id",
                source,
            )
        elif claim.node == state.name:
            self._alive_ourselves(claim, source)
        elif claim.incarnation > (existing.incarnation if existing else 0):
            self._believe(claim, existing, source, now)
        elif existing is not None and existing.status in GONE and not state.leaving:
            self._challenge(existing, claim.address, now)

    def suspect(self, claim: Suspect, source: Address | None, now: float) -> None:
        """Handle a claim that a member does not answer."""
        existing = self._common.roster.get(claim.node)
        if existing is None or claim.incarnation > HIGHEST or self._is_old(claim.incarnation, existing, source):
            return
        suspicion = self._suspicions.get(claim.node)
        if suspicion is not None:
            if suspicion.confirm(claim.by):
                self._common.spread(claim.node, claim)
                self._await_death(claim.node, suspicion)
        elif existing.status is MemberStatus.ALIVE:
            if existing.name == self._common.name:
                self._refute(claim.incarnation, source)
            else:
                self._begin_suspicion(claim, existing, now)

    def dead(self, claim: Dead, source: Address | None, now: float) -> None:
        """Handle a claim that a member is dead. A member that makes the claim about itself has left."""
        state = self._common
        existing = state.roster.get(claim.node)
        if existing is None or claim.incarnation > HIGHEST or self._is_old(claim.incarnation, existing, source):
            return
        has_left = claim.by == claim.node
        if existing.status is MemberStatus.LEFT or (existing.status is MemberStatus.DEAD and not has_left):
            return
        if existing.name == state.name:
            self._refute(claim.incarnation, source)
            return
        self._end_suspicion(claim.node)
        if not has_left:
            state.counts.deaths += 1
        state.spread(claim.node, claim)
        status = MemberStatus.LEFT if has_left else MemberStatus.DEAD
        self._record(existing, replace(existing, incarnation=claim.incarnation, status=status), now)

    def announce(self) -> None:
        """Gossip that this node is alive, with its current address and metadata."""
        self._common.spread(self._common.name, as_alive(self._common.roster.own))

    def update_meta(self, meta: bytes, now: float) -> None:
        """Change this node's metadata, and announce it."""
        local_member = self._common.roster.own
        if meta != local_member.meta and not self._common.leaving:
            self._record(
                local_member,
                replace(local_member, meta=meta, incarnation=min(local_member.incarnation + 1, HIGHEST)),
                now,
            )
            self.announce()
            previous_origin = self._common.origin
            self._common.origin = origin_of(meta)
            if previous_origin != self._common.origin:
                for member in [peer for peer in self._common.roster.others() if self._common.is_strange(peer.meta)]:
                    self._turn_away(member, now)

    def leave(self, now: float) -> None:
        """Announce that this node leaves."""
        local_member = self._common.roster.own
        if not self._common.leaving:
            self._common.leaving = True
            self._common.spread(
                local_member.name,
                Dead(incarnation=local_member.incarnation, node=local_member.name, by=local_member.name),
            )
            self._record(local_member, replace(local_member, status=MemberStatus.LEFT), now)

    def restart_suspicions(self, now: float) -> None:
        """Restart every suspicion timer, because this node was paused and could not receive refutations."""
        for name, suspicion in self._suspicions.items():
            suspicion.since = now
            self._await_death(name, suspicion)

    # --- claims about others ---

    def _may_move(self, known: Member, now: float) -> bool:
        if known.status is MemberStatus.DEAD:
            return now - known.since >= self._common.config.dead_reclaim
        return known.status is MemberStatus.LEFT

    def _believe(self, claim: Alive, known: Member | None, source: Address | None, now: float) -> None:
        if not self._record(known, _as_member(claim, known), now):
            self._refuse(claim.node, "the maximum number of members is reached", source)
            return
        self._end_suspicion(claim.node)
        self._common.spread(claim.node, claim)
        if known is not None and known.status is MemberStatus.DEAD and source == claim.address:
            self._common.effects.append(StartPushPull(claim.address, claim.node))  # it has missed all updates

    def _turn_away(self, stranger: Member, now: float) -> None:
        """Exclude and report a node of another cluster. A member at another address may have the same name."""
        existing = self._common.roster.get(stranger.name)
        if existing is not None and existing.address == stranger.address:  # it was a member before
            self.dead(Dead(incarnation=existing.incarnation, node=existing.name, by=existing.name), None, now)
        self._common.effects.append(StrangerMet(stranger))

    def _begin_suspicion(self, claim: Suspect, known: Member, now: float) -> None:
        state = self._common
        state.counts.suspicions += 1
        state.spread(claim.node, claim)
        self._record(known, replace(known, incarnation=claim.incarnation, status=MemberStatus.SUSPECT), now)
        member_count = len(state.roster.current)
        suspicion = Suspicion(state.config, members=member_count, accuser=claim.by, now=now)
        self._suspicions[claim.node] = suspicion
        self._await_death(claim.node, suspicion)

    def _await_death(self, name: str, suspicion: Suspicion) -> None:
        self._common.timers.set(("suspicion", name), suspicion.deadline, partial(self._die, name))

    def _die(self, name: str, now: float) -> None:
        member = self._common.roster.current[name]
        self.dead(Dead(incarnation=member.incarnation, node=name, by=self._common.name), None, now)

    def _end_suspicion(self, name: str) -> None:
        if self._suspicions.pop(name, None) is not None:
            self._common.timers.cancel(("suspicion", name))

    def _challenge(self, known: Member, address: Address, now: float) -> None:
        """Notify a gone member of its status, so that it can refute with a higher incarnation."""
        state = self._common
        state.counts.challenges += 1
        if known.name in state.roster.gone:  # others may have forgotten it, and would accept the old claim
            known = replace(known, since=now)
            state.roster.put(known)
            state.spread(known.name, self._as_dead(known))
        state.send(address, encode(self._as_dead(known)))

    def _as_dead(self, known: Member) -> Dead:
        declared_by = known.name if known.status is MemberStatus.LEFT else self._common.name
        return Dead(incarnation=known.incarnation, node=known.name, by=declared_by)

    # --- claims about this node ---

    def _alive_ourselves(self, claim: Alive, source: Address | None) -> None:
        local_member = self._common.roster.own
        matches_local_state = (claim.incarnation, claim.meta, claim.vsn) == (
            local_member.incarnation,
            local_member.meta,
            local_member.vsn,
        )
        if claim.incarnation >= local_member.incarnation and not matches_local_state and not self._common.leaving:
            self._refute(claim.incarnation, source)

    def _is_old(self, incarnation: int, known: Member, source: Address | None) -> bool:
        """Return True if the incarnation is outdated. If the claim is about this node, resend the refutation."""
        if incarnation >= known.incarnation:
            return False
        if source is not None and known.name == self._common.name and not self._common.leaving:
            self._common.send(source, encode(as_alive(known)))  # the sender missed the refutation
        return True

    def _refute(self, accused: int, source: Address | None) -> None:
        state = self._common
        state.counts.refutations += 1
        state.change_health(1)
        local_member = state.roster.own
        local_member = replace(local_member, incarnation=min(max(local_member.incarnation, accused) + 1, HIGHEST))
        state.roster.put(local_member)
        self.announce()
        if source is not None:
            state.send(source, encode(as_alive(local_member)))

    # --- the roster ---

    def _record(self, before: Member | None, after: Member, now: float) -> bool:
        """Store a member's new state, and report visible changes. Return False if the roster is full."""
        if before is None or before.status is not after.status:
            after = replace(after, since=now)
        if not self._common.roster.put(after):
            return False
        if before is None or _seen(before) != _seen(after):
            self._common.effects.append(StatusChanged(after, before.status if before else None))
        return True

    def _refuse(self, name: str, reason: str, source: Address | None) -> None:
        self._common.counts.refused += 1
        self._common.effects.append(Refused(name, reason, source))


def as_alive(member: Member) -> Alive:
    """Return the alive claim that a member would send about itself."""
    return Alive(
        incarnation=member.incarnation,
        node=member.name,
        address=member.address,
        meta=member.meta,
        vsn=member.vsn,
    )


def _as_member(claim: Alive, known: Member | None) -> Member:
    return Member(
        name=claim.node,
        address=claim.address,
        meta=claim.meta,
        vsn=claim.vsn,
        incarnation=claim.incarnation,
        since=known.since if known else 0.0,
    )


def _seen(member: Member) -> tuple[object, ...]:
    """Return the fields whose change causes a MemberStatusChanged effect."""
    return member.status, member.meta, member.address


def mismatch(theirs: bytes, ours: bytes) -> str | None:
    """Return why two nodes can't be in one cluster, or None if they are compatible.

    Each node must accept the other's protocol version and delegate version. memberlist compares all nodes with each
    other, and fails if any two don't match. There, one incompatible node keeps all others from joining.
    """
    for layer, (low, high, current) in (("protocol", _PROTOCOL), ("delegate", _DELEGATE)):
        if theirs[low] > theirs[high] or (layer == "protocol" and not theirs[low]):
            return f"its {layer} versions are invalid: {theirs[low]} to {theirs[high]}"
        if not (ours[low] <= theirs[current] <= ours[high] and theirs[low] <= ours[current] <= theirs[high]):
            return (
                f"it speaks {layer} version {theirs[current]} and accepts {theirs[low]} to {theirs[high]},"
                f" this node speaks {ours[current]} and accepts {ours[low]} to {ours[high]}"
            )
    return None
