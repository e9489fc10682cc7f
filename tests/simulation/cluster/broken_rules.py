"""Patches that each break one safety rule, to verify that the simulation detects the violation."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from acme_manager.server.ring.election.candidacy import Candidacy
from acme_manager.server.ring.election.fence import ElectionPeer
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.leases import LeaderClaim, LeaseConfig, LeaseVoter
from acme_manager.server.ring.election.messages import (
    Effect,
    FenceWriteOutcome,
    LeaseRenewalReply,
    VoteReply,
    WriteFence,
)
from acme_manager.server.ring.election.term import LeaderTerm
from tests.simulation.cluster.node import Node, Work

_voter_init, _voter_renew = LeaseVoter.__init__, LeaseVoter.renew_lease
_fence_written, _begin_write = ElectionStateMachine.on_fence_written, Candidacy.begin_fence_write
_vote_reply = Candidacy.record_vote_reply
_next_voters = LeaderTerm.propose_next_voter_list


def _grant_twice(voter: LeaseVoter, claim: LeaderClaim, now: float, *, is_sole_voter: bool = False) -> bool:
    return voter._make_promise(claim, now, voter._vote_promise_seconds)


def _start_free(voter: LeaseVoter, config: LeaseConfig, now: float) -> None:
    _voter_init(voter, config, now)
    voter.can_vote_from = now


def _promise_less(voter: LeaseVoter, claim: LeaderClaim, now: float, promise: float) -> bool:
    """Take every leader for one of this release."""
    return _voter_renew(voter, claim, now, LeaseConfig().base_promise_seconds)


def _start_soon(voter: LeaseVoter, config: LeaseConfig, now: float) -> None:
    """Wait after the start only for promises that leaders of this release have asked for."""
    _voter_init(voter, config, now)
    voter.can_vote_from = now + config.base_promise_seconds


def _shorten(voter: LeaseVoter, claim: LeaderClaim, now: float, promise: float) -> bool:
    voter._claim = claim
    voter.promise_expires_at = now + promise
    return True


def _write_without_end(candidacy: Candidacy, now: float) -> WriteFence:
    write = _begin_write(candidacy, now)
    candidacy._expires_at = math.inf
    return write


def _trust_the_fence(
    core: ElectionStateMachine, write: WriteFence, outcome: FenceWriteOutcome, now: float
) -> list[Effect]:
    """Count the lease from when the record was written, whether or not the votes still stand."""
    candidacy = core._candidacy
    if candidacy is not None and candidacy.pending_write is not None and outcome is FenceWriteOutcome.OK:
        number = candidacy.lease.register_request(now)
        for name in candidacy.voters:
            candidacy.lease.record_promise(name, number)
    return _fence_written(core, write, outcome, now)


def _count_from_the_answer(core: ElectionStateMachine, name: str, reply: LeaseRenewalReply, now: float) -> None:
    if core._leader_term is not None and reply.granted and reply.term == core._leader_term.claim.term:
        core._leader_term.lease.record_promise(name, core._leader_term.lease.register_request(now))


def _ignore_uptime(candidacy: Candidacy, name: str, reply: VoteReply) -> bool:
    return _vote_reply(candidacy, name, replace(reply, uptime_ms=candidacy.min_uptime_ms))


def _everyone_in_sight(term: LeaderTerm, peers: Mapping[str, ElectionPeer], now: float) -> tuple[str, ...] | None:
    """Behave like a ring without a fixed list of voters."""
    sight = tuple(sorted(peer.name for peer in peers.values() if peer.is_present))
    return sight if sight != term.fence.voters and term.claim.name in sight else None


def vote_with_any_storage(term: LeaderTerm, peers: Mapping[str, ElectionPeer], now: float) -> tuple[str, ...] | None:
    """Take nodes with another storage for voters."""
    return _next_voters(term, {name: replace(peer, has_cluster_storage=True) for name, peer in peers.items()}, now)


def _do_nothing(node: Node, term: int) -> Work:
    yield from ()


def _half(voters: int) -> int:
    return max(1, voters // 2)


_ELECTION = "acme_manager.server.ring.election."
VOTER_CHANGES = _ELECTION + "term.LeaderTerm.propose_next_voter_list"
_SIMULATION = "tests.simulation.cluster."

# The first seed that is tried, for rules that a run seldom needs. Any other would do, and would take longer.
FIRST_SEEDS = {
    "a voter grants twice": 4,
    "a winner does not check its lease after writing the fence": 40,
    "storage ignores check-and-set": 59,
    "a restarted voter grants at once": 14,
    "a promise is shorter than an earlier release's leader trusts": 78,
    "a restarted voter waits for renewals only": 264,
    "a renewal shortens the promise of a vote": 15,
    "a lease counts from the answer": 35,
    "a lease has no margin for drift": 141,
    "a leader needs no storage": 34,
    "a claim need not stand": 3,
    "an older record counts": 268,
}
RULES: Mapping[str, Mapping[str, Any]] = {
    "a voter grants twice": {
        _ELECTION + "leases.LeaseVoter.grant_vote": _grant_twice,
        _ELECTION + "leases.LeaseVoter.would_grant_vote": lambda voter, claim, now: True,
    },
    "a leader ignores its lease": {_ELECTION + "term.LeaderTerm.get_leadership_expiry": lambda leader_term: math.inf},
    "a winner does not check its lease after writing the fence": {
        _ELECTION + "leadership.ElectionStateMachine.on_fence_written": _trust_the_fence,
        _ELECTION + "candidacy.Candidacy.begin_fence_write": _write_without_end,
    },
    "storage ignores check-and-set": {_SIMULATION + "external_systems.Storage.fits": lambda *_: True},
    "a restarted voter grants at once": {_ELECTION + "leases.LeaseVoter.__init__": _start_free},
    "a promise is shorter than an earlier release's leader trusts": {
        _ELECTION + "leases.LeaseVoter.renew_lease": _promise_less
    },
    "a restarted voter waits for renewals only": {_ELECTION + "leases.LeaseVoter.__init__": _start_soon},
    "a renewal shortens the promise of a vote": {_ELECTION + "leases.LeaseVoter._make_promise": _shorten},
    "a lease counts from the answer": {
        _ELECTION + "leadership.ElectionStateMachine._handle_renewal_reply": _count_from_the_answer
    },
    "a lease has no margin for drift": {
        _ELECTION + "leases.LeaseConfig.compute_trusted_seconds": lambda config, promise: promise
    },
    "voters are whoever is in sight": {VOTER_CHANGES: _everyone_in_sight},
    "half of the voters is a majority": {
        _ELECTION + "leases.majority_size": _half,
        _ELECTION + "candidacy.majority_size": _half,
    },
    "a new leader does not look for the order of the one before": {
        _SIMULATION + "node.Node.knows_order": lambda *_: False,
    },
    "a new leader does not compare its map with storage": {_SIMULATION + "node.Node._reconcile": _do_nothing},
}
LEASE_SETTING_RULES: Mapping[str, Mapping[str, Any]] = {
    "a candidate ignores the uptime of voters": {_ELECTION + "candidacy.Candidacy.record_vote_reply": _ignore_uptime},
    "a candidate ignores the recorded lease": {
        _ELECTION + "leadership.ElectionStateMachine._compute_min_uptime_ms": lambda core: 0
    },
}
LONG_FAULT_RULES: Mapping[str, Mapping[str, Any]] = {
    "a leader needs no storage": {
        _ELECTION + "term.LeaderTerm.storage_deadline": property(lambda leader_term: math.inf)
    },
    "a claim need not stand": {
        _ELECTION + "takeover.TakeoverTracker._compute_required_wait": lambda takeover, now: 0.0
    },
    "an older record counts": {
        _ELECTION + "leadership.ElectionStateMachine._is_stale_fence_version": lambda core, version: False
    },
}
