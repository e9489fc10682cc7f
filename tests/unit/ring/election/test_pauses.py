"""Pauses of a process: which ones a leader survives, and that a survivor never has a rival."""

from __future__ import annotations

import math
import random

import pytest

from acme_manager.ring.election.leadership import ElectionStateMachine
from tests.unit.ring.leadership_script import CONFIG, THREE, Script, leader_of, three


def pause(script, name, seconds):
    script.down.add(name)
    if script.up():
        script.run(seconds)
    else:
        script.now += seconds
    script.down.remove(name)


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
    script.cores["node2"] = ElectionStateMachine(CONFIG, "node2", random.Random(0), script.now)
    script.cores["node2"].takeover_enabled = True
    for _ in range(1000):
        script.run(0.1)
        leaders = [name for name, core in script.cores.items() if core.get_leader_term(script.now)]
        assert len(leaders) <= 1
    assert leaders == ["node2"]


@pytest.mark.parametrize("extends", [True, False])
def test_leader_survives_a_long_pause_only_with_an_extension(extends):
    script = three()
    script.run(10)
    leader = leader_of(script)
    core = script.cores[leader]
    if extends:
        script.do(leader, core.extend_lease(script.now))
    assert (core.get_tolerated_pause(script.now) > 2.4) == extends
    pause(script, leader, 2.4)
    script.run(10)
    assert (script.losses() == []) == extends


def test_extension_without_a_majority_does_not_count():
    script = three()
    script.run(10)
    core = script.cores[leader_of(script)]
    tolerated = core.get_tolerated_pause(script.now)
    core.extend_lease(script.now)
    assert core.get_tolerated_pause(script.now) == tolerated


def test_follower_limits_its_pause_when_the_leader_needs_its_vote():
    script = three()
    follower, other = sorted(set(THREE) - {leader_of(script)})
    script.answer_read(follower)
    core = script.cores[follower]
    assert core.get_tolerated_pause(script.now) == math.inf
    script.stop(other)
    for tenths in range(10, 30):
        script.run(tenths / 10)
        pause(script, follower, core.get_tolerated_pause(script.now))
    assert script.losses() == []
