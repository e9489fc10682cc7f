"""Tests for takeover by a node that cannot reach a majority, and for the reactions of the other nodes."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.leases import LeaseConfig
from acme_manager.server.ring.election.messages import (
    FenceWriteOutcome,
    LeaseRenewalRequest,
    SendElectionMessage,
    VoteReply,
    VoteRequest,
    WriteFence,
)
from acme_manager.server.ring.election.takeover import TakeoverTracker
from tests.unit.server.ring.leadership_script import CONFIG, SHORT_LEASE, THREE, Script, leader_of, three

TAKEN_OVER = 60.0


def left_alone(name: str = "node9") -> Script:
    """A node that finds the record of three others."""
    script = Script([], fence=FenceRecord(term=4, holder="node1", voters=tuple(THREE)), version=7)
    script.start(name)
    return script


@pytest.mark.parametrize("name", ["node9", "node2"])
def test_isolated_node_with_storage_takes_over_as_sole_voter(name: str) -> None:
    script = left_alone(name)
    script.run(2 * CONFIG.storage_outage_timeout)
    assert script.leader() is None
    script.run(TAKEN_OVER - 2 * CONFIG.storage_outage_timeout)
    assert script.leader() == name
    assert script.fence == FenceRecord(term=5, holder=name, voters=(name,))


def test_node_that_keeps_writing_fence_is_never_replaced() -> None:
    script = left_alone()
    for _ in range(30):
        script.run(CONFIG.storage_outage_timeout)
        script.version += 1
    assert script.leader() is None


def test_claims_with_an_unknown_outcome_do_not_count() -> None:
    script = left_alone()
    script.write = lambda write: (
        FenceWriteOutcome.UNKNOWN if script.put(write) is FenceWriteOutcome.OK else FenceWriteOutcome.STALE
    )
    script.run(TAKEN_OVER)
    script.write = None
    script.run(2 * CONFIG.storage_outage_timeout)
    assert script.leader() is None


def test_the_claim_of_another_node_makes_the_leader_write_its_record_again() -> None:
    script = three()
    leader = leader_of(script)
    assert script.fence is not None
    claim = WriteFence(replace(script.fence, claimant="node9"), script.version)
    assert script.put(claim) is FenceWriteOutcome.OK
    script.run(CONFIG.fence_heartbeat_interval + 1)
    assert script.leader() == leader
    assert script.fence.claimant == ""
    assert script.losses() == []


def test_a_leader_that_slept_knows_that_others_may_have_taken_over_even_if_it_is_the_only_voter() -> None:
    script = Script(["node1"])
    script.run(30)
    core = script.cores["node1"]
    assert core.get_leader_term(script.now) == 1
    assert core.get_leader_term(script.now + 2 * CONFIG.storage_outage_timeout) is None


@pytest.mark.parametrize(
    ("version", "outdated", "granted"),
    [(9, False, True), (0, False, True), (8, False, False), (9, True, False)],
)
def test_a_vote_needs_the_newest_record_and_a_program_that_reads_storage(
    version: int, outdated: bool, granted: bool
) -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(1), -10)
    core.handle_message("node3", LeaseRenewalRequest(4, 1, 1, version=9), 0)
    core.update_members([ElectionPeer(name="node2", outdated=outdated)], 0)
    (reply,) = [
        effect.message
        for effect in core.handle_message(
            "node2", VoteRequest(5, 1, 1, pre_vote=False, version=version), CONFIG.vote_promise_seconds
        )
        if isinstance(effect, SendElectionMessage)
    ]
    assert isinstance(reply, VoteReply)
    assert reply.granted is granted


@pytest.mark.parametrize("asleep", [0.0, 5.0, 600.0])
def test_time_in_which_a_claimant_sleeps_does_not_count(asleep: float) -> None:
    takeover, now = TakeoverTracker(config=LeaseConfig()), 0.0
    takeover.record_read_version(1, now)
    for version in range(2, 6):
        takeover.record_successful_claim(version, now, now + 0.1)
        now += 2
    now += asleep
    assert not takeover.can_take_over(now)
    assert takeover.seconds_until_takeover(now) > CONFIG.storage_outage_timeout
