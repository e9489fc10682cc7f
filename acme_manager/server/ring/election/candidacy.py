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

from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.leases import LeaderClaim, LeaderLease, LeaseConfig, LeaseVoter, majority_size
from acme_manager.server.ring.election.messages import Message, SendElectionMessage, VoteReply, VoteRequest, WriteFence


class CandidacyPhase(enum.Enum):
    """The progress of an attempt to become leader."""

    READING = enum.auto()
    PRE_VOTE = enum.auto()
    VOTING = enum.auto()
    WRITING = enum.auto()
    CLAIMING = enum.auto()


@attrs.define(kw_only=True, eq=False)
class Candidacy:
    """An attempt to become leader. `voters` and `version` are from the fence record that the attempt will replace."""

    local_name: str
    boot_id: int
    config: LeaseConfig
    phase: CandidacyPhase = CandidacyPhase.READING
    voters: tuple[str, ...] = ()
    version: int = 0
    advertised_version: int = 0  # voters compare it with the newest they know; 0 if storage was replaced
    forced: bool = False
    lease_ms: int = 0  # for the new fence record
    min_uptime_ms: int = 0  # a voter with less uptime may have forgotten a promise that the last leader relies on
    highest_known_term: int = 0  # reported by any voter
    claim: LeaderClaim | None = None  # set from VOTING on
    pending_write: WriteFence | None = None  # set from WRITING on
    write_sent_at: float = 0.0
    lease: LeaderLease = attrs.field(  # the promises made to this claim
        init=False,
        default=attrs.Factory(lambda self: LeaderLease(self.config, self.config.vote_promise_seconds), takes_self=True),
    )
    _request_number: int = 0
    _expires_at: float = math.inf
    _repeat_at: float = math.inf

    @property
    def is_sole_voter(self) -> bool:
        """Whether this node is the only voter in the record, or bootstraps the cluster because there is no record."""
        return self.voters == (self.local_name,) and not self.forced

    def next_deadline(self) -> float:
        """Return when to act without further input. The driver limits the time of reads and writes."""
        return min(self._expires_at, self._repeat_at)

    def has_expired(self, now: float) -> bool:
        """Return True if the time to collect a majority, or to use its promises, has expired."""
        return now >= self._expires_at

    def begin_pre_vote(self, now: float) -> list[SendElectionMessage]:
        """Start the pre-vote: ask the voters whether they would grant a vote."""
        self._enter_phase(CandidacyPhase.PRE_VOTE, now)
        self.lease.record_promise(self.local_name, self._request_number)
        return self._address_vote_requests(now, self._list_other_voters())

    def begin_vote(self, term: int, voter: LeaseVoter, now: float) -> list[SendElectionMessage] | None:
        """Request votes for a term, from the local voter first.

        Return None, and ask no others, if that voter refuses.
        """
        claim = LeaderClaim(term, self.local_name, self.boot_id)
        if not voter.grant_vote(claim, now, is_sole_voter=self.is_sole_voter):
            return None
        self.claim = claim
        self.lease = LeaderLease(self.config, self.config.vote_promise_seconds)
        self._enter_phase(CandidacyPhase.VOTING, now)
        self.lease.record_promise(self.local_name, self._request_number)
        return self._address_vote_requests(now, self._list_other_voters())

    def resend_due_requests(self, now: float) -> list[SendElectionMessage]:
        """Return repeated requests for the voters that have not granted, if a repetition is due."""
        if now < self._repeat_at:
            return []
        return self._address_vote_requests(
            now, [name for name in self._list_other_voters() if self.lease.get_promise_start(name) == -math.inf]
        )

    def record_vote_reply(self, voter_name: str, reply: VoteReply) -> bool:
        """Count a reply. Return whether the current request now has a majority."""
        self.highest_known_term = max(self.highest_known_term, reply.highest_known_term)
        reply_phase = CandidacyPhase.PRE_VOTE if reply.pre_vote else CandidacyPhase.VOTING
        if self.phase is not reply_phase or reply.boot_id != self.boot_id or not reply.granted:
            return False
        if reply.uptime_ms < self.min_uptime_ms:
            return False
        if self.claim is not None and reply.term != self.claim.term:
            return False
        self.lease.record_promise(voter_name, reply.request_number)
        return self.has_majority()

    def has_majority(self) -> bool:
        """Return whether a majority of the voters has granted the request."""
        granted_count = sum(1 for name in self.voters if self.lease.get_promise_start(name) > -math.inf)
        return granted_count >= majority_size(len(self.voters))

    def begin_fence_write(self, now: float) -> WriteFence:
        """Persist the election result in the fence record.

        The write must succeed before the lease expires, because the lease is not renewed meanwhile.
        """
        assert self.claim is not None
        fence = FenceRecord(term=self.claim.term, holder=self.local_name, voters=self.voters, lease_ms=self.lease_ms)
        return self._prepare_fence_write(
            CandidacyPhase.WRITING, fence, self.lease.get_majority_expiry(self.voters), now
        )

    def begin_takeover_claim(self, fence: FenceRecord, now: float) -> WriteFence:
        """Rewrite the fence record with this node as claimant, to detect whether a leader is still writing it."""
        return self._prepare_fence_write(
            CandidacyPhase.CLAIMING, replace(fence, claimant=self.local_name), math.inf, now
        )

    def _prepare_fence_write(
        self, phase: CandidacyPhase, fence: FenceRecord, expires_at: float, now: float
    ) -> WriteFence:
        self.phase = phase
        self._expires_at = expires_at
        self._repeat_at = math.inf
        self.pending_write = WriteFence(fence, self.version)
        self.write_sent_at = now
        return self.pending_write

    def _enter_phase(self, phase: CandidacyPhase, now: float) -> None:
        self.phase = phase
        self._expires_at = now + self.config.vote_timeout
        self._request_number = self.lease.register_request(now)

    def _address_vote_requests(self, now: float, voter_names: Iterable[str]) -> list[SendElectionMessage]:
        self._repeat_at = now + self.config.resend_interval
        return [SendElectionMessage(name, self._build_vote_request()) for name in voter_names]

    def _build_vote_request(self) -> Message:
        term = self.claim.term if self.claim else self.highest_known_term
        return VoteRequest(
            term, self.boot_id, self._request_number, self.phase is CandidacyPhase.PRE_VOTE, self.advertised_version
        )

    def _list_other_voters(self) -> list[str]:
        return [name for name in self.voters if name != self.local_name]
