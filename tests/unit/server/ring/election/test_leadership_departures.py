"""Nodes that are stopped on purpose: for a moment, one after another, or for good."""

from __future__ import annotations

import pytest

from acme_manager.server.ring.election.messages import WriteFence
from acme_manager.server.ring.types import MemberStatus
from tests.unit.server.ring.leadership_script import CONFIG, THREE, Script, leader_of, three


def leave(script: Script, name: str) -> None:
    """Stop a node gracefully: it hands over, votes until another node leads, and says goodbye."""
    script.do(name, script.cores[name].resign(script.now))
    script.run(0.5)
    script.stop(name, MemberStatus.LEFT)


def followers(script: Script) -> list[str]:
    return [name for name in script.up() if name != script.leader()]


def test_crash_during_planned_stop_recovers_when_stopped_node_returns() -> None:
    script = three()
    stopped, crashed = followers(script)
    leave(script, stopped)
    script.run(5)
    script.stop(crashed)
    script.run(5)
    assert script.leader() is None
    script.start(stopped)
    script.run(10)
    assert script.leader() is not None


def test_of_five_nodes_one_may_be_stopped_and_two_crash_until_it_is_back() -> None:
    script = Script([f"node{number}" for number in range(1, 6)])
    script.run(10)
    stopped, *crashed = followers(script)[:3]
    leave(script, stopped)
    script.run(5)
    for name in crashed:
        script.stop(name)
    script.run(5)
    script.start(stopped)
    script.run(10)
    assert script.leader() is not None


def test_a_voter_that_was_stopped_for_long_is_removed_like_a_dead_one() -> None:
    script = three()
    stopped = followers(script)[0]
    leave(script, stopped)
    script.run(CONFIG.forget_after - 1)
    assert stopped in script.voters()
    script.run(3)
    assert stopped not in script.voters()


def test_a_voter_that_was_stopped_can_be_forgotten_at_once() -> None:
    script = three()
    stopped = followers(script)[0]
    leave(script, stopped)
    script.run(CONFIG.vote_promise_seconds)
    leader = leader_of(script)
    script.do(leader, script.cores[leader].forget_voter(stopped, script.now))
    assert stopped not in script.voters()


def test_stopped_voter_of_four_is_removed_immediately_so_two_suffice() -> None:
    script = Script([*THREE, "node4"])
    script.run(10)
    stopped, crashed, _ = followers(script)
    leave(script, stopped)
    assert stopped not in script.voters()
    script.run(2)
    script.stop(crashed)
    script.run(10)
    assert script.leader() is not None


@pytest.mark.parametrize("order", [[0, 1], [1, 2], [2, 0]])
def test_last_of_three_keeps_leading_after_others_stop_in_turn(order: list[int]) -> None:
    script = three()
    for index in order:
        leave(script, THREE[index])
        script.run(5)
    (last,) = script.up()
    assert script.leader() == last
    assert script.voters() == (last,)


def test_two_of_three_that_are_stopped_together_are_removed_before_their_promises_end() -> None:
    script = three()
    leader = leader_of(script)
    for name in followers(script):
        script.down.add(name)
        script.statuses[name] = MemberStatus.LEFT
    script.notify_members()
    assert script.voters() == (leader,)
    script.run(30)
    assert script.losses() == []


def test_last_stopped_node_recovers_cluster_after_sequential_stop() -> None:
    script = three()
    for name in THREE[:-1]:
        leave(script, name)
        script.run(5)
    leave(script, "node3")
    assert script.voters() == ("node3",)
    script.start("node1")
    script.run(10)
    assert script.leader() is None
    for name in THREE[1:]:
        script.start(name)
    script.run(15)
    assert script.voters() == tuple(THREE)


def test_rolling_restart_keeps_voter_list() -> None:
    script = three()
    for name in THREE:
        leave(script, name)
        script.run(5)
        assert script.leader() is not None
        assert script.voters() == tuple(THREE)
        script.start(name)
        script.run(5)
    lists = [effect.fence.voters for when, _, effect in script.log if isinstance(effect, WriteFence) and when > 5]
    assert set(lists) == {tuple(THREE)}


def test_a_node_that_replaces_a_stopped_one_takes_its_place() -> None:
    script = three()
    stopped = followers(script)[0]
    leave(script, stopped)
    script.start("node4")
    script.run(5)
    assert script.voters() == tuple(name for name in [*THREE, "node4"] if name != stopped)
