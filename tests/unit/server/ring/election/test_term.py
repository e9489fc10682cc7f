from __future__ import annotations

import math
from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord
from acme_manager.server.ring.election.leases import LeaderClaim, LeaderLease, LeaseConfig, LeaseVoter
from acme_manager.server.ring.election.messages import FenceWriteOutcome, LeaseRenewalRequest, WriteFence
from acme_manager.server.ring.election.term import LeaderTerm
from acme_manager.server.ring.types import MemberStatus

CONFIG = LeaseConfig()
THREE = ("node1", "node2", "node3")
BEGAN = 100.0


def led(voters: tuple[str, ...] = THREE) -> LeaderTerm:
    """A term of node1 that has just begun."""
    votes = LeaderLease(CONFIG, CONFIG.vote_promise_seconds)
    number = votes.register_request(BEGAN)
    for name in voters:
        votes.record_promise(name, number)
    fence = FenceRecord(term=5, holder="node1", voters=voters, since="noon")
    claim = LeaderClaim(5, "node1", 8)
    return LeaderTerm(
        claim=claim, config=CONFIG, fence=fence, version=7, votes=votes, started_at=BEGAN, written_at=BEGAN
    )


def members(**changes: Any) -> dict[str, ElectionPeer]:
    """Return three healthy members, plus others. None stands for an unknown member."""
    facts = {name: changes.get(name, {}) for name in {**dict.fromkeys(THREE), **changes}}
    return {name: ElectionPeer(name=name, **fact) for name, fact in facts.items() if fact is not None}


def test_renewal_is_sent_to_all_and_resent_to_silent_nodes() -> None:
    term, voter = led(), LeaseVoter(CONFIG, 0)
    peers = members(node3={"status": MemberStatus.DEAD}, node4={}, serf={"capable": False})

    def due_renewals(now: float) -> dict[str, LeaseRenewalRequest]:
        return {send.to: send.message for send in term.build_due_renewals(voter, peers, now)}

    assert due_renewals(BEGAN) == dict.fromkeys(["node2", "node3", "node4"], LeaseRenewalRequest(5, 8, 1, 7, 2000, ""))
    assert voter.promise_expires_at == BEGAN + CONFIG.base_promise_seconds
    assert due_renewals(BEGAN + 0.1) == {}
    again = BEGAN + CONFIG.resend_interval
    assert term.next_deadline() == again
    assert due_renewals(again) == dict.fromkeys(["node2", "node3", "node4"], LeaseRenewalRequest(5, 8, 2, 7, 2000, ""))
    term.lease.record_promise("node2", 2)
    again += CONFIG.resend_interval
    # node3 is dead, and there is a majority.
    assert due_renewals(again) == {"node4": LeaseRenewalRequest(5, 8, 3, 7, 2000, "node2")}
    term.lease.record_promise("node4", 3)
    assert due_renewals(BEGAN + CONFIG.renew_interval - 0.1) == {}
    assert term.next_deadline() == BEGAN + CONFIG.renew_interval
    now = BEGAN + CONFIG.renew_interval
    assert due_renewals(now) == dict.fromkeys(
        ["node2", "node3", "node4"], LeaseRenewalRequest(5, 8, 4, 7, 2000, "node2")
    )
    assert due_renewals(now + CONFIG.resend_interval).keys() == {"node2", "node3", "node4"}  # no node has replied since
    term.lease.record_promise("node2", 4)
    assert due_renewals(now + 2 * CONFIG.resend_interval).keys() == {"node4"}


def test_sole_leader_resends_no_renewals() -> None:
    term = led(("node1",))
    assert term.build_due_renewals(LeaseVoter(CONFIG, 0), {}, BEGAN) == []
    assert term.next_deadline() == BEGAN + CONFIG.renew_interval


@pytest.mark.parametrize(
    ("changes", "passed", "voters"),
    [
        ({}, 0, None),
        ({"node4": {}}, 0, "1234"),
        ({"node4": {}}, 0.7, "1234"),
        ({"node4": {}}, 0.8, None),  # it may have lost contact since
        ({"silent": {}}, 0, None),
        ({"node4": {"has_cluster_storage": None}}, 0, None),
        ({"node4": {"outdated": True}}, 0, None),
        ({"node1": {"outdated": True}}, 0, None),
        ({"node2": {"outdated": True}}, 0, "13"),
        ({"node2": {"has_cluster_storage": False}}, 0, "13"),
        ({"node2": {"has_cluster_storage": None}}, 0, None),
        ({"node2": {"status": MemberStatus.LEFT}}, 0, None),
        ({"node2": {"status": MemberStatus.LEFT}, "node3": {"status": MemberStatus.LEFT}}, 0, "13"),
        ({"node2": {"status": MemberStatus.LEFT}, "node3": {"status": MemberStatus.DEAD}}, 0, None),
        ({"node2": {"status": MemberStatus.LEFT}, "node4": {}}, 0, "1234"),
    ],
)
def test_voter_list_changes_by_one_eligible_name(changes: dict[str, Any], passed: float, voters: str | None) -> None:
    term = led()
    number = term.lease.register_request(BEGAN)
    for name in (*THREE, "node4"):
        term.lease.record_promise(name, number)
    expected = tuple(f"node{digit}" for digit in voters) if voters else None
    assert term.propose_next_voter_list(members(**changes), BEGAN + passed) == expected


@pytest.mark.parametrize("is_member", [True, False])
def test_a_voter_is_dead_once_it_was_gone_for_long_or_is_forgotten(is_member: bool) -> None:
    since = BEGAN + 9 if is_member else BEGAN
    term, end = led(), since + CONFIG.forget_after
    peers = members(node3={"status": MemberStatus.DEAD, "since": since} if is_member else None)

    def voters(now: float, *answered: str) -> tuple[str, ...] | None:
        number = term.lease.register_request(now)
        for name in ("node1", "node2", *answered):
            term.lease.record_promise(name, number)
        return term.propose_next_voter_list(peers, now)

    assert voters(end - 0.1) is None
    assert voters(end) == ("node1", "node2")
    assert voters(end, "node3") is None  # it answers
    term.forgotten_voters.add("node3")
    assert voters(end + 1, "node3") is None
    assert voters(end + 5) == ("node1", "node2")
    term = led()
    term.forgotten_voters.add("node3")
    assert voters(BEGAN) == ("node1", "node2")


def test_fence_heartbeat_is_written_and_retried_sooner_after_failure() -> None:
    term, before = led(), led().fence
    fence, due = term.fence, BEGAN + CONFIG.fence_heartbeat_interval
    assert term.start_due_fence_write(members(), due - 0.1) is None
    write = term.start_due_fence_write(members(), due)
    assert write == WriteFence(before, 7)
    assert term.start_due_fence_write(members(), due + 1) is None  # the write is in flight
    assert not term.handle_write_outcome(WriteFence(before, 6), FenceWriteOutcome.OK, due + 1)
    assert not term.handle_write_outcome(write, FenceWriteOutcome.UNKNOWN, due + 1)
    assert term.start_due_fence_write(members(), due + 1) is None
    due += 1 + CONFIG.renew_interval
    assert term.start_due_fence_write(members(), due - 0.1) is None
    assert term.start_due_fence_write(members(), due) == write
    assert not term.handle_write_outcome(write, FenceWriteOutcome.OK, due + 2)
    assert (term.version, term.pending_write, term.written_at) == (8, None, due)
    assert term.fence is fence  # no node needs to be notified
    assert not term.handle_write_outcome(write, FenceWriteOutcome.OK, due + 2)
    assert term.version == 8
    assert term.storage_deadline == due + CONFIG.storage_outage_timeout
    assert term.start_due_fence_write(members(), due + CONFIG.fence_heartbeat_interval - 0.1) is None
    assert term.start_due_fence_write(members(), due + CONFIG.fence_heartbeat_interval) == WriteFence(before, 8)


def test_voter_change_is_retried_until_stored() -> None:
    term, peers, now = led(), members(node4={}), BEGAN
    number = term.lease.register_request(BEGAN)
    for name in peers:
        term.lease.record_promise(name, number)
    change = WriteFence(replace(term.fence, voters=(*THREE, "node4")), 7)
    assert term.handle_fence_read(term.fence, 7, now) == ""
    assert term.start_due_fence_write(members(), now) is None  # a read alone is no reason to write
    assert term.start_due_fence_write(peers, now) == change
    assert term.handle_fence_read(term.fence, 3, now) == ""
    assert term.start_due_fence_write(peers, now) is None  # the write is in flight, and was not rejected yet
    assert not term.handle_write_outcome(change, FenceWriteOutcome.UNKNOWN, now)
    assert term.handle_fence_read(term.fence, 3, now) == ""
    assert term.start_due_fence_write(peers, now) == change  # storage answers again
    assert term.handle_write_outcome(change, FenceWriteOutcome.STALE, now)
    assert term.handle_fence_read(term.fence, 3, now) == ""
    assert term.start_due_fence_write(peers, now) == WriteFence(change.fence, 3)
    assert not term.handle_write_outcome(WriteFence(change.fence, 3), FenceWriteOutcome.OK, now)
    assert (term.fence, term.version) == (change.fence, 4)


def test_a_term_lasts_as_long_as_there_is_a_majority_of_both_lists() -> None:
    term = led()
    end = term.get_leadership_expiry()
    assert end == BEGAN + term.votes.trusted_seconds
    term.pending_write = WriteFence(replace(term.fence, voters=("node1", "node4")), 7)
    assert term.get_leadership_expiry() == -math.inf
    term.pending_write = WriteFence(replace(term.fence, voters=("node1", "node2")), 7)
    assert term.get_leadership_expiry() == end
