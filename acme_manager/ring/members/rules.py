"""Members' claims about each other, and which are accepted: the rules of SWIM with incarnations.

Only a member itself raises its incarnation, so for each member the highest one wins. At the same incarnation, dead
beats suspect, and suspect beats alive. Some rules go beyond memberlist's, without its nodes noticing:

- Incarnations never decrease here, not even when another address takes over a dead member's name.
- A gone member that is claimed to be alive with an old incarnation is told that it is gone (`_challenge`), and a member
  that refutes also tells the accuser directly. With both, a restarted node or a healed partition is known again after
  one round trip instead of never.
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

HIGHEST = 2**31  # no honest node gets there; above, 32 bits would soon leave no room to refute
_PROTOCOL, _DELEGATE = (0, 1, 2), (3, 4, 5)  # positions of PMin, PMax, PCur and DMin, DMax, DCur in a Vsn


# How long a member may stay suspected (Lifeguard, https://arxiv.org/abs/1707.00788, section IV.B): the wait is long at
# first, as a single accuser may be the faulty one. Each further accuser shortens it.


class Suspicion:
    """A suspicion of one member. `members`: size of the ring, including dead members that still get gossip."""

    def __init__(self, config: RingConfig, *, members: int, accuser: str, now: float) -> None:
        self.since = now  # the wait began
        self._accusers = {accuser}
        wanted = config.suspicion_mult - 2
        self._wanted = wanted if members - 2 >= wanted else 0  # too few members to confirm it
        logarithm = math.floor(1000 * max(1.0, math.log10(max(1, members)))) / 1000
        self._low = config.suspicion_mult * logarithm * config.probe_interval
        self._high = self._low * config.suspicion_max_mult

    @property
    def deadline(self) -> float:
        """When the member is declared dead."""
        return self.since + wait(len(self._accusers) - 1, self._wanted, self._low, self._high)

    def confirm(self, accuser: str) -> bool:
        """Add an accuser. Return False if it is already known, or if there are enough."""
        if accuser in self._accusers or len(self._accusers) > self._wanted:
            return False
        self._accusers.add(accuser)
        return True


def wait(confirmations: int, wanted: int, low: float, high: float) -> float:
    """Return the seconds from the first accusation to death: `high` at first, `low` with all `wanted` confirmations."""
    if wanted < 1:
        return low
    if not confirmations:
        return high
    share = math.log(confirmations + 1) / math.log(wanted + 1)
    return max(low, math.floor(1000 * (high - share * (high - low))) / 1000)


class MemberRules:
    """Accepts or rejects claims, and updates the roster. `source`: the sender; None if received in a push/pull."""

    def __init__(self, common: MembershipState) -> None:
        self._common = common
        self._suspicions: dict[str, Suspicion] = {}

    def alive(self, claim: Alive, source: Address | None, now: float) -> None:
        """Handle a claim that a member is alive."""
        common, roster = self._common, self._common.roster
        known = roster.get(claim.node)
        if claim.incarnation > HIGHEST:
            self._refuse(claim.node, "its incarnation is out of range", source)
        elif claim.vsn != common.vsn and (why := mismatch(claim.vsn, common.vsn)):
            self._refuse(claim.node, why, source)
        elif (claim.node, claim.address) != (common.name, roster.own.address) and common.is_strange(claim.meta):
            self._turn_away(_as_member(claim, known), now)
        elif known is not None and known.address != claim.address and not self._may_move(known, now):
            both = " and ".join(join_host_port(*one) for one in (known.address, claim.address))
            self._refuse(
                claim.node,
                f"conflicting address: {both} have this name; give each node a unique -ring.instance-id",
                source,
            )
        elif claim.node == common.name:
            self._alive_ourselves(claim, source)
        elif claim.incarnation > (known.incarnation if known else 0):
            self._believe(claim, known, source, now)
        elif known is not None and known.status in GONE and not common.leaving:
            self._challenge(known, claim.address, now)

    def suspect(self, claim: Suspect, source: Address | None, now: float) -> None:
        """Handle a claim that a member does not answer."""
        known = self._common.roster.get(claim.node)
        if known is None or claim.incarnation > HIGHEST or self._is_old(claim.incarnation, known, source):
            return
        suspicion = self._suspicions.get(claim.node)
        if suspicion is not None:
            if suspicion.confirm(claim.by):
                self._common.spread(claim.node, claim)
                self._await_death(claim.node, suspicion)
        elif known.status is MemberStatus.ALIVE:
            if known.name == self._common.name:
                self._refute(claim.incarnation, source)
            else:
                self._begin_suspicion(claim, known, now)

    def dead(self, claim: Dead, source: Address | None, now: float) -> None:
        """Handle a claim that a member is dead; it has left if it says so itself."""
        common = self._common
        known = common.roster.get(claim.node)
        if known is None or claim.incarnation > HIGHEST or self._is_old(claim.incarnation, known, source):
            return
        left = claim.by == claim.node
        if known.status is MemberStatus.LEFT or (known.status is MemberStatus.DEAD and not left):
            return
        if known.name == common.name:
            self._refute(claim.incarnation, source)
            return
        self._end_suspicion(claim.node)
        common.counts.deaths += not left
        common.spread(claim.node, claim)
        status = MemberStatus.LEFT if left else MemberStatus.DEAD
        self._record(known, replace(known, incarnation=claim.incarnation, status=status), now)

    def announce(self) -> None:
        """Gossip that this node is alive, with its current address and metadata."""
        self._common.spread(self._common.name, as_alive(self._common.roster.own))

    def update_meta(self, meta: bytes, now: float) -> None:
        """Change this node's metadata, and announce it."""
        own = self._common.roster.own
        if meta != own.meta and not self._common.leaving:
            self._record(own, replace(own, meta=meta, incarnation=min(own.incarnation + 1, HIGHEST)), now)
            self.announce()
            before, self._common.origin = self._common.origin, origin_of(meta)
            if before != self._common.origin:
                for member in [one for one in self._common.roster.others() if self._common.is_strange(one.meta)]:
                    self._turn_away(member, now)

    def leave(self, now: float) -> None:
        """Announce that this node leaves."""
        own = self._common.roster.own
        if not self._common.leaving:
            self._common.leaving = True
            self._common.spread(own.name, Dead(incarnation=own.incarnation, node=own.name, by=own.name))
            self._record(own, replace(own, status=MemberStatus.LEFT), now)

    def restart_suspicions(self, now: float) -> None:
        """Restart the wait of every suspicion, because we could not have received a refutation."""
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
            self._common.effects.append(StartPushPull(claim.address, claim.node))  # it has missed everything meanwhile

    def _turn_away(self, stranger: Member, now: float) -> None:
        """Have nothing to do with a node of another cluster. Its name may be that of a member, at another address."""
        known = self._common.roster.get(stranger.name)
        if known is not None and known.address == stranger.address:  # it was a member before
            self.dead(Dead(incarnation=known.incarnation, node=known.name, by=known.name), None, now)
        self._common.effects.append(StrangerMet(stranger))

    def _begin_suspicion(self, claim: Suspect, known: Member, now: float) -> None:
        common = self._common
        common.counts.suspicions += 1
        common.spread(claim.node, claim)
        self._record(known, replace(known, incarnation=claim.incarnation, status=MemberStatus.SUSPECT), now)
        members = len(common.roster.current)
        suspicion = Suspicion(common.config, members=members, accuser=claim.by, now=now)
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
        common = self._common
        common.counts.challenges += 1
        if known.name in common.roster.gone:  # others may have forgotten it, and would accept the old claim
            known = replace(known, since=now)
            common.roster.put(known)
            common.spread(known.name, self._as_dead(known))
        common.send(address, encode(self._as_dead(known)))

    def _as_dead(self, known: Member) -> Dead:
        by = known.name if known.status is MemberStatus.LEFT else self._common.name
        return Dead(incarnation=known.incarnation, node=known.name, by=by)

    # --- claims about this node ---

    def _alive_ourselves(self, claim: Alive, source: Address | None) -> None:
        own = self._common.roster.own
        same = (claim.incarnation, claim.meta, claim.vsn) == (own.incarnation, own.meta, own.vsn)
        if claim.incarnation >= own.incarnation and not same and not self._common.leaving:
            self._refute(claim.incarnation, source)

    def _is_old(self, incarnation: int, known: Member, source: Address | None) -> bool:
        if incarnation >= known.incarnation:
            return False
        if source is not None and known.name == self._common.name and not self._common.leaving:
            self._common.send(source, encode(as_alive(known)))  # it missed our refutation
        return True

    def _refute(self, accused: int, source: Address | None) -> None:
        common = self._common
        common.counts.refutations += 1
        common.change_health(1)
        own = common.roster.own
        own = replace(own, incarnation=min(max(own.incarnation, accused) + 1, HIGHEST))
        common.roster.put(own)
        self.announce()
        if source is not None:
            common.send(source, encode(as_alive(own)))

    # --- the roster ---

    def _record(self, before: Member | None, after: Member, now: float) -> bool:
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
    """Return what the layers above want to know about; a change of it is a StatusChanged."""
    return member.status, member.meta, member.address


def mismatch(theirs: bytes, ours: bytes) -> str | None:
    """Return why two nodes can't be in one ring, or None. In both protocols, each must accept the version of the other.

    memberlist compares all nodes with each other, and fails if any two don't match. So one incompatible node there
    keeps all others from joining.
    """
    for what, (low, high, current) in (("protocol", _PROTOCOL), ("delegate", _DELEGATE)):
        if theirs[low] > theirs[high] or (what == "protocol" and not theirs[low]):
            return f"its {what} versions are invalid: {theirs[low]} to {theirs[high]}"
        if not (ours[low] <= theirs[current] <= ours[high] and theirs[low] <= ours[current] <= theirs[high]):
            return (
                f"it speaks {what} version {theirs[current]} and accepts {theirs[low]} to {theirs[high]},"
                f" this node speaks {ours[current]} and accepts {ours[low]} to {ours[high]}"
            )
    return None
