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

from acme_manager.ring.election.candidacy import Candidacy, Phase
from acme_manager.ring.election.fence import Candidate, Fence, in_line
from acme_manager.ring.election.leases import LeaderClaim, LeaseConfig, Voter
from acme_manager.ring.election.messages import (
    BecameLeader,
    Effect,
    LeaderChanged,
    LostLeadership,
    Message,
    ReadFence,
    Release,
    Renew,
    RenewReply,
    Send,
    VoteReply,
    VoteRequest,
    WriteFence,
    Written,
)
from acme_manager.ring.election.takeover import Takeover
from acme_manager.ring.election.term import LeaderTerm
from acme_manager.ring.types import MemberStatus

HANDING_OVER = "handing over"
"""The reason that a leader reports when it loses its term because it is shutting down."""
_MOST_DOUBLINGS = 4
_RELEASES = 10  # for a stopping leader; the driver stops waiting as soon as another node leads


class Leadership:
    """One node's role in the election. `local_name` must survive restarts, because the voter list contains it."""

    def __init__(self, config: LeaseConfig, me: str, rng: random.Random, now: float) -> None:
        self._config = config
        self._me = me
        self._rng = rng
        self._life = rng.getrandbits(63)
        self._voter = Voter(config, now)
        self._peers: dict[str, Candidate] = {}
        self._fence: Fence | None = None  # the last record seen
        self._candidacy: Candidacy | None = None
        self._leader_term: LeaderTerm | None = None
        self._heard: LeaderClaim | None = None  # set while the promise to that leader runs
        self._try_at = now
        self._failures = 0  # consecutive failed candidacies
        self._forced = False
        self._takeover = Takeover(config=config)
        self._replaced = False  # True if the last leader used a different storage
        self._newest = 0  # the highest version that this node knows of
        self.may_claim = False  # True once all leaders are known to object to claims (domain/formats.py)
        self._releases: list[tuple[float, Send]] | None = None  # not None after `resign`
        self._out: list[Effect] = []

    # --- state

    def leads(self, now: float) -> int | None:
        """Return the term that this node leads right now, or None."""
        term = self._leader_term
        return term.claim.term if term is not None and now < term.until() else None

    def leader(self, now: float) -> str | None:
        """Return the leader, as far as this node knows."""
        if self.leads(now) is not None:
            return self._me
        return self._heard.name if self._heard is not None and now < self._voter.bound_until else None

    @property
    def fence(self) -> Fence | None:
        """The fence record as this node last read or wrote it. Its voters also serve as seeds."""
        return self._leader_term.fence if self._leader_term is not None else self._fence

    def takes_over_in(self, now: float) -> float | None:
        """Return the seconds until this node takes over without a majority, if no leader objects; None if it won't."""
        awaits_takeover = self.may_claim and self._releases is None and self.leader(now) is None
        if not awaits_takeover:
            return None
        seconds = self._takeover.remaining(now)
        return seconds if seconds < math.inf else None

    def leads_elsewhere(self, now: float) -> str | None:
        """Return the name of a leader that this node can't reach, but that keeps writing the fence record."""
        fence = self._fence
        has_no_leader = self.leader(now) is None
        if fence is None or fence.claimant or fence.holder == self._me:  # its own last writes show no other leader
            return None
        return fence.holder if has_no_leader and self._takeover.has_rival(now) else None

    def deadline(self) -> float:
        """Return when `tick` is due. Infinite while only a message or a storage result can change the state."""
        deadlines = [due_at for due_at, _ in self._releases or ()]
        if self._leader_term is not None:
            deadlines.append(self._leader_term.deadline())
        elif self._candidacy is not None:
            deadlines.append(self._candidacy.deadline())
        elif self._releases is None:
            deadlines.append(max(self._try_at, self._voter.bound_until))
        if self._heard is not None:
            deadlines.append(self._voter.bound_until)
        return min(deadlines, default=math.inf)

    # --- events

    def tick(self, now: float) -> list[Effect]:
        """Handle expired timers: renew the lease, repeat requests, start a candidacy, or resend releases."""
        self._notice_time(now)
        if self._leader_term is not None:
            self._lead(self._leader_term, now)
        elif self._candidacy is not None:
            self._out += self._candidacy.repeat(now)
        elif self._releases is None and now >= max(self._try_at, self._voter.bound_until):
            self._candidacy = Candidacy(me=self._me, life=self._life, config=self._config, forced=self._forced)
            self._out.append(ReadFence())
        while self._releases and self._releases[0][0] <= now:
            self._out.append(self._releases.pop(0)[1])
        return self._take()

    def receive(self, name: str, message: Message, now: float) -> list[Effect]:
        """Handle an election message from the member named `sender`."""
        self._notice_time(now)
        match message:
            case VoteRequest():
                self._vote_asked(name, message, now)
            case VoteReply():
                self._vote_answered(name, message, now)
            case Renew():
                self._renewal_asked(name, message, now)
            case RenewReply():
                self._renewal_answered(name, message, now)
            case Release():
                self._released(name, message, now)
        return self._take()

    def term_written(self, term: int) -> None:
        """Record that the shared map has writes of a term. That term had a leader, regardless of the fence record."""
        self._voter.established = max(self._voter.established, term)

    def fence_read(self, fence: Fence | None, version: int, now: float) -> list[Effect]:
        """Handle the result of any read of the fence record. `fence` is None if there is no record.

        Check `get_leader_term` afterwards.
        """
        self._notice_time(now)
        if fence is not None:
            self._voter.established = max(self._voter.established, fence.term)
        if self._leader_term is not None:
            reason = self._leader_term.seen(fence, version, now)
            if reason:
                self._lose(reason, now)
            else:
                self._write_fence(self._leader_term, now)
        self._fence = fence or self._fence  # the voters of a record that vanished elect the next leader
        if self._candidacy is not None and self._candidacy.phase is Phase.READING:
            self._begin(self._candidacy, version, now)
        self._newest = max(self._newest, version)
        return self._take()

    def fence_unreadable(self, now: float) -> list[Effect]:
        """Handle a failed read: storage is unavailable, or the record is invalid. No votes have been requested yet."""
        self._notice_time(now)
        if self._candidacy is not None and self._candidacy.phase is Phase.READING:
            self._withdraw(self._candidacy, now)
            self._try_at = now + self._config.renew_every
        return self._take()

    def fence_written(self, write: WriteFence, outcome: Written, now: float) -> list[Effect]:
        """Handle the outcome of a write. `write` is the effect, with the time that the driver added to the record."""
        self._notice_time(now)
        candidacy = self._candidacy
        if self._leader_term is not None:
            if self._leader_term.written(write, outcome, now):
                self._out.append(ReadFence())
            self._write_fence(
                self._leader_term, now
            )  # if two voters left, remove the second before its promise expires
        elif candidacy is not None and candidacy.write is not None and write.is_same(candidacy.write):
            if candidacy.phase is Phase.CLAIMING:
                self._claimed(candidacy, outcome, now)
            elif outcome is Written.OK and now < candidacy.lease.until(candidacy.voters):
                self._begin_term(candidacy, write, now)
            else:
                self._abandon(now)
        return self._take()

    def members_changed(self, peers: Iterable[Candidate], now: float) -> list[Effect]:
        """Update the list of all members, including this node."""
        self._notice_time(now)
        self._peers = {peer.name: peer for peer in peers}
        if self._leader_term is not None:
            self._write_fence(self._leader_term, now)
        return self._take()

    def forget(self, name: str, now: float) -> list[Effect]:
        """Remove a gone voter from the list immediately. Has no effect on a follower, or if the voter is present."""
        self._notice_time(now)
        if self._leader_term is not None:
            self._leader_term.forgotten.add(name)
            self._write_fence(self._leader_term, now)
        return self._take()

    def resign(self, now: float) -> list[Effect]:
        """Prepare to stop: hand over if this node leads, and don't try to lead again. The node continues to vote.

        The driver may close as soon as it gets LeaderChanged with another node's name, or after a bounded wait.
        """
        self._notice_time(now)
        self._releases = []
        if self._leader_term is not None:
            self._lose(HANDING_OVER, now, self._leader_term.successor(self._peers, now))
        elif self._candidacy is not None:
            self._abandon(now)
        return self._take()

    def vacate(self, fence: Fence | None, version: int) -> WriteFence | None:
        """After `resign`, return the write that marks the leadership as vacant, or None if this node must not write it.

        `fence` is the record that was just read. Only its holder can know that its term is over. Voters that have not
        left gracefully may still be running.
        """
        last_known_fence = self._fence
        if self._releases is None or fence is None or last_known_fence is None:
            return None
        other_voters = [self._peers.get(name) for name in fence.voters if name != self._me]
        all_others_left = all(peer is not None and peer.status is MemberStatus.LEFT for peer in other_voters)
        is_own_term = (fence.holder, fence.term) == (self._me, last_known_fence.term)
        return WriteFence(replace(fence, voters=(), claimant=""), version) if is_own_term and all_others_left else None

    def storage_replaced(self) -> None:
        """Record that an administrator has accepted another storage, whose version numbers are unrelated."""
        self._newest = 0
        self._replaced = True

    def force_new_cluster(self) -> None:
        """Make this node the only voter in its next term, for the case that a majority is permanently gone."""
        self._forced = True

    # --- as a voter

    def _vote_asked(self, name: str, asked: VoteRequest, now: float) -> None:
        claim = LeaderClaim(asked.term, name, asked.life)
        grant = self._voter.would_grant if asked.trial else self._voter.grant
        granted = self._may_lead(name, asked) and grant(claim, now)
        reply = VoteReply(asked.term, asked.life, asked.number, asked.trial, granted, self._voter.known)
        if granted and not asked.trial:
            self._make_way(now)
            self._try_at = self._voter.bound_until + self._delay()
        self._out.append(Send(name, reply))

    def _may_lead(self, name: str, asked: VoteRequest) -> bool:
        """Return True if the candidate's release can read the storage format, and it has read the newest record."""
        outdated = name in self._peers and self._peers[name].outdated
        return not outdated and (asked.version == 0 or not self._went_back(asked.version))

    def _renewal_asked(self, name: str, asked: Renew, now: float) -> None:
        claim = LeaderClaim(asked.term, name, asked.life)
        granted = self._voter.renew(claim, now, asked.promise / 1000 or self._config.lease)
        if granted:
            self._make_way(now)
            self._newest = asked.version
            self._failures = 0
            self._try_at = self._voter.bound_until + self._delay_after(asked.successor, self._config.stagger)
            if self._releases is not None:
                self._releases = []
            if self._heard != claim:
                self._heard = claim
                self._out.append(LeaderChanged(name, claim.term))
        self._out.append(Send(name, RenewReply(asked.term, asked.life, asked.number, granted, self._voter.established)))

    def _make_way(self, now: float) -> None:
        """End this node's term or candidacy, because another node leads or is about to."""
        if self._leader_term is not None:
            self._lose("another node took over", now)
        if self._candidacy is not None:
            self._withdraw(self._candidacy, now)

    def _released(self, name: str, release: Release, now: float) -> None:
        claim = LeaderClaim(release.term, name, release.life)
        if not self._voter.release(claim, now):
            return
        self._forget_leader()
        self._try_at = now + self._delay_after(release.successor, self._config.round)

    # --- as a candidate

    def _begin(self, candidacy: Candidacy, version: int, now: float) -> None:
        """Choose the next step after reading the fence record: wait, claim the record, vote, or run a pre-vote."""
        recorded_voters = self._fence.voters if self._fence is not None and not self._forced else ()
        candidacy.voters = recorded_voters or (self._me,)
        candidacy.version = version
        candidacy.told = 0 if self._replaced else version
        self._takeover.seen(version, now)
        if not candidacy.alone and not self._voter.would_grant(LeaderClaim(0, self._me, self._life), now):
            self._candidacy = None
            self._try_at = max(now, self._voter.free_from) + self._delay()
        elif self._me not in candidacy.voters or self._went_back(version):
            self._claim(candidacy, now)
        elif candidacy.voters == (self._me,):
            self._vote(candidacy, now)
        else:
            self._out += candidacy.begin_trial(now)

    def _vote_answered(self, name: str, reply: VoteReply, now: float) -> None:
        candidacy = self._candidacy
        if candidacy is None or not candidacy.answered(name, reply):
            return
        if candidacy.phase is Phase.TRIAL:
            self._vote(candidacy, now)
        else:
            self._out.append(candidacy.begin_write(now))

    def _vote(self, candidacy: Candidacy, now: float) -> None:
        term = max(candidacy.known, self._voter.known) + 1
        sends = candidacy.begin_vote(term, self._voter, now)
        if sends is None:
            self._abandon(now)
        elif candidacy.has_majority():
            self._out.append(candidacy.begin_write(now))
        else:
            self._out += sends

    def _claim(self, candidacy: Candidacy, now: float) -> None:
        """Without a majority, claim the fence record. Once no other node can be leading, become the only voter."""
        if self._takeover.succeeds(now):
            candidacy.voters = (self._me,)
            candidacy.forced = True
            self._vote(candidacy, now)
        elif self.may_claim and self._fence is not None and self._takeover.may_claim(now):
            self._out.append(candidacy.begin_claim(self._fence, now))
        else:
            self._abandon(now)

    def _went_back(self, version: int) -> bool:
        """Return True if this version of the fence record is older than the newest that this node knows of.

        Such a record was read from a lagging standby, or storage was restored from a snapshot. A leader with other
        voters may exist, and will write its own record again. So neither the record's voters nor a vacancy are trusted.
        """
        return self.may_claim and version < self._newest

    def _claimed(self, candidacy: Candidacy, outcome: Written, now: float) -> None:
        if outcome is Written.OK:
            self._takeover.claimed(candidacy.version + 1, candidacy.sent, now)
        self._candidacy = None
        self._try_at = now + self._config.claim_every

    def _abandon(self, now: float) -> None:
        """End a failed attempt, and schedule the next one."""
        assert self._candidacy is not None
        self._withdraw(self._candidacy, now)
        self._failures += 1
        self._try_at = now + self._delay()

    def _withdraw(self, candidacy: Candidacy, now: float) -> None:
        """End the attempt, and release its voters from their promises."""
        self._candidacy = None
        if candidacy.claim is not None:
            self._voter.release(candidacy.claim, now)
            release = Release(candidacy.claim.term, self._life, "")
            self._out += [Send(name, release) for name in candidacy.voters if name != self._me]

    def _delay(self) -> float:
        """Return the seconds until this node tries to lead. Safety does not depend on it; speed and fairness do."""
        voters = self._fence.voters if self._fence is not None else ()
        ranking = in_line(peer for peer in self._peers.values() if peer.name in voters)
        rank = ranking.index(self._me) if self._me in ranking else 0
        jitter = self._rng.random() * 2.0 ** min(self._failures, _MOST_DOUBLINGS)
        return self._config.stagger * (rank + jitter)

    def _delay_after(self, successor: str, start: float) -> float:
        """Return the seconds until this node runs for leader, giving the leader's named successor a head start."""
        if successor == self._me:
            return 0.0
        return self._delay() + (start if successor else 0.0)

    # --- as the leader

    def _begin_term(self, candidacy: Candidacy, write: WriteFence, now: float) -> None:
        assert candidacy.claim is not None
        self._candidacy = None
        self._forced = False
        self._replaced = False
        self._failures = 0
        self._leader_term = LeaderTerm(
            claim=candidacy.claim,
            config=self._config,
            fence=write.fence,
            version=write.expected + 1,
            votes=candidacy.lease,
            began=now,
            written_at=candidacy.sent,
        )
        self._out += [BecameLeader(candidacy.claim.term, self._leader_term.until())]
        self._out += [LeaderChanged(self._me, candidacy.claim.term)]
        self._lead(self._leader_term, now)

    def _lead(self, leader_term: LeaderTerm, now: float) -> None:
        self._out += leader_term.renewals(self._voter, self._peers, now)
        self._write_fence(leader_term, now)

    def _renewal_answered(self, name: str, reply: RenewReply, now: float) -> None:
        leader_term = self._leader_term
        if leader_term is None or (reply.life, reply.term) != (self._life, leader_term.claim.term):
            return
        if reply.granted:
            leader_term.lease.promised(name, reply.number)
            self._write_fence(leader_term, now)
        elif reply.known > leader_term.claim.term and ((peer := self._peers.get(name)) is None or peer.storage):
            # Storage may not know that term, if it was restored from a snapshot. The next term must be higher.
            self._voter.established = max(self._voter.established, reply.known)
            self._lose(f"{name} knows of term {reply.known}", now)

    def _write_fence(self, leader_term: LeaderTerm, now: float) -> None:
        write = leader_term.write_due(self._peers, now)
        if write is not None:
            self._out.append(write)

    def _lose(self, reason: str, now: float, successor: str = "") -> None:
        """End the term: stop first, then release the voters from their promises."""
        leader_term = self._leader_term
        self._leader_term = None
        assert leader_term is not None
        self._fence = leader_term.fence
        self._newest = leader_term.version
        self._out += [LostLeadership(leader_term.claim.term, reason), LeaderChanged(None, leader_term.claim.term)]
        self._voter.release(leader_term.claim, now)
        release = Release(leader_term.claim.term, self._life, successor)
        sends = [Send(name, release) for name in leader_term.everyone(self._peers)]
        self._out += sends
        if self._releases is not None:
            resend_interval = self._config.repeat_every / 2
            self._releases = [
                (now + repetition * resend_interval, send) for repetition in range(1, _RELEASES) for send in sends
            ]
        self._try_at = now + self._config.round + self._delay()

    # --- time

    def _notice_time(self, now: float) -> None:
        """Handle an expired lease, candidacy or promise. Runs before every other event."""
        if self._leader_term is not None and now >= self._leader_term.until():
            term = self._leader_term
            self._lose("storage is unavailable" if now >= term.gives_up_at else "the lease expired", now)
        if self._candidacy is not None and self._candidacy.over(now):
            if self._candidacy.phase is Phase.TRIAL:
                self._claim(self._candidacy, now)
            else:
                self._abandon(now)
        if self._heard is not None and now >= self._voter.bound_until:
            self._forget_leader()

    def _forget_leader(self) -> None:
        previous_leader = self._heard
        self._heard = None
        if previous_leader is not None:
            self._out.append(LeaderChanged(None, previous_leader.term))

    def _take(self) -> list[Effect]:
        effects = self._out
        self._out = []
        return effects
