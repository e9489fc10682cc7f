"""A leader's term: it renews its lease, monitors the fence record, and maintains the list of voters."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping

import attrs
from msgspec.structs import replace

from acme_manager.ring.election.fence import Candidate, Fence, in_line
from acme_manager.ring.election.leases import LeaderClaim, Lease, LeaseConfig, Voter, majority
from acme_manager.ring.election.messages import Renew, Send, WriteFence, Written
from acme_manager.ring.types import MemberStatus


@attrs.define(kw_only=True, eq=False)
class LeaderTerm:
    """A term that this node leads.

    The node leads only as long as it can write the fence record; a node without a majority relies on that
    (takeover.py). While a change to the voter list is being written, storage may hold the old list or the new list. So
    the lease is valid only while a majority of both lists has promised.
    """

    claim: LeaderClaim
    config: LeaseConfig
    fence: Fence
    version: int  # of the record that holds `fence`
    votes: Lease  # the promises from the election; `lease` has the promises from renewals
    began: float
    written_at: float  # when the last write that succeeded was sent
    pending: WriteFence | None = None
    forgotten: set[str] = attrs.field(factory=set)
    lease: Lease = attrs.field(
        init=False, default=attrs.Factory(lambda self: Lease(self.config, self.config.renewal), takes_self=True)
    )
    _write_at: float = attrs.field(
        default=attrs.Factory(lambda self: self.began + self.config.sign_every, takes_self=True)
    )
    _sent: float = 0.0
    _refused: bool = False  # True if storage had a different version than expected
    _round_at: float = -math.inf
    _repeat_at: float = -math.inf

    def until(self) -> float:
        """Return when this node's leadership expires, unless it renews the lease and writes the fence record."""
        expires_at = min(self._bound_until(self.fence.voters), self.gives_up_at)
        return expires_at if self.pending is None else min(expires_at, self._bound_until(self.pending.fence.voters))

    def _bound_until(self, voters: Collection[str]) -> float:
        return max(self.votes.until(voters), self.lease.until(voters))

    def deadline(self) -> float:
        """Return when to act without further input."""
        renew_at = min(self._round_at + self.config.renew_every, self._repeat_at)
        return min(self.until(), renew_at, self._write_at)

    @property
    def gives_up_at(self) -> float:
        """When a leader that can't write to storage steps down, so that another node can take over."""
        return self.written_at + self.config.storage_patience

    # --- the lease

    def renewals(self, voter: Voter, peers: Mapping[str, Candidate], now: float) -> list[Send]:
        """Return the renewal requests that are due: to all other nodes, or again to nodes that have not replied."""
        recipients = self.everyone(peers)
        if now >= self._round_at + self.config.renew_every:
            self._round_at = now
        elif now >= self._repeat_at:
            recipients = self._silent(recipients, peers)
        else:
            return []
        self._repeat_at = now + self.config.repeat_every if recipients else math.inf
        request_number = self.lease.ask(now)
        promise = self.config.renewal
        if voter.renew(self.claim, now, promise):
            self.lease.promised(self.claim.name, request_number)
        successor = self.successor(peers, now)
        renewal = Renew(
            self.claim.term, self.claim.life, request_number, self.version, math.ceil(promise * 1000), successor
        )
        return [Send(name, renewal) for name in recipients]

    def everyone(self, peers: Mapping[str, Candidate]) -> list[str]:
        """Return the names of all other voters and present members."""
        present = (name for name, peer in peers.items() if peer.present)
        return sorted({*self.fence.voters, *present} - {self.claim.name})

    def successor(self, peers: Mapping[str, Candidate], now: float) -> str:
        """Return the name of the voter that should lead next, or an empty string if none seems able to."""
        other_voters = (peers[name] for name in self.fence.voters if name in peers and name != self.claim.name)
        return next((name for name in in_line(other_voters) if self.lease.fresh(name, now)), "")

    def _silent(self, names: Iterable[str], peers: Mapping[str, Candidate]) -> list[str]:
        """Return the nodes that have not replied in this round, omitting absent nodes once a majority has replied."""
        has_majority = self.lease.until(self.fence.voters) >= self._round_at + self.lease.held
        unacknowledged = [name for name in names if self.lease.since(name) < self._round_at]
        return [name for name in unacknowledged if not has_majority or (name in peers and peers[name].present)]

    # --- the fence record

    def write_due(self, peers: Mapping[str, Candidate], now: float) -> WriteFence | None:
        """Start and return the write that is due, if any: a voter change, a heartbeat, or a retry of either."""
        if self.pending is None:
            voters = self.next_voters(peers, now)
            if voters is None and now < self._write_at:
                return None
            self.pending = WriteFence(replace(self.fence, voters=voters or self.fence.voters), self.version)
        elif now < self._write_at:
            return None
        self._write_at = math.inf
        self._sent = now
        self._refused = False
        return self.pending

    def written(self, write: WriteFence, outcome: Written, now: float) -> bool:
        """Handle the outcome of a write. Return True if the version was stale, so that the record must be reread."""
        pending = self.pending
        if pending is None or not write.is_same(pending):
            return False
        if outcome is Written.OK:
            if write.fence != self.fence:
                self.fence = write.fence
            self.version = write.expected + 1
            self.pending = None
            self.written_at = self._sent
            self.forgotten &= set(self.fence.voters)
            self._write_at = self._sent + self.config.sign_every
        else:
            self._write_at = now + self.config.renew_every
        self._refused = outcome is Written.STALE
        return self._refused

    def seen(self, fence: Fence | None, version: int, now: float) -> str:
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
        if self._refused and self.pending is not None and version != self.pending.expected:
            self.pending = WriteFence(self.pending.fence, version)
            self._refused = False
            self._write_at = now
        if self.pending is not None and self._write_at < math.inf:
            self._write_at = now  # storage answers again
        return ""

    # --- the list of voters

    def next_voters(self, peers: Mapping[str, Candidate], now: float) -> tuple[str, ...] | None:
        """Return the voter list with one name removed or added, or None if no change is needed or possible yet.

        A majority of the new list must already have promised, so that the lease holds whichever list storage has a
        moment later. The promises must be recent: a leader that has just lost contact with others does not change the
        list.
        """
        proposals = [*self._removals(peers, now), *self._additions(peers, now)]
        min_remaining_seconds = self.lease.held - 1.5 * self.config.renew_every
        return next((voters for voters in proposals if now < self.lease.until(voters) - min_remaining_seconds), None)

    def _removals(self, peers: Mapping[str, Candidate], now: float) -> Iterator[tuple[str, ...]]:
        """Yield, for each voter that should be removed, the list without that voter.

        A stopped voter may soon be back, and could then make up for a voter that crashed meanwhile. So it stays until
        it counts as dead, unless removing all gone voters lowers the quorum: 1 of 1 rather than 2 of 3, but not 2 of 2.
        An outdated voter is removed because its release may not know this rule, and would lead. A voter with another
        storage is removed because it belongs to another cluster, and stops when that cluster does.
        """
        voters = self.fence.voters
        other_voters = {name: peers.get(name) for name in voters if name != self.claim.name}
        dead = {name for name, peer in other_voters.items() if self._is_dead(name, peer, now)}
        departed = [
            name for name, peer in other_voters.items() if name in dead or (peer and peer.status is MemberStatus.LEFT)
        ]
        lowers_quorum = majority(len(voters) - len(departed)) < majority(len(voters))
        ineligible = [name for name, peer in other_voters.items() if peer and (peer.outdated or peer.storage is False)]
        for removed_name in (*(name for name in departed if lowers_quorum or name in dead), *ineligible):
            yield tuple(name for name in voters if name != removed_name)

    def _is_dead(self, name: str, peer: Candidate | None, now: float) -> bool:
        """Return whether a voter has been gone for long, or was forgotten."""
        if (peer is not None and peer.present) or self.lease.fresh(name, now):
            return False
        since = peer.since if peer is not None else self.began
        return name in self.forgotten or now >= since + self.config.forget_after

    def _additions(self, peers: Mapping[str, Candidate], now: float) -> Iterator[tuple[str, ...]]:
        for name in in_line(peers.values()):
            peer = peers[name]
            if name not in self.fence.voters and peer.storage and not peer.outdated and self.lease.fresh(name, now):
                yield tuple(sorted({*self.fence.voters, name}))
