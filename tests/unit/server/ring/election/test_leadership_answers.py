"""Tests for the exact messages and deadlines with which a single node reacts to each event."""

from __future__ import annotations

import math
import random
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from acme_manager.server.ring.election.fence import ElectionPeer, FenceRecord
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.messages import (
    BecameLeader,
    Effect,
    FenceWriteOutcome,
    LeaderChanged,
    LeaseRelease,
    LeaseRenewalReply,
    LeaseRenewalRequest,
    LostLeadership,
    ReadFence,
    SendElectionMessage,
    VoteReply,
    VoteRequest,
    WriteFence,
    encode_election_message,
    parse_election_message_untrusted,
)
from tests.unit.server.ring.leadership_script import CONFIG, SHORT_LEASE, THREE

FENCE = FenceRecord(term=1, holder="node1", voters=("node1",))
VOTERS = FenceRecord(term=4, holder="node2", voters=tuple(THREE))


class Chance(random.Random):
    """A random generator that always returns the same value."""

    def random(self) -> float:
        return 0.5


def node(name: str = "node1") -> ElectionStateMachine:
    """A node that has been up for long enough to vote, at time 0."""
    core = ElectionStateMachine(SHORT_LEASE, name, Chance(1), -CONFIG.vote_promise_seconds)
    members = ["node0", *THREE]  # the first is no voter
    core.update_members([ElectionPeer(name=member, joined_at=place) for place, member in enumerate(members)], 0)
    return core


def founder() -> tuple[ElectionStateMachine, int]:
    """A node that leads alone since time 0, with another that is no voter yet; and its life."""
    core = ElectionStateMachine(SHORT_LEASE, "node1", Chance(1), 0)
    assert core.tick(0) == [ReadFence()]
    assert core.on_fence_read(None, 0, 0) == [WriteFence(FENCE, 0)]
    assert core.on_fence_written(WriteFence(FENCE, 0), FenceWriteOutcome.OK, 0) == [
        BecameLeader(1, CONFIG.storage_outage_timeout),
        LeaderChanged("node1", 1),
    ]
    core.update_members([ElectionPeer(name="node1"), ElectionPeer(name="node2")], 0)
    (renew,) = core.tick(CONFIG.renew_interval)
    assert isinstance(renew, SendElectionMessage)
    return core, renew.message.boot_id


@pytest.mark.parametrize(("slept", "reason"), [(5.0, "the lease expired"), (15.0, "storage is unavailable")])
@pytest.mark.parametrize(
    "event",
    [
        lambda core, now: core.tick(now),
        lambda core, now: core.handle_message(
            "node2", LeaseRenewalReply(1, 0, 1, granted=True, established_term=1), now
        ),
        lambda core, now: core.on_fence_read(FENCE, 1, now),
        lambda core, now: core.on_fence_read_failed(now),
        lambda core, now: core.on_fence_written(WriteFence(FENCE, 1), FenceWriteOutcome.OK, now),
        lambda core, now: core.update_members([], now),
        lambda core, now: core.forget_voter("node2", now),
        lambda core, now: core.resign(now),
    ],
)
def test_any_event_after_a_pause_first_ends_expired_leadership(
    event: Callable[[ElectionStateMachine, float], list[Effect]], slept: float, reason: str
) -> None:
    core, boot_id = founder()
    promise = LeaseRenewalReply(1, boot_id, 2, granted=True, established_term=1)
    (add_voter,) = core.handle_message("node2", promise, CONFIG.renew_interval)
    assert add_voter.fence.voters == ("node1", "node2")
    assert event(core, slept)[:2] == [LostLeadership(1, reason), LeaderChanged(None, 1)]


def test_leader_steps_down_for_higher_term_from_node_with_same_storage() -> None:
    core, life = founder()
    for reply in (
        LeaseRenewalReply(1, life, 1, granted=False, established_term=1),
        LeaseRenewalReply(1, life + 1, 1, granted=False, established_term=9),
        LeaseRenewalReply(2, life, 1, granted=False, established_term=9),
    ):
        assert core.handle_message("node2", reply, 1) == []
    refusal = LeaseRenewalReply(1, life, 1, granted=False, established_term=9)
    core.update_members([ElectionPeer(name="node1"), ElectionPeer(name="node2", has_cluster_storage=False)], 1)
    assert core.handle_message("node2", refusal, 1) == []
    assert core.get_leader_term(1) == 1
    assert core.handle_message("node3", refusal, 1)[0] == LostLeadership(1, "node3 knows of term 9")
    now = core.next_deadline()
    assert now == pytest.approx(1 + CONFIG.vote_timeout + CONFIG.candidacy_stagger / 2)
    assert core.tick(now) == [ReadFence()]
    assert core.on_fence_read(FENCE, 1, now) == [WriteFence(replace(FENCE, term=10), 1)]


def test_resigning_leader_sends_ten_releases_unless_another_node_leads() -> None:
    for new_leader_seen in (False, True):
        core, life = founder()
        release = SendElectionMessage("node2", LeaseRelease(1, life, ""))
        assert core.resign(1)[2:] == [release]
        times = list[float]()
        while (now := core.next_deadline()) < math.inf and not (new_leader_seen and times):
            assert core.tick(now) == [release]
            times.append(now)
        if new_leader_seen:
            core.handle_message("node2", LeaseRenewalRequest(2, 1, 1), 2)
            assert core.tick(2.5) == []
            assert core.tick(2 + CONFIG.vote_promise_seconds) == [LeaderChanged(None, 2)]
            assert core.next_deadline() == math.inf  # it won't lead again
        else:
            assert times == pytest.approx([1 + 0.1 * number for number in range(1, 10)])


def test_a_follower_believes_the_highest_term_until_the_promise_ends() -> None:
    core = node()
    answer = SendElectionMessage("node2", LeaseRenewalReply(5, 1, 1, granted=True, established_term=5))
    assert core.handle_message("node2", LeaseRenewalRequest(5, 1, 1, promise_ms=2000), 0) == [
        LeaderChanged("node2", 5),
        answer,
    ]
    refused = SendElectionMessage("node3", LeaseRenewalReply(4, 1, 1, granted=False, established_term=5))
    assert core.handle_message("node3", LeaseRenewalRequest(4, 1, 1), 0) == [refused]
    assert core.handle_message("node3", LeaseRelease(4, 1, "node1"), 0) == []
    assert (core.get_leader_name(1.9), core.get_leader_name(2)) == ("node2", None)
    assert core.next_deadline() == 2
    assert core.tick(2) == [LeaderChanged(None, 5)]


@pytest.mark.parametrize(
    ("name", "successor", "after_death", "after_release"),
    [
        ("node1", "node1", 0, 0),
        ("node1", "node3", 1.5, 0.5 + 1 / 0.3),
        ("node1", "", 0.5, 0.5),
        ("node9", "", 0.5, 0.5),
    ],
)
def test_the_named_successor_tries_at_once_and_others_later(
    name: str, successor: str, after_death: float, after_release: float
) -> None:
    for departed, places in ((2, after_death), (1, after_release)):
        core = node(name)
        core.handle_message("node2", LeaseRenewalRequest(5, 1, 1, promise_ms=2000, successor=successor), 0)
        if departed == 1:
            assert core.handle_message("node2", LeaseRelease(5, 1, successor), 1) == [LeaderChanged(None, 5)]
        elif places:
            assert core.tick(2) == [LeaderChanged(None, 5)]
        assert core.next_deadline() == pytest.approx(departed + CONFIG.candidacy_stagger * places)
        assert core.tick(core.next_deadline())[-1] == ReadFence()


def test_candidacy_delay_grows_with_failed_attempts_and_rank() -> None:
    for place, name in enumerate(THREE):
        core, delays = node(name), list[float]()
        for _ in range(6):
            now = core.next_deadline()
            assert core.tick(now) == [ReadFence()]
            version = 7 + len(delays)  # another node writes the record, so this node doesn't claim it
            assert len(core.on_fence_read(VOTERS, version, now)) == 2  # it asks the others, who are silent
            core.tick(now + CONFIG.vote_timeout)
            delays.append((core.next_deadline() - now - CONFIG.vote_timeout) / CONFIG.candidacy_stagger)
        assert delays == pytest.approx([place + 0.5 * 2**number for number in (1, 2, 3, 4, 4, 4)])
        core.handle_message("node9", LeaseRenewalRequest(5, 1, 1), now + 20)
        core.handle_message("node9", LeaseRelease(5, 1, ""), now + 20)
        assert core.next_deadline() == pytest.approx(now + 20 + CONFIG.candidacy_stagger * (place + 0.5))


def test_a_record_that_can_not_be_read_is_read_again_soon() -> None:
    core = node()
    assert core.tick(0) == [ReadFence()]
    assert core.on_fence_read_failed(1) == []
    assert core.next_deadline() == 1 + CONFIG.renew_interval


def test_a_vote_is_given_once_and_makes_way_for_the_candidate() -> None:
    core = node()
    core.tick(0)
    core.handle_message("node2", VoteRequest(5, 1, 1, pre_vote=True), 0)
    assert core.next_deadline() == math.inf  # it still waits for the record
    core.handle_message("node2", VoteRequest(5, 1, 1, pre_vote=False), 0)
    assert core.on_fence_read(VOTERS, 7, 0) == []
    assert core.next_deadline() == pytest.approx(CONFIG.vote_promise_seconds + CONFIG.candidacy_stagger / 2)


@pytest.mark.parametrize(
    ("replaced", "read_version", "sent_versions"), [(False, 9, [9, 9]), (False, 3, []), (True, 3, [0, 0])]
)
def test_an_older_record_is_believed_only_if_storage_was_replaced(
    replaced: bool, read_version: int, sent_versions: list[int]
) -> None:
    core = node()
    core.handle_message("node2", LeaseRenewalRequest(4, 1, 1, version=9), 0)
    if replaced:
        core.on_storage_replaced()
    core.tick(CONFIG.vote_promise_seconds)
    now = core.next_deadline()
    assert core.tick(now) == [ReadFence()]
    assert [send.message.version for send in core.on_fence_read(VOTERS, read_version, now)] == sent_versions


@pytest.mark.parametrize("seed", range(5))
def test_winner_writes_fence_and_then_notifies_all_nodes(seed: int) -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(seed), -CONFIG.vote_promise_seconds)
    core.tick(0)
    effects = core.on_fence_read(VOTERS, 7, 0)
    for term, trial in ((0, True), (5, False)):
        message = effects[0].message
        assert parse_election_message_untrusted(encode_election_message("node1", message)) == ("node1", message)
        effects = core.handle_message(
            "node2",
            VoteReply(term, message.boot_id, message.request_number, trial, granted=True, highest_known_term=4),
            0,
        )
    assert effects == [WriteFence(FenceRecord(term=5, holder="node1", voters=tuple(THREE)), 7)]
    leads, leader_changed, *renewals = core.on_fence_written(effects[0], FenceWriteOutcome.OK, 0)
    assert (leads, leader_changed) == (
        BecameLeader(5, CONFIG.compute_trusted_seconds(CONFIG.vote_promise_seconds)),
        LeaderChanged("node1", 5),
    )
    assert [send.to for send in renewals] == ["node2", "node3"]


def test_a_founder_whose_record_was_refused_tries_again_later() -> None:
    core = node()
    core.tick(0)
    core.on_fence_read(None, 0, 0)
    assert core.on_fence_written(WriteFence(FENCE, 0), FenceWriteOutcome.STALE, 0) == []
    assert core.next_deadline() == pytest.approx(CONFIG.candidacy_stagger)


def test_leader_rewrites_fence_over_other_version_and_yields_to_higher_term() -> None:
    core, _ = founder()
    assert (core.get_leader_name(1), core.fence) == ("node1", FENCE)
    effects = list[Effect]()
    while WriteFence(FENCE, 1) not in effects:
        now = core.next_deadline()
        effects = core.tick(now)
    assert core.on_fence_written(WriteFence(FENCE, 1), FenceWriteOutcome.STALE, now) == [ReadFence()]
    assert core.on_fence_read(FENCE, 3, now) == [WriteFence(FENCE, 3)]
    assert core.handle_message("node2", LeaseRenewalRequest(2, 1, 1), now)[0] == LostLeadership(
        1, "another node took over"
    )
