"""A leader's term: it renews its lease, monitors the fence record, and maintains the list of voters."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping

import attrs
from msgspec.structs import replace

from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord, rank_leader_candidates
from acme_manager.server.ring.election.leases import LeaderClaim, LeaderLease, LeaseConfig, LeaseVoter, majority_size
from acme_manager.server.ring.election.messages import (
    FenceWriteOutcome,
    LeaseRenewalRequest,
    SendElectionMessage,
    WriteFence,
)
from acme_manager.server.ring.types import MemberStatus

_MIN_PAUSE_SECONDS = 3.0


@attrs.define(kw_only=True, eq=False)
class LeaderTerm:
    """A term that this node leads.

    The node leads only as long as its heartbeats reach storage; a node without a majority relies on that
    (takeover.py). While a change to the voter list is being written, storage may hold the old list or the new list. So
    the lease is valid only while a majority of both lists has promised.
    """

    claim: LeaderClaim
    config: LeaseConfig
    fence: FenceRecord
    version: int  # of the record that holds `fence`
    votes: LeaderLease  # the promises from the election; `lease` has those from renewals
    started_at: float
    written_at: float  # when the last successful write, or the read that replaced the write, was sent
    pending_write: WriteFence | None = None
    forgotten_voters: set[str] = attrs.field(factory=set)
    lease: LeaderLease = attrs.field(
        init=False,
        default=attrs.Factory(lambda self: LeaderLease(self.config, self.config.base_promise_seconds), takes_self=True),
    )
    _next_write_at: float = attrs.field(
        default=attrs.Factory(lambda self: self.started_at + self.config.fence_heartbeat_interval, takes_self=True)
    )
    _write_sent_at: float = 0.0
    _write_was_stale: bool = False  # True if storage had a different version than expected
    _renewal_round_at: float = -math.inf
    _resend_at: float = -math.inf
    _is_single_node: bool = False
    _resumed_at: float = -math.inf  # when the last pause of this process ended

    def get_leadership_expiry(self) -> float:
        """Return when this node's leadership expires, unless it renews the lease and writes the fence record."""
        # A single node may be in a pause that `record_activity` has not seen yet.
        storage_expiry = self._earliest_takeover if self._is_single_node else self.storage_deadline
        expires_at = min(self._get_majority_expiry(self.fence.voters), storage_expiry)
        return (
            expires_at
            if self.pending_write is None
            else min(expires_at, self._get_majority_expiry(self.pending_write.fence.voters))
        )

    def _get_majority_expiry(self, voters: Collection[str]) -> float:
        if tuple(voters) == (self.claim.name,):
            return math.inf  # no other node can be elected
        return max(self.votes.get_majority_expiry(voters), self.lease.get_majority_expiry(voters))

    def next_deadline(self) -> float:
        """Return when to act without further input."""
        renew_at = min(self._renewal_round_at + self.config.renew_interval, self._resend_at)
        return min(self.get_leadership_expiry(), self.storage_deadline, renew_at, self._next_write_at)

    @property
    def storage_deadline(self) -> float:
        """When a leader that can't write to storage steps down, so that another node can take over.

        After a pause, a single node has time for another write.
        """
        deadline = self.written_at + self.config.storage_outage_timeout
        if self._is_single_node:
            deadline = max(deadline, self._resumed_at + self.config.fence_write_timeout)
        return min(deadline, self._earliest_takeover)

    @property
    def _earliest_takeover(self) -> float:
        """Before this time, not even an unknown node can have finished claiming the record (takeover.py)."""
        return self.written_at + 2 * self.config.storage_outage_timeout

    def record_activity(self, peers: Mapping[str, ElectionPeer], now: float) -> None:
        """Record that the process runs. A renewal round that is seconds late shows that it was paused."""
        members = {name for name, peer in peers.items() if peer.status is not MemberStatus.LEFT}
        self._is_single_node = members.union(self.fence.voters) == {self.claim.name}
        if now >= self._renewal_round_at + _MIN_PAUSE_SECONDS:
            self._resumed_at = now

    # --- the lease

    def build_due_renewals(
        self, voter: LeaseVoter, peers: Mapping[str, ElectionPeer], now: float
    ) -> list[SendElectionMessage]:
        """Return the renewal requests that are due: to all other nodes, or again to nodes that have not replied."""
        recipients = self.list_renewal_recipients(peers)
        if now >= self._renewal_round_at + self.config.renew_interval:
            self._renewal_round_at = now
        elif now >= self._resend_at:
            recipients = self._list_unacknowledged_nodes(recipients, peers)
        else:
            return []
        self._resend_at = now + self.config.resend_interval if recipients else math.inf
        renewal = self._start_renewal(voter, peers, now)
        return [SendElectionMessage(name, renewal) for name in recipients]

    def _start_renewal(self, voter: LeaseVoter, peers: Mapping[str, ElectionPeer], now: float) -> LeaseRenewalRequest:
        """Ask the local voter for the lease that the fence record states, and return the request for the others."""
        request_number = self.lease.register_request(now)
        promise_seconds = max(self.config.base_promise_seconds, self.fence.lease_ms / 1000)
        if voter.renew_lease(self.claim, now, promise_seconds):
            self.lease.record_promise(self.claim.name, request_number, promise_seconds)
        return LeaseRenewalRequest(
            self.claim.term,
            self.claim.boot_id,
            request_number,
            self.version,
            promise_ms=math.ceil(self.config.base_promise_seconds * 1000),
            successor=self.choose_successor(peers, now),
            lease_ms=self.fence.lease_ms,
        )

    def list_renewal_recipients(self, peers: Mapping[str, ElectionPeer]) -> list[str]:
        """Return the names of all other voters and present members."""
        present = (name for name, peer in peers.items() if peer.is_present)
        return sorted({*self.fence.voters, *present} - {self.claim.name})

    def choose_successor(self, peers: Mapping[str, ElectionPeer], now: float) -> str:
        """Return the name of the voter that should lead next, or an empty string if none seems able to."""
        other_voters = (peers[name] for name in self.fence.voters if name in peers and name != self.claim.name)
        return next(
            (name for name in rank_leader_candidates(other_voters) if self.lease.has_recent_promise(name, now)), ""
        )

    def _list_unacknowledged_nodes(self, names: Iterable[str], peers: Mapping[str, ElectionPeer]) -> list[str]:
        """Return the nodes that have not replied in this round, omitting absent nodes once a majority has replied."""
        has_majority = self.lease.get_majority_start(self.fence.voters) >= self._renewal_round_at
        unacknowledged = [name for name in names if self.lease.get_promise_start(name) < self._renewal_round_at]
        return [name for name in unacknowledged if not has_majority or (name in peers and peers[name].is_present)]

    # --- the fence record

    def start_due_fence_write(
        self, peers: Mapping[str, ElectionPeer], now: float, lease_ms: int = 0
    ) -> WriteFence | None:
        """Start and return the write that is due, if any: a voter change, a heartbeat, or a retry of either.

        The write also records `lease_ms`. The lease never shrinks within a term, because promises may be running.
        """
        if self.pending_write is None:
            voters = self.propose_next_voter_list(peers, now)
            if voters is None and now < self._next_write_at:
                return None
            fence = replace(self.fence, voters=voters or self.fence.voters, lease_ms=max(lease_ms, self.fence.lease_ms))
            self.pending_write = WriteFence(fence, self.version)
        elif now < self._next_write_at:
            return None
        self._next_write_at = math.inf
        self._write_sent_at = now
        self._write_was_stale = False
        return self.pending_write

    def may_read_instead(self, write: WriteFence) -> bool:
        """Return True if the write is a single node's heartbeat that neither changes the record nor answers a claim."""
        return self._is_single_node and write == WriteFence(self.fence, self.version)

    def handle_write_outcome(self, write: WriteFence, outcome: FenceWriteOutcome, now: float) -> bool:
        """Handle the outcome of a write. Return True if the version was stale, so that the record must be reread."""
        pending = self.pending_write
        if pending is None or not write.is_same_write(pending):
            return False
        if outcome is FenceWriteOutcome.OK:
            if write.fence != self.fence:
                self.fence = write.fence
            self.version = write.expected_version + 1
        if outcome in {FenceWriteOutcome.OK, FenceWriteOutcome.UNCHANGED}:
            self.pending_write = None
            self.written_at = self._write_sent_at
            self.forgotten_voters &= set(self.fence.voters)
            self._next_write_at = self._write_sent_at + self.config.fence_heartbeat_interval
        else:
            self._next_write_at = now + self.config.renew_interval
        self._write_was_stale = outcome is FenceWriteOutcome.STALE
        return self._write_was_stale

    def handle_fence_read(self, fence: FenceRecord | None, version: int, now: float) -> str:
        """Handle a read of the fence record. Return why this term is over, or an empty string if it continues.

        If the last write was refused, there are three possible causes: the write succeeded but its response was lost; a
        node that can't reach this leader has claimed the record; or storage was restored from a snapshot. In each case
        the leader writes its record again.
        """
        if fence is None:
            return "the fence record is gone"
        if fence.term > self.claim.term:
            return f"term {fence.term} of {fence.holder} has started"
        if fence.term == self.claim.term and fence.holder != self.claim.name:
            return "another node has written the fence record"
        if self._write_was_stale and self.pending_write is not None and version != self.pending_write.expected_version:
            self.pending_write = WriteFence(self.pending_write.fence, version)
            self._write_was_stale = False
            self._next_write_at = now
        if self.pending_write is not None and self._next_write_at < math.inf:
            self._next_write_at = now  # storage answers again
        return ""

    # --- the list of voters

    def propose_next_voter_list(self, peers: Mapping[str, ElectionPeer], now: float) -> tuple[str, ...] | None:
        """Return the voter list with one name removed or added, or None if no change is needed or possible yet.

        A majority of the new list must already have promised, so that the lease holds whichever list storage has a
        moment later. The promises must be recent: a leader that has just lost contact with others does not change the
        list.
        """
        proposals = [*self._propose_voter_removals(peers, now), *self._propose_voter_additions(peers, now)]
        oldest_start = now - 1.5 * self.config.renew_interval
        return next((voters for voters in proposals if self.lease.get_majority_start(voters) > oldest_start), None)

    def _propose_voter_removals(self, peers: Mapping[str, ElectionPeer], now: float) -> Iterator[tuple[str, ...]]:
        """Yield, for each voter that should be removed, the list without that voter.

        A stopped voter may soon be back, and could then make up for a voter that crashed meanwhile. So it stays until
        it counts as dead, unless removing all gone voters lowers the quorum: 1 of 1 rather than 2 of 3, but not 2 of 2.
        An outdated voter is removed because its release may not know this rule, and would lead. A voter with another
        storage is removed because it belongs to another cluster, and stops when that cluster does.
        """
        voters = self.fence.voters
        other_voters = {name: peers.get(name) for name in voters if name != self.claim.name}
        dead = {name for name, peer in other_voters.items() if self._is_voter_dead(name, peer, now)}
        departed = [
            name for name, peer in other_voters.items() if name in dead or (peer and peer.status is MemberStatus.LEFT)
        ]
        lowers_quorum = majority_size(len(voters) - len(departed)) < majority_size(len(voters))
        ineligible = [
            name for name, peer in other_voters.items() if peer and (peer.outdated or peer.has_cluster_storage is False)
        ]
        for removed_name in (*(name for name in departed if lowers_quorum or name in dead), *ineligible):
            yield tuple(name for name in voters if name != removed_name)

    def _is_voter_dead(self, name: str, peer: ElectionPeer | None, now: float) -> bool:
        """Return whether a voter has been gone for long, or was forgotten."""
        if (peer is not None and peer.is_present) or self.lease.has_recent_promise(name, now):
            return False
        since = peer.since if peer is not None else self.started_at
        return name in self.forgotten_voters or now >= since + self.config.forget_after

    def _propose_voter_additions(self, peers: Mapping[str, ElectionPeer], now: float) -> Iterator[tuple[str, ...]]:
        for name in rank_leader_candidates(peers.values()):
            peer = peers[name]
            if (
                name not in self.fence.voters
                and peer.has_cluster_storage
                and not peer.outdated
                and self.lease.has_recent_promise(name, now)
            ):
                yield tuple(sorted({*self.fence.voters, name}))
