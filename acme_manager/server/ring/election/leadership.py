"""Leader election with leased votes and a fence record in storage. See docs/internals/leadership.md for the design.

This is a state machine without I/O. `now` is this process's monotonic time in seconds. Every method that takes input
returns the effects to perform, in order. The driver performs them, calls `tick` at `next_deadline`, and checks
`get_leader_term` before each leader-only action. That method only compares times, so a process that was paused for
longer than its lease learns that it is no longer the leader before any of its timers has run.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable

from msgspec.structs import replace

from acme_manager.server.ring.election.candidacy import Candidacy, CandidacyPhase
from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord, rank_leader_candidates
from acme_manager.server.ring.election.leases import LeaderClaim, LeaseConfig, LeaseVoter
from acme_manager.server.ring.election.messages import (
    BecameLeader,
    Effect,
    FenceWriteOutcome,
    LeaderChanged,
    LeaseRelease,
    LeaseRenewalReply,
    LeaseRenewalRequest,
    LostLeadership,
    Message,
    ReadFence,
    SendElectionMessage,
    VoteReply,
    VoteRequest,
    WriteFence,
)
from acme_manager.server.ring.election.takeover import TakeoverTracker
from acme_manager.server.ring.election.term import LeaderTerm
from acme_manager.server.ring.types import MemberStatus

HANDING_OVER = "handing over"
"""The reason that a leader reports when it loses its term because it is shutting down."""
_MAX_JITTER_DOUBLINGS = 4
_RELEASE_SEND_COUNT = 10  # for a stopping leader; the driver stops waiting as soon as another node leads


class ElectionStateMachine:
    """One node's role in the election. `local_name` must survive restarts, because the voter list contains it."""

    def __init__(self, config: LeaseConfig, local_name: str, rng: random.Random, now: float) -> None:
        self._config = config
        self._local_name = local_name
        self._rng = rng
        self._boot_id = rng.getrandbits(63)
        self._voter = LeaseVoter(config, now)
        self._peers: dict[str, ElectionPeer] = {}
        self._fence: FenceRecord | None = None  # the last record seen
        self._candidacy: Candidacy | None = None
        self._leader_term: LeaderTerm | None = None
        self._followed_leader: LeaderClaim | None = None  # set while the promise to that leader runs
        self._released_leader: LeaderClaim | None = None  # the last leader, if it has released its lease
        self.leader_silent_at = now  # when the followed leader will have missed several renewals
        self._next_attempt_at = now
        self._failed_attempts = 0  # consecutive failed candidacies
        self._force_new_cluster = False
        self._takeover = TakeoverTracker(config=config)
        self._storage_was_replaced = False  # True if the last leader used a different storage
        self._newest_fence_version = 0  # the highest version that this node knows of
        self._scheduled_releases: list[tuple[float, SendElectionMessage]] | None = None  # not None after `resign`
        self._effects: list[Effect] = []

    # --- state

    def get_leader_term(self, now: float) -> int | None:
        """Return the term that this node leads right now, or None."""
        term = self._leader_term
        return term.claim.term if term is not None and now < term.get_leadership_expiry() else None

    def is_fence_heartbeat_overdue(self, now: float) -> bool:
        """Return True if this node leads, but steps down within seconds unless it writes the fence record."""
        return self._leader_term is not None and now > self._leader_term.storage_deadline - self._config.storage_timeout

    def may_read_instead(self, write: WriteFence) -> bool:
        """Return True if the driver may report the write as UNCHANGED, after a read that can't be stale."""
        return self._leader_term is not None and self._leader_term.may_read_instead(write)

    def get_leader_name(self, now: float) -> str | None:
        """Return the leader, as far as this node knows."""
        if self.get_leader_term(now) is not None:
            return self._local_name
        return (
            self._followed_leader.name
            if self._followed_leader is not None and now < self._voter.promise_expires_at
            else None
        )

    def is_leader_silent(self, now: float) -> bool:
        """Return True if the leader's renewals have stopped arriving, but this node's promise is still running."""
        return self._followed_leader is not None and self.leader_silent_at <= now < self._voter.promise_expires_at

    @property
    def _lease_ms(self) -> int:
        return round(self._config.leader_lease * 1000)

    @property
    def fence(self) -> FenceRecord | None:
        """The fence record as this node last read or wrote it. Its voters also serve as seeds."""
        return self._leader_term.fence if self._leader_term is not None else self._fence

    def seconds_until_takeover(self, now: float) -> float | None:
        """Return the seconds until this node takes over without a majority, if no leader objects; None if it won't."""
        awaits_takeover = self._scheduled_releases is None and self.get_leader_name(now) is None
        if not awaits_takeover:
            return None
        seconds = self._takeover.seconds_until_takeover(now)
        return seconds if seconds < math.inf else None

    def get_unreachable_leader(self, now: float) -> str | None:
        """Return the name of a leader that this node can't reach, but that keeps writing the fence record."""
        fence = self._fence
        has_no_leader = self.get_leader_name(now) is None
        # This node's own last writes show no other leader.
        if fence is None or fence.claimant or fence.holder == self._local_name:
            return None
        return fence.holder if has_no_leader and self._takeover.has_rival_writer(now) else None

    def next_deadline(self) -> float:
        """Return when `tick` is due. Infinite while only a message or a storage result can change the state."""
        deadlines = [due_at for due_at, _ in self._scheduled_releases or ()]
        if self._leader_term is not None:
            deadlines.append(self._leader_term.next_deadline())
        elif self._candidacy is not None:
            deadlines.append(self._candidacy.next_deadline())
        elif self._scheduled_releases is None:
            deadlines.append(max(self._next_attempt_at, self._voter.promise_expires_at))
        if self._followed_leader is not None:
            deadlines.append(self._voter.promise_expires_at)
        return min(deadlines, default=math.inf)

    # --- events

    def tick(self, now: float) -> list[Effect]:
        """Handle expired timers: renew the lease, repeat requests, start a candidacy, or resend releases."""
        self._handle_expired_deadlines(now)
        if self._leader_term is not None:
            self._renew_lease_and_fence(self._leader_term, now)
        elif self._candidacy is not None:
            self._effects += self._candidacy.resend_due_requests(now)
        elif self._scheduled_releases is None and now >= max(self._next_attempt_at, self._voter.promise_expires_at):
            self._candidacy = Candidacy(
                local_name=self._local_name, boot_id=self._boot_id, config=self._config, forced=self._force_new_cluster
            )
            self._effects.append(ReadFence())
        while self._scheduled_releases and self._scheduled_releases[0][0] <= now:
            self._effects.append(self._scheduled_releases.pop(0)[1])
        return self._drain_effects()

    def handle_message(self, sender: str, message: Message, now: float) -> list[Effect]:
        """Handle an election message from the member named `sender`."""
        self._handle_expired_deadlines(now)
        match message:
            case VoteRequest():
                self._handle_vote_request(sender, message, now)
            case VoteReply():
                self._handle_vote_reply(sender, message, now)
            case LeaseRenewalRequest():
                self._handle_lease_renewal(sender, message, now)
            case LeaseRenewalReply():
                self._handle_renewal_reply(sender, message, now)
            case LeaseRelease():
                self._handle_lease_release(sender, message, now)
        return self._drain_effects()

    def record_established_term(self, term: int) -> None:
        """Record that the shared map has writes of a term. That term had a leader, regardless of the fence record."""
        self._voter.established_term = max(self._voter.established_term, term)

    def on_fence_read(self, fence: FenceRecord | None, version: int, now: float) -> list[Effect]:
        """Handle the result of any read of the fence record. `fence` is None if there is no record.

        Check `get_leader_term` afterwards.
        """
        self._handle_expired_deadlines(now)
        if fence is not None:
            self._voter.established_term = max(self._voter.established_term, fence.term)
        if self._leader_term is not None:
            reason = self._leader_term.handle_fence_read(fence, version, now)
            if reason:
                self._lose_leadership(reason, now)
            else:
                self._write_fence_if_due(self._leader_term, now)
        self._fence = fence or self._fence  # the voters of a record that vanished elect the next leader
        if self._candidacy is not None and self._candidacy.phase is CandidacyPhase.READING:
            self._start_campaign(self._candidacy, version, now)
        self._newest_fence_version = max(self._newest_fence_version, version)
        return self._drain_effects()

    def on_fence_read_failed(self, now: float) -> list[Effect]:
        """Handle a failed read: storage is unavailable, or the record is invalid. No votes have been requested yet."""
        self._handle_expired_deadlines(now)
        if self._candidacy is not None and self._candidacy.phase is CandidacyPhase.READING:
            self._withdraw_candidacy(self._candidacy, now)
            self._next_attempt_at = now + self._config.renew_interval
        return self._drain_effects()

    def on_fence_written(self, write: WriteFence, outcome: FenceWriteOutcome, now: float) -> list[Effect]:
        """Handle the outcome of a write. `write` is the effect, with the time that the driver added to the record."""
        self._handle_expired_deadlines(now)
        candidacy = self._candidacy
        if self._leader_term is not None:
            if self._leader_term.handle_write_outcome(write, outcome, now):
                self._effects.append(ReadFence())
            # If two voters left, remove the second before its promise expires.
            self._write_fence_if_due(self._leader_term, now)
        elif (
            candidacy is not None
            and candidacy.pending_write is not None
            and write.is_same_write(candidacy.pending_write)
        ):
            if candidacy.phase is CandidacyPhase.CLAIMING:
                self._handle_takeover_claim_result(candidacy, outcome, now)
            elif outcome is FenceWriteOutcome.OK and now < candidacy.lease.get_majority_expiry(candidacy.voters):
                self._begin_term(candidacy, write, now)
            else:
                self._abandon_candidacy(now)
        return self._drain_effects()

    def update_members(self, peers: Iterable[ElectionPeer], now: float) -> list[Effect]:
        """Update the list of all members, including this node."""
        self._handle_expired_deadlines(now)
        self._peers = {peer.name: peer for peer in peers}
        if self._leader_term is not None:
            self._write_fence_if_due(self._leader_term, now)
        return self._drain_effects()

    def forget_voter(self, name: str, now: float) -> list[Effect]:
        """Remove a gone voter from the list immediately. Has no effect on a follower, or if the voter is present."""
        self._handle_expired_deadlines(now)
        if self._leader_term is not None:
            self._leader_term.forgotten_voters.add(name)
            self._write_fence_if_due(self._leader_term, now)
        return self._drain_effects()

    def resign(self, now: float) -> list[Effect]:
        """Prepare to stop: hand over if this node leads, and don't try to lead again. The node continues to vote.

        The driver may close as soon as it gets LeaderChanged with another node's name, or after a bounded wait.
        """
        self._handle_expired_deadlines(now)
        self._scheduled_releases = []
        if self._leader_term is not None:
            self._lose_leadership(HANDING_OVER, now, self._leader_term.choose_successor(self._peers, now))
        elif self._candidacy is not None:
            self._abandon_candidacy(now)
        return self._drain_effects()

    def build_vacancy_write(self, fence: FenceRecord | None, version: int) -> WriteFence | None:
        """After `resign`, return the write that marks the leadership as vacant, or None if this node must not write it.

        `fence` is the record that was just read. Only its holder can know that its term is over. Voters that have not
        left gracefully may still be running.
        """
        last_known_fence = self._fence
        if self._scheduled_releases is None or fence is None or last_known_fence is None:
            return None
        other_voters = [self._peers.get(name) for name in fence.voters if name != self._local_name]
        all_others_left = all(peer is not None and peer.status is MemberStatus.LEFT for peer in other_voters)
        is_own_term = (fence.holder, fence.term) == (self._local_name, last_known_fence.term)
        return WriteFence(replace(fence, voters=(), claimant=""), version) if is_own_term and all_others_left else None

    def on_storage_replaced(self) -> None:
        """Record that an administrator has accepted another storage, whose version numbers are unrelated."""
        self._newest_fence_version = 0
        self._storage_was_replaced = True

    def force_new_cluster(self) -> None:
        """Make this node the only voter in its next term, for the case that a majority is permanently gone."""
        self._force_new_cluster = True

    # --- as a voter

    def _handle_vote_request(self, sender: str, request: VoteRequest, now: float) -> None:
        claim = LeaderClaim(request.term, sender, request.boot_id)
        grant = self._voter.would_grant_vote if request.pre_vote else self._voter.grant_vote
        granted = self._is_eligible_candidate(sender, request) and grant(claim, now)
        reply = VoteReply(
            request.term,
            request.boot_id,
            request.request_number,
            request.pre_vote,
            granted,
            self._voter.highest_known_term,
            uptime_ms=int((now - self._voter.started_at) * 1000),
        )
        if granted and not request.pre_vote:
            self._step_down_for_other_node(now)
            self._next_attempt_at = self._voter.promise_expires_at + self._compute_candidacy_delay()
        elif granted and self._should_yield_to(sender):
            self._abandon_candidacy(now)
        self._effects.append(SendElectionMessage(sender, reply))

    def _should_yield_to(self, rival: str) -> bool:
        """Break the tie between two pre-votes that have crossed, after which both nodes would vote for themselves.

        Only a first attempt yields, so that a rival that can't win does not block the election.
        """
        is_in_pre_vote = self._candidacy is not None and self._candidacy.phase is CandidacyPhase.PRE_VOTE
        return is_in_pre_vote and self._failed_attempts == 0 and rival < self._local_name

    def _is_eligible_candidate(self, name: str, request: VoteRequest) -> bool:
        """Return True if the candidate's release can read the storage format, and it has read the newest record."""
        outdated = name in self._peers and self._peers[name].outdated
        return not outdated and (request.version == 0 or not self._is_stale_fence_version(request.version))

    def _handle_lease_renewal(self, sender: str, request: LeaseRenewalRequest, now: float) -> None:
        claim = LeaderClaim(request.term, sender, request.boot_id)
        promise_seconds = max(request.promise_ms, request.lease_ms) / 1000 or self._config.vote_promise_seconds
        granted = self._voter.renew_lease(claim, now, promise_seconds)
        if granted:
            self._step_down_for_other_node(now)
            self._released_leader = None
            self.leader_silent_at = now + self._config.base_promise_seconds
            self._takeover.record_leader_contact()
            self._newest_fence_version = request.version
            self._failed_attempts = 0
            self._next_attempt_at = self._voter.promise_expires_at + self._compute_delay_behind_successor(
                request.successor, self._config.candidacy_stagger
            )
            if self._scheduled_releases is not None:
                self._scheduled_releases = []
            if self._followed_leader != claim:
                self._followed_leader = claim
                self._effects.append(LeaderChanged(sender, claim.term))
        self._effects.append(
            SendElectionMessage(
                sender,
                LeaseRenewalReply(
                    request.term,
                    request.boot_id,
                    request.request_number,
                    granted,
                    self._voter.established_term,
                    request.lease_ms,
                ),
            )
        )

    def _step_down_for_other_node(self, now: float) -> None:
        """End this node's term or candidacy, because another node leads or is about to."""
        if self._leader_term is not None:
            self._lose_leadership("another node took over", now)
        if self._candidacy is not None:
            self._withdraw_candidacy(self._candidacy, now)

    def _handle_lease_release(self, sender: str, release: LeaseRelease, now: float) -> None:
        claim = LeaderClaim(release.term, sender, release.boot_id)
        if not self._voter.release_promise(claim, now):
            return
        if claim == self._followed_leader:
            self._released_leader = claim
        self._clear_followed_leader()
        self._next_attempt_at = now + self._compute_delay_behind_successor(release.successor, self._config.vote_timeout)

    # --- as a candidate

    def _start_campaign(self, candidacy: Candidacy, version: int, now: float) -> None:
        """Choose the next step after reading the fence record: wait, claim the record, vote, or run a pre-vote."""
        recorded_voters = self._fence.voters if self._fence is not None and not self._force_new_cluster else ()
        candidacy.voters = recorded_voters or (self._local_name,)
        candidacy.version = version
        candidacy.advertised_version = 0 if self._storage_was_replaced else version
        self._takeover.record_read_version(version, now)
        candidacy.lease_ms = self._lease_ms
        candidacy.min_uptime_ms = self._compute_min_uptime_ms()
        can_vote_from = max(self._voter.can_vote_from, self._voter.started_at + candidacy.min_uptime_ms / 1000)
        own_claim = LeaderClaim(0, self._local_name, self._boot_id)
        if not candidacy.is_sole_voter and (now < can_vote_from or not self._voter.would_grant_vote(own_claim, now)):
            self._candidacy = None
            self._next_attempt_at = max(now, can_vote_from) + self._compute_candidacy_delay()
        elif self._local_name not in candidacy.voters or self._is_stale_fence_version(version):
            self._attempt_takeover(candidacy, now)
        elif candidacy.voters == (self._local_name,):
            self._request_votes(candidacy, now)
        else:
            self._effects += candidacy.begin_pre_vote(now)

    def _compute_min_uptime_ms(self) -> int:
        """Return the uptime that a voter needs for its vote to count, or 0 if its own wait after startup suffices."""
        fence = self._fence
        released = self._released_leader
        if fence is None or self._force_new_cluster:
            return 0
        if released is not None and (released.term, released.name) == (fence.term, fence.holder):
            return 0
        lease_ms = max(fence.lease_ms, self._lease_ms)  # a restored record may predate the current setting
        return lease_ms if lease_ms > self._config.vote_promise_seconds * 1000 else 0

    def _handle_vote_reply(self, sender: str, reply: VoteReply, now: float) -> None:
        candidacy = self._candidacy
        if candidacy is None or not candidacy.record_vote_reply(sender, reply):
            return
        if candidacy.phase is CandidacyPhase.PRE_VOTE:
            self._request_votes(candidacy, now)
        else:
            self._effects.append(candidacy.begin_fence_write(now))

    def _request_votes(self, candidacy: Candidacy, now: float) -> None:
        term = max(candidacy.highest_known_term, self._voter.highest_known_term) + 1
        sends = candidacy.begin_vote(term, self._voter, now)
        if sends is None:
            self._abandon_candidacy(now)
        elif candidacy.has_majority():
            self._effects.append(candidacy.begin_fence_write(now))
        else:
            self._effects += sends

    def _attempt_takeover(self, candidacy: Candidacy, now: float) -> None:
        """Without a majority, claim the fence record. Once no other node can be leading, become the only voter."""
        if self._takeover.can_take_over(now):
            candidacy.voters = (self._local_name,)
            candidacy.forced = True
            self._request_votes(candidacy, now)
        elif self._fence is not None and self._takeover.can_claim(now):
            self._effects.append(candidacy.begin_takeover_claim(self._fence, now))
        else:
            self._abandon_candidacy(now)

    def _is_stale_fence_version(self, version: int) -> bool:
        """Return True if this version of the fence record is older than the newest that this node knows of.

        Such a record was read from a lagging standby, or storage was restored from a snapshot. A leader with other
        voters may exist, and will write its own record again. So neither the record's voters nor a vacancy are trusted.
        """
        return version < self._newest_fence_version

    def _handle_takeover_claim_result(self, candidacy: Candidacy, outcome: FenceWriteOutcome, now: float) -> None:
        if outcome is FenceWriteOutcome.OK:
            self._takeover.record_successful_claim(candidacy.version + 1, candidacy.write_sent_at, now)
        self._candidacy = None
        self._next_attempt_at = now + self._config.claim_interval

    def _abandon_candidacy(self, now: float) -> None:
        """End a failed attempt, and schedule the next one."""
        assert self._candidacy is not None
        self._withdraw_candidacy(self._candidacy, now)
        self._failed_attempts += 1
        self._next_attempt_at = now + self._compute_candidacy_delay()

    def _withdraw_candidacy(self, candidacy: Candidacy, now: float) -> None:
        """End the attempt, and release its voters from their promises."""
        self._candidacy = None
        if candidacy.claim is not None:
            self._voter.release_promise(candidacy.claim, now)
            release = LeaseRelease(candidacy.claim.term, self._boot_id, "")
            self._effects += [
                SendElectionMessage(name, release) for name in candidacy.voters if name != self._local_name
            ]

    def _compute_candidacy_delay(self) -> float:
        """Return the seconds until this node tries to lead. Safety does not depend on it; speed and fairness do."""
        voters = self._fence.voters if self._fence is not None else ()
        ranking = rank_leader_candidates(peer for peer in self._peers.values() if peer.name in voters)
        rank = ranking.index(self._local_name) if self._local_name in ranking else 0
        jitter = self._rng.random() * 2.0 ** min(self._failed_attempts, _MAX_JITTER_DOUBLINGS)
        return self._config.candidacy_stagger * (rank + jitter)

    def _compute_delay_behind_successor(self, successor: str, head_start: float) -> float:
        """Return the seconds until this node runs for leader, giving the leader's named successor a head start."""
        if successor == self._local_name:
            return 0.0
        return self._compute_candidacy_delay() + (head_start if successor else 0.0)

    # --- as the leader

    def _begin_term(self, candidacy: Candidacy, write: WriteFence, now: float) -> None:
        assert candidacy.claim is not None
        self._candidacy = None
        self._force_new_cluster = False
        self._storage_was_replaced = False
        self._failed_attempts = 0
        self._leader_term = LeaderTerm(
            claim=candidacy.claim,
            config=self._config,
            fence=write.fence,
            version=write.expected_version + 1,
            votes=candidacy.lease,
            started_at=now,
            written_at=candidacy.write_sent_at,
        )
        self._effects += [BecameLeader(candidacy.claim.term, self._leader_term.get_leadership_expiry())]
        self._effects += [LeaderChanged(self._local_name, candidacy.claim.term)]
        self._renew_lease_and_fence(self._leader_term, now)

    def _renew_lease_and_fence(self, leader_term: LeaderTerm, now: float) -> None:
        self._effects += leader_term.build_due_renewals(self._voter, self._peers, now)
        self._write_fence_if_due(leader_term, now)

    def _handle_renewal_reply(self, sender: str, reply: LeaseRenewalReply, now: float) -> None:
        leader_term = self._leader_term
        if leader_term is None or (reply.boot_id, reply.term) != (self._boot_id, leader_term.claim.term):
            return
        if reply.granted:
            leader_term.lease.record_promise(sender, reply.request_number, reply.lease_ms / 1000)
            self._write_fence_if_due(leader_term, now)
        elif reply.established_term > leader_term.claim.term and (
            (peer := self._peers.get(sender)) is None or peer.has_cluster_storage
        ):
            # Storage may not know that term, if it was restored from a snapshot. The next term must be higher.
            self._voter.established_term = max(self._voter.established_term, reply.established_term)
            self._lose_leadership(f"{sender} knows of term {reply.established_term}", now)

    def _write_fence_if_due(self, leader_term: LeaderTerm, now: float) -> None:
        write = leader_term.start_due_fence_write(self._peers, now, self._lease_ms)
        if write is not None:
            self._effects.append(write)

    def _lose_leadership(self, reason: str, now: float, successor: str = "") -> None:
        """End the term: stop first, then release the voters from their promises."""
        leader_term = self._leader_term
        self._leader_term = None
        assert leader_term is not None
        self._fence = leader_term.fence
        self._released_leader = leader_term.claim
        self._newest_fence_version = leader_term.version
        self._effects += [LostLeadership(leader_term.claim.term, reason), LeaderChanged(None, leader_term.claim.term)]
        self._voter.release_promise(leader_term.claim, now)
        release = LeaseRelease(leader_term.claim.term, self._boot_id, successor)
        sends = [SendElectionMessage(name, release) for name in leader_term.list_renewal_recipients(self._peers)]
        self._effects += sends
        if self._scheduled_releases is not None:
            resend_interval = self._config.resend_interval / 2
            self._scheduled_releases = [
                (now + repetition * resend_interval, send)
                for repetition in range(1, _RELEASE_SEND_COUNT)
                for send in sends
            ]
        self._next_attempt_at = now + self._config.vote_timeout + self._compute_candidacy_delay()

    # --- time

    def _handle_expired_deadlines(self, now: float) -> None:
        """Handle an expired lease, candidacy or promise. Runs before every other event."""
        if self._leader_term is not None:
            self._leader_term.record_activity(self._peers, now)
            if now >= self._leader_term.storage_deadline:
                self._lose_leadership("storage is unavailable", now)
            elif now >= self._leader_term.get_leadership_expiry():
                self._lose_leadership("the lease expired", now)
        if self._candidacy is not None and self._candidacy.has_expired(now):
            if self._candidacy.phase is CandidacyPhase.PRE_VOTE:
                self._attempt_takeover(self._candidacy, now)
            else:
                self._abandon_candidacy(now)
        if self._followed_leader is not None and now >= self._voter.promise_expires_at:
            self._clear_followed_leader()

    def _clear_followed_leader(self) -> None:
        previous_leader = self._followed_leader
        self._followed_leader = None
        if previous_leader is not None:
            self._effects.append(LeaderChanged(None, previous_leader.term))

    def _drain_effects(self) -> list[Effect]:
        effects = self._effects
        self._effects = []
        return effects
