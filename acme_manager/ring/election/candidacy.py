"""One attempt to become leader: read the fence record, run a pre-vote, request votes, write the record.

A node that can't read storage sends no requests, and a pre-vote binds no voter, so neither disturbs a healthy leader. A
node that finds no majority claims the fence record instead (takeover.py).
"""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable

import attrs
from msgspec.structs import replace

from acme_manager.ring.election.fence import Fence
from acme_manager.ring.election.leases import LeaderClaim, Lease, LeaseConfig, Voter, majority
from acme_manager.ring.election.messages import Message, Send, VoteReply, VoteRequest, WriteFence


class Phase(enum.Enum):
    """The progress of an attempt to become leader."""

    READING = enum.auto()
    TRIAL = enum.auto()
    VOTING = enum.auto()
    WRITING = enum.auto()
    CLAIMING = enum.auto()


@attrs.define(kw_only=True, eq=False)
class Candidacy:
    """An attempt to become leader. `voters` and `version` are from the fence record that the attempt will replace."""

    me: str
    life: int
    config: LeaseConfig
    phase: Phase = Phase.READING
    voters: tuple[str, ...] = ()
    version: int = 0
    told: int = 0  # voters compare it with the newest they know; 0 if storage was replaced
    forced: bool = False
    known: int = 0  # reported by any voter
    claim: LeaderClaim | None = None  # set from VOTING on
    write: WriteFence | None = None  # set from WRITING on
    sent: float = 0.0
    lease: Lease = attrs.field(  # the promises made to this claim
        init=False, default=attrs.Factory(lambda self: Lease(self.config, self.config.lease), takes_self=True)
    )
    _number: int = 0
    _ends: float = math.inf
    _repeat_at: float = math.inf

    @property
    def alone(self) -> bool:
        """Whether this node is the only voter in the record, or bootstraps the cluster because there is no record."""
        return self.voters == (self.me,) and not self.forced

    def deadline(self) -> float:
        """Return when to act without further input. The driver limits the time of reads and writes."""
        return min(self._ends, self._repeat_at)

    def over(self, now: float) -> bool:
        """Return True if the time to collect a majority, or to use its promises, has expired."""
        return now >= self._ends

    def begin_trial(self, now: float) -> list[Send]:
        """Start the pre-vote: ask the voters whether they would grant a vote."""
        self._enter(Phase.TRIAL, now)
        self.lease.promised(self.me, self._number)
        return self._ask(now, self._others())

    def begin_vote(self, term: int, voter: Voter, now: float) -> list[Send] | None:
        """Request votes for a term, from the local voter first.

        Return None, and ask no others, if that voter refuses.
        """
        claim = LeaderClaim(term, self.me, self.life)
        if not voter.grant(claim, now, alone=self.alone):
            return None
        self.claim = claim
        self.lease = Lease(self.config, self.config.lease)
        self._enter(Phase.VOTING, now)
        self.lease.promised(self.me, self._number)
        return self._ask(now, self._others())

    def repeat(self, now: float) -> list[Send]:
        """Return repeated requests for the voters that have not granted, if a repetition is due."""
        if now < self._repeat_at:
            return []
        return self._ask(now, [name for name in self._others() if self.lease.since(name) == -math.inf])

    def answered(self, name: str, reply: VoteReply) -> bool:
        """Count a reply. Return whether the current request now has a majority."""
        self.known = max(self.known, reply.known)
        reply_phase = Phase.TRIAL if reply.trial else Phase.VOTING
        if self.phase is not reply_phase or reply.life != self.life or not reply.granted:
            return False
        if self.claim is not None and reply.term != self.claim.term:
            return False
        self.lease.promised(name, reply.number)
        return self.has_majority()

    def has_majority(self) -> bool:
        """Return whether a majority of the voters has granted the request."""
        granted_count = sum(1 for name in self.voters if self.lease.since(name) > -math.inf)
        return granted_count >= majority(len(self.voters))

    def begin_write(self, now: float) -> WriteFence:
        """Persist the election result in the fence record.

        The write must succeed before the lease expires, because the lease is not renewed meanwhile.
        """
        assert self.claim is not None
        fence = Fence(term=self.claim.term, holder=self.me, voters=self.voters)
        return self._write(Phase.WRITING, fence, self.lease.until(self.voters), now)

    def begin_claim(self, fence: Fence, now: float) -> WriteFence:
        """Rewrite the fence record with this node as claimant, to detect whether a leader is still writing it."""
        return self._write(Phase.CLAIMING, replace(fence, claimant=self.me), math.inf, now)

    def _write(self, phase: Phase, fence: Fence, ends: float, now: float) -> WriteFence:
        self.phase = phase
        self._ends = ends
        self._repeat_at = math.inf
        self.write = WriteFence(fence, self.version)
        self.sent = now
        return self.write

    def _enter(self, phase: Phase, now: float) -> None:
        self.phase = phase
        self._ends = now + self.config.round
        self._number = self.lease.ask(now)

    def _ask(self, now: float, names: Iterable[str]) -> list[Send]:
        self._repeat_at = now + self.config.repeat_every
        return [Send(name, self._request()) for name in names]

    def _request(self) -> Message:
        term = self.claim.term if self.claim else self.known
        return VoteRequest(term, self.life, self._number, self.phase is Phase.TRIAL, self.told)

    def _others(self) -> list[str]:
        return [name for name in self.voters if name != self.me]
