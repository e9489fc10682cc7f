from __future__ import annotations

import math
import random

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
)
from acme_manager.server.ring.types import MemberStatus
from tests.unit.server.ring.leadership_script import CONFIG, SHORT_LEASE, THREE, Script, leader_of, three


def test_a_node_that_finds_no_record_founds_the_ring_at_once_and_alone() -> None:
    script = Script(["node1"])
    script.run(0.1)
    assert script.leader() == "node1"
    assert script.fence == FenceRecord(term=1, holder="node1", voters=("node1",))
    assert script.last_word("node1") == "node1"


def test_one_of_three_new_nodes_founds_ring_and_adds_others_one_by_one() -> None:
    script = Script(THREE)
    script.run(5)
    lists = [effect.fence.voters for _, _, effect in script.log if isinstance(effect, WriteFence)]
    assert [len(voters) for voters in lists if len(voters) > 1] == [2, 3]
    assert {script.last_word(name) for name in THREE} == {script.leader()}


def test_voter_change_keeps_term_start_time() -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(1), 0)
    assert core.tick(0) == [ReadFence()]
    (write,) = core.on_fence_read(None, 0, 0)
    assert isinstance(write, WriteFence)
    stamped = WriteFence(FenceRecord(term=1, holder="node1", voters=("node1",), since="noon"), 0)
    assert BecameLeader(1, CONFIG.storage_outage_timeout) in core.on_fence_written(stamped, FenceWriteOutcome.OK, 0)
    (renew,) = [
        effect
        for effect in core.update_members([ElectionPeer(name="node2")], 0) + core.tick(1)
        if isinstance(effect, SendElectionMessage)
    ]
    assert isinstance(renew.message, LeaseRenewalRequest)
    reply = LeaseRenewalReply(1, renew.message.boot_id, renew.message.request_number, granted=True, established_term=1)
    (change,) = core.handle_message("node2", reply, 1)
    assert change == WriteFence(FenceRecord(term=1, holder="node1", voters=("node1", "node2"), since="noon"), 1)


def test_a_lost_leader_is_replaced_within_two_leases() -> None:
    script = three()
    lost = leader_of(script)
    script.stop(lost)
    script.run(2 * CONFIG.vote_promise_seconds)
    assert leader_of(script) != lost
    assert script.fence is not None
    assert script.fence.term == 2


def test_the_successor_whom_a_dead_leader_named_leads_as_soon_as_the_last_promise_ends() -> None:
    script = three()
    lost = leader_of(script)
    script.stop(lost)
    script.run(CONFIG.base_promise_seconds)
    assert leader_of(script) == min({*THREE} - {lost})


def test_healthy_leader_is_not_replaced() -> None:
    script = three()
    leader = leader_of(script)
    for name in THREE:
        if name != leader:
            script.stop(name)
            script.run(1)
            script.start(name)
            script.run(10)
    assert script.leader() == leader
    assert script.losses() == []


def test_a_leader_that_lost_the_majority_stops_before_others_may_elect() -> None:
    script = three()
    leader = leader_of(script)
    began = script.now
    for name in THREE:
        if name != leader:
            script.stop(name)
    script.run(10)
    (lost,) = [when for when, _, effect in script.log if isinstance(effect, LostLeadership)]
    assert lost <= began + CONFIG.compute_trusted_seconds(CONFIG.vote_promise_seconds)
    assert script.leader() is None
    assert script.voters() == tuple(THREE)


def test_paused_leader_detects_lease_expiry_from_clock_alone() -> None:
    script = three()
    core = script.cores[leader_of(script)]
    assert core.get_leader_term(script.now) == 1
    assert core.get_leader_term(script.now + CONFIG.vote_promise_seconds) is None
    assert core.get_leader_name(script.now + CONFIG.vote_promise_seconds) is None


def test_late_replies_do_not_revive_expired_lease() -> None:
    script = three()
    name = leader_of(script)
    core, woken = script.cores[name], script.now + CONFIG.vote_promise_seconds
    effects = core.handle_message("node9", LeaseRenewalReply(1, 0, 1, granted=True, established_term=1), woken)
    assert effects[0] == LostLeadership(1, "the lease expired")
    assert core.get_leader_term(woken) is None


def test_a_winner_whose_lease_ran_out_while_it_wrote_the_record_does_not_lead() -> None:
    script = three()
    lost = leader_of(script)
    held_back: list[tuple[str, WriteFence]] = []
    script.stop(lost)

    def hold(write: WriteFence) -> FenceWriteOutcome:
        held_back.append((write.fence.holder, write))
        return FenceWriteOutcome.UNKNOWN

    script.write = hold
    script.run(4)
    name, write = held_back[0]
    core = script.cores[name]
    script.run(CONFIG.compute_trusted_seconds(CONFIG.vote_promise_seconds))
    script.do(name, core.on_fence_written(write, FenceWriteOutcome.OK, script.now))
    assert script.leader() is None
    script.write = None
    script.run(10)
    assert leader_of(script) in {*THREE} - {lost}


def test_winner_restarts_election_when_another_node_wrote_fence_first() -> None:
    script = three()
    script.stop(leader_of(script))
    outcomes = [FenceWriteOutcome.STALE]
    script.write = lambda write: outcomes.pop() if outcomes else script.put(write)
    script.run(10)
    assert outcomes == []
    assert script.fence is not None
    assert script.fence.term == 3


def test_a_graceful_stop_hands_over_within_moments_to_the_named_successor() -> None:
    script = three()
    leader = leader_of(script)
    script.do(leader, script.cores[leader].resign(script.now))
    assert script.leader() is None
    script.run(0.2)
    heirs = [name for name in THREE if name != leader]
    assert script.leader() == heirs[0]
    assert script.last_word(leader) == heirs[0]


def test_a_release_that_got_lost_is_repeated() -> None:
    script = three()
    leader = leader_of(script)
    others = [name for name in THREE if name != leader]
    script.down.update(others)
    script.do(leader, script.cores[leader].resign(script.now))
    script.down.clear()
    script.run(0.3)
    assert script.leader() in others


def test_resigning_node_votes_but_does_not_campaign() -> None:
    script = Script(["node1", "node2"])
    script.run(5)
    leader = leader_of(script)
    heir = "node2" if leader == "node1" else "node1"
    script.do(leader, script.cores[leader].resign(script.now))
    script.run(30)
    assert script.leader() == heir


def test_a_voter_that_is_dead_for_long_is_taken_off_the_list_and_comes_back_onto_it() -> None:
    script = three()
    dead = next(name for name in THREE if name != script.leader())
    script.stop(dead)
    script.run(CONFIG.forget_after - 1)
    assert dead in script.voters()
    script.run(3)
    assert dead not in script.voters()
    script.start(dead)
    script.run(2)
    assert script.voters() == tuple(THREE)


def test_forgetting_a_dead_voter_takes_it_off_at_once_and_a_living_one_stays() -> None:
    script = three()
    leader = leader_of(script)
    dead, alive = (name for name in THREE if name != leader)
    script.stop(dead)
    script.run(4)
    script.do(leader, script.cores[leader].forget_voter(dead, script.now))
    script.do(leader, script.cores[leader].forget_voter(alive, script.now))
    assert script.voters() == tuple(sorted([leader, alive]))
    assert script.cores[alive].forget_voter(leader, script.now) == []


def test_a_node_of_another_program_never_becomes_a_voter() -> None:
    script = Script(["node1"])
    script.run(1)
    peers = [ElectionPeer(name="node1"), ElectionPeer(name="serf", capable=False)]
    assert script.cores["node1"].update_members(peers, script.now) == []
    assert [
        effect.to for effect in script.cores["node1"].tick(script.now + 1) if isinstance(effect, SendElectionMessage)
    ] == []


def test_a_node_that_is_no_voter_does_not_found_a_second_ring_at_once() -> None:
    script = Script(["node9"], fence=FenceRecord(term=4, holder="node1", voters=tuple(THREE)), version=7)
    script.run(CONFIG.takeover_quiet_period)
    assert script.leader() is None
    assert script.version == 7


def test_a_minority_that_restarts_waits_for_the_others() -> None:
    script = Script(["node1"], fence=FenceRecord(term=4, holder="node1", voters=tuple(THREE)), version=7)
    script.run(20)  # less than a takeover needs
    assert script.leader() is None
    script.start("node2")
    script.run(10)
    assert script.leader() is not None
    assert script.fence is not None
    assert script.fence.term == 5


def test_a_forced_node_becomes_the_only_voter_after_one_lease() -> None:
    script = Script([], fence=FenceRecord(term=4, holder="node1", voters=tuple(THREE)), version=7)
    script.start("node2").force_new_cluster()
    script.run(CONFIG.vote_promise_seconds - 0.1)
    assert script.leader() is None
    script.run(3)
    assert script.leader() == "node2"
    assert script.fence == FenceRecord(term=5, holder="node2", voters=("node2",))


def test_forced_node_does_not_replace_existing_leader() -> None:
    script = three()
    leader = leader_of(script)
    other = next(name for name in THREE if name != leader)
    script.start(other).force_new_cluster()
    script.run(30)
    assert script.leader() == leader
    assert script.fence is not None
    assert script.fence.term == 1


def test_storage_outage_blocks_election_and_recovers_automatically() -> None:
    script = three()
    script.away = True
    script.stop(leader_of(script))
    script.run(60)
    assert script.leader() is None
    script.away = False
    script.run(10)
    assert script.leader() is not None


def test_leader_without_storage_steps_down_after_timeout() -> None:
    script = three()
    script.away = True
    script.run(CONFIG.storage_outage_timeout + CONFIG.fence_heartbeat_interval)
    assert script.losses() == ["storage is unavailable"]


def test_a_leader_that_reads_a_newer_term_stops() -> None:
    script = three()
    leader = leader_of(script)
    newer = FenceRecord(term=9, holder="node7", voters=("node7",))
    effects = script.cores[leader].on_fence_read(newer, script.version + 1, script.now)
    assert effects[0] == LostLeadership(1, "term 9 of node7 has started")
    assert script.cores[leader].fence == newer


@pytest.mark.parametrize(
    ("fence", "step", "reason"),
    [
        (None, 0, "the fence record is gone"),
        (FenceRecord(term=1, holder="node7", voters=("node7",)), 1, "another node has written the fence record"),
    ],
)
def test_a_leader_stops_when_its_record_is_not_there(fence: FenceRecord | None, step: int, reason: str) -> None:
    script = three()
    leader = leader_of(script)
    effects = script.cores[leader].on_fence_read(fence, script.version + step, script.now)
    assert effects[0] == LostLeadership(1, reason)


def test_vanished_record_is_recreated_by_a_majority_of_the_last_voters() -> None:
    script = three()
    script.fence, script.version = None, 0
    script.run(20)
    assert script.leader() is not None
    assert script.fence is not None
    assert script.fence.term == 2
    assert script.voters() == tuple(THREE)


def test_voter_change_with_unknown_outcome_is_retried() -> None:
    script = Script(["node1", "node2"])
    script.down.add("node2")
    script.run(1)
    writes: list[WriteFence] = []

    def lose(write: WriteFence) -> FenceWriteOutcome:
        writes.append(write)
        done = script.put(write) if len(writes) == 3 else FenceWriteOutcome.UNKNOWN
        return done if len(writes) > 3 else FenceWriteOutcome.UNKNOWN

    script.write = lose
    script.down.clear()
    script.run(10)
    assert len({write.fence for write in writes[:4]}) == 1
    assert script.voters() == ("node1", "node2")
    assert script.losses() == []


def test_pending_voter_change_requires_lease_from_both_lists() -> None:
    script = Script(["node1", "node2"])
    script.down.add("node2")
    script.run(1)
    script.write = lambda write: FenceWriteOutcome.UNKNOWN
    script.down.clear()
    script.run(2)
    script.stop("node2")
    script.run(CONFIG.vote_promise_seconds)
    assert script.losses() == ["the lease expired"]


def test_pre_vote_makes_no_promise_but_vote_does() -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(1), -10)
    for trial, number in ((True, 1), (True, 2), (False, 3)):
        (sent,) = core.handle_message("node2", VoteRequest(5, 1, number, trial), 0)
        assert sent == SendElectionMessage(
            "node2",
            VoteReply(5, 1, number, trial, granted=True, highest_known_term=0 if trial else 5, uptime_ms=10_000),
        )
    (refused,) = core.handle_message("node3", VoteRequest(6, 1, 1, pre_vote=False), 0)
    assert refused == SendElectionMessage(
        "node3", VoteReply(6, 1, 1, pre_vote=False, granted=False, highest_known_term=5, uptime_ms=10_000)
    )


def test_each_leader_change_is_reported_once_per_node() -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(1), 0)
    assert core.handle_message("node2", LeaseRenewalRequest(3, 8, 1), 0)[0] == LeaderChanged("node2", 3)
    assert not any(
        isinstance(effect, LeaderChanged) for effect in core.handle_message("node2", LeaseRenewalRequest(3, 8, 2), 1)
    )
    assert core.get_leader_name(3.9) == "node2"
    assert core.get_leader_name(4) is None
    assert core.tick(4)[0] == LeaderChanged(None, 3)


def test_after_a_tick_the_next_one_is_due_later() -> None:
    script = three()
    for seconds in (0.01, 0.5, 3, 20):
        script.run(seconds)
        for name in THREE:
            script.do(name, script.cores[name].tick(script.now))
            assert script.cores[name].next_deadline() > script.now


def test_node_waiting_for_storage_has_no_deadline() -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(1), 5)
    assert core.next_deadline() == 5
    assert core.tick(5) == [ReadFence()]
    assert core.next_deadline() == math.inf


def asked_for_votes(core: ElectionStateMachine) -> list[Effect]:
    """Return the effects of a node that read a record of three voters at time 0, and got one voter's approval."""
    assert core.tick(0) == [ReadFence()]
    trial = core.on_fence_read(FenceRecord(term=4, holder="node2", voters=tuple(THREE)), 7, 0)
    assert [send.to for send in trial] == ["node2", "node3"]
    request = trial[0].message
    return core.handle_message(
        "node2",
        VoteReply(0, request.boot_id, request.request_number, pre_vote=True, granted=True, highest_known_term=4),
        0,
    )


@pytest.mark.parametrize("stopped", [False, True])
def test_voters_of_failed_candidacy_are_released(stopped: bool) -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(1), -CONFIG.vote_promise_seconds)
    life = asked_for_votes(core)[0].message.boot_id
    assert core.next_deadline() == CONFIG.resend_interval
    after = core.resign(0.5) if stopped else core.tick(CONFIG.vote_timeout)
    assert after == [SendElectionMessage(name, LeaseRelease(5, life, "")) for name in ("node2", "node3")]
    if stopped:
        assert core.next_deadline() == math.inf
    else:
        assert CONFIG.vote_timeout < core.next_deadline() < CONFIG.vote_timeout + 3 * CONFIG.candidacy_stagger
        assert core.tick(core.next_deadline()) == [ReadFence()]


def test_only_last_stopping_node_marks_fence_vacant() -> None:
    core = ElectionStateMachine(SHORT_LEASE, "node1", random.Random(1), 0)
    core.tick(0)
    (write,) = core.on_fence_read(None, 0, 0)
    core.on_fence_written(write, FenceWriteOutcome.OK, 0)
    fence = write.fence
    core.update_members([ElectionPeer(name="node2", status=MemberStatus.LEFT), ElectionPeer(name="node3")], 0)
    assert core.build_vacancy_write(fence, 1) is None  # it leads
    core.resign(0)
    vacant = replace(fence, voters=())
    assert core.build_vacancy_write(replace(fence, claimant="node4"), 1) == WriteFence(vacant, 1)
    assert core.build_vacancy_write(replace(fence, voters=("node1", "node2")), 1) == WriteFence(vacant, 1)
    for other in (None, replace(fence, term=2), replace(fence, holder="node2")):
        assert core.build_vacancy_write(other, 1) is None
    for alive in ("node3", "node4"):
        assert core.build_vacancy_write(replace(fence, voters=("node1", "node2", alive)), 1) is None


def test_minority_node_knows_fence_writer_or_takeover_time() -> None:
    core, fence = (
        ElectionStateMachine(SHORT_LEASE, "node9", random.Random(1), -CONFIG.vote_promise_seconds),
        FenceRecord(term=4, holder="node1", voters=("node1",)),
    )

    def read(fence_record: FenceRecord, version: int) -> float:
        """Complete the node's next read of the fence record."""
        now = core.next_deadline()
        while core.tick(now) != [ReadFence()]:
            now = core.next_deadline()
        core.on_fence_read(fence_record, version, now)
        return now

    assert core.seconds_until_takeover(0) is None  # it has read nothing yet
    now = read(fence, 7)
    assert core.get_unreachable_leader(now) is None
    assert core.seconds_until_takeover(now) == pytest.approx(
        CONFIG.takeover_quiet_period + 2 * CONFIG.storage_outage_timeout * 1.05 / 0.95
    )
    now = read(fence, 8)
    assert core.get_unreachable_leader(now) == "node1"
    for version, other in enumerate((replace(fence, claimant="node8"), replace(fence, holder="node9")), 9):
        assert core.get_unreachable_leader(read(other, version)) is None
    now = read(fence, 11)
    core.handle_message("node1", LeaseRenewalRequest(4, 1, 1), now)
    assert core.get_unreachable_leader(now) is None
    assert core.seconds_until_takeover(now) is None
    assert core.get_unreachable_leader(now + CONFIG.vote_promise_seconds) == "node1"
    core.resign(now + CONFIG.vote_promise_seconds)
    assert core.seconds_until_takeover(now + CONFIG.vote_promise_seconds) is None
