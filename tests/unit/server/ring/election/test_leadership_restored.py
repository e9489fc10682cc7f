"""Storage that was restored from a snapshot, and has an older fence record than the leader's."""

from __future__ import annotations

import pytest

from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from tests.unit.server.ring.leadership_script import CONFIG, THREE, Script, leader_of, three

NOTICED = 2 * CONFIG.fence_heartbeat_interval


def restored(script: Script) -> Script:
    """The leader of three nodes after storage went back to when it was the only voter."""
    first = script.fence
    assert first is not None
    script.fence, script.version = FenceRecord(term=1, holder=first.holder, voters=(first.holder,)), 1
    return script


def term_of(script: Script) -> int:
    assert script.fence is not None
    return script.fence.term


def replace_leaders(script: Script) -> None:
    """Let a few terms pass."""
    for _ in range(3):
        name = leader_of(script)
        script.stop(name)
        script.run(10)
        script.start(name)
        script.run(10)


def test_leader_rewrites_fence_and_keeps_leading() -> None:
    script = restored(three())
    leader = leader_of(script)
    script.run(NOTICED)
    assert script.voters() == tuple(THREE)
    assert script.leader() == leader
    assert script.losses() == []


def test_the_list_of_voters_changes_again() -> None:
    script = restored(three())
    script.start("node4")
    script.run(NOTICED)
    assert script.voters() == (*THREE, "node4")
    script.stop("node4")
    script.run(CONFIG.forget_after + 3)
    assert script.voters() == tuple(THREE)


def test_voter_change_with_unknown_outcome_is_completed() -> None:
    script = three()
    script.write = lambda write: FenceWriteOutcome.UNKNOWN
    script.start("node4")
    script.run(2)
    script.write = None
    restored(script).run(NOTICED)
    assert script.voters() == (*THREE, "node4")
    assert script.losses() == []


def test_the_next_term_is_higher_than_all_before_even_if_everyone_restarts() -> None:
    script = three()
    old = script.fence, script.version
    replace_leaders(script)
    term = term_of(script)
    script.fence, script.version = old
    script.run(NOTICED)
    for name in THREE:
        script.start(name)
    script.run(10)
    assert script.leader() is not None
    assert term_of(script) == term + 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("survivor", THREE)
def test_a_node_that_remembers_later_terms_than_storage_and_the_others_follows_the_next_leader(survivor: str) -> None:
    script = three()
    old = script.fence, script.version
    replace_leaders(script)
    term = term_of(script)
    script.away = True
    script.run(30)
    for name in THREE:
        if name != survivor:
            script.start(name)
    script.run(5)
    script.fence, script.version = old
    script.away = False
    script.run(20)
    assert term_of(script) > term
    assert {script.last_word(name) for name in THREE} == {leader_of(script)}


def test_a_read_that_was_in_progress_during_a_write_is_no_sign_of_a_snapshot() -> None:
    script = Script(["node1"])
    script.run(1)
    before = script.fence, script.version
    script.start("node2")
    script.run(2)
    assert script.voters() == ("node1", "node2")
    written = script.version
    script.do("node1", script.cores["node1"].on_fence_read(*before, script.now))
    script.run(NOTICED)
    assert script.version == written + NOTICED // CONFIG.fence_heartbeat_interval
    assert script.losses() == []


def test_the_leader_stops_if_another_node_has_led_its_term_since() -> None:
    script = three()
    script.run(NOTICED)
    leader = leader_of(script)
    script.fence, script.version = FenceRecord(term=1, holder="node7", voters=("node7",)), 2
    script.run(NOTICED)
    assert script.losses() == ["another node has written the fence record"]
    assert script.cores[leader].get_leader_term(script.now) is None
