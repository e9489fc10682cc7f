"""Pauses of a process: which ones a leader survives, and that a survivor never has a rival."""

from __future__ import annotations

import random

import pytest

from acme_manager.server.ring.election.fence import fence_from_json, fence_to_json
from acme_manager.server.ring.election.leadership import ElectionStateMachine
from acme_manager.server.ring.election.messages import VoteReply
from tests.unit.server.ring.leadership_script import CONFIG, SHORT_LEASE, THREE, Script, leader_of, three


def pause(script, name, seconds):
    script.down.add(name)
    if script.up():
        script.run(seconds)
    else:
        script.now += seconds
    script.down.remove(name)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(5))
def test_single_node_keeps_its_term_through_pauses(seed):
    rng = random.Random(seed)
    script = Script(["node1"])
    for _ in range(50):
        script.run(rng.uniform(1, 10))
        pause(script, "node1", rng.uniform(0, 23.9))
        assert script.cores["node1"].get_leader_term(script.now) == 1
    assert script.losses() == []


def test_single_node_steps_down_if_storage_is_unavailable_after_a_pause():
    script = Script(["node1"])
    script.run(1)
    pause(script, "node1", 20)
    script.away = True
    script.run(CONFIG.fence_write_timeout)
    assert script.losses() == ["storage is unavailable"]


def test_paused_single_node_stops_leading_before_an_unknown_node_takes_over():
    script = Script(["node1"])
    script.run(6)
    script.down.add("node1")
    script.cores["node2"] = ElectionStateMachine(SHORT_LEASE, "node2", random.Random(0), script.now)
    for _ in range(1000):
        script.run(0.1)
        leaders = [name for name, core in script.cores.items() if core.get_leader_term(script.now)]
        assert len(leaders) <= 1
    assert leaders == ["node2"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("tenths", range(0, 60, 7))
def test_default_lease_outlasts_a_stall_at_any_phase(tenths):
    script = three(CONFIG.leader_lease)
    script.run(tenths / 10)
    pause(script, leader_of(script), 4.5)
    script.run(10)
    assert script.losses() == []


def test_lease_is_used_only_once_the_fence_record_states_it():
    script = three()
    core = script.cores[leader_of(script)]
    assert "lease_ms" not in fence_to_json(script.fence)
    core._config = CONFIG
    script.away = True
    script.run(CONFIG.fence_heartbeat_interval)
    assert core.get_leader_term(script.now + 2) is None
    script.away = False
    script.run(2)
    assert fence_from_json(fence_to_json(script.fence)).lease_ms == 6000
    assert core.get_leader_term(script.now + 4) == 1


@pytest.mark.parametrize("new_lease", [0, 2, 15])
def test_restarted_voters_wait_for_the_lease_of_a_paused_leader(new_lease):
    script = three(15)
    leader = leader_of(script)
    script.down.add(leader)
    script.lease = new_lease
    for name in script.up():
        script.start(name)
    script.run(14.9)
    assert script.leader() is None
    script.run(2)
    assert script.leader() is not None


@pytest.mark.parametrize(("uptime_ms", "counts"), [(0, False), (5999, False), (6000, True)])
def test_vote_counts_only_if_the_voter_has_run_for_the_last_leaders_lease(uptime_ms, counts):
    core = ElectionStateMachine(SHORT_LEASE, "node2", random.Random(0), 0)
    core.tick(60)
    request = core.on_fence_read(three(6).fence, 1, 60)[0].message
    reply = VoteReply(request.term, request.boot_id, request.request_number, True, True, 1, uptime_ms)
    assert bool(core.handle_message("node3", reply, 60)) == counts


def test_handover_to_recently_started_voters_does_not_wait_for_the_lease():
    script = three(15)
    leader = leader_of(script)
    script.do(leader, script.cores[leader].resign(script.now))
    script.run(0.01)
    assert leader_of(script) != leader


def test_follower_reports_a_silent_leader_until_renewals_resume():
    script = three(CONFIG.leader_lease)
    leader = leader_of(script)
    follower = script.cores[min(set(THREE) - {leader})]
    pause(script, leader, 3)
    assert follower.is_leader_silent(script.now)
    assert follower.get_leader_name(script.now) == leader
    script.run(0.1)
    assert not follower.is_leader_silent(script.now)
