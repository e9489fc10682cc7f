from __future__ import annotations

import itertools

import pytest

from acme_manager.server.ring.members.membership import IncompatibleProtocol, SwimMembership
from acme_manager.server.ring.types import Effect, MemberClaimRejected, MemberStatus, MemberStatusChanged, StartPushPull
from tests.unit.server.ring.membership_script import (
    ELSEWHERE,
    HERE,
    THERE,
    address,
    alive,
    core,
    dead,
    knowing,
    member,
    push,
    queued,
    quiet,
    run,
    sent,
    status,
)

SERF = bytes((1, 5, 2, 2, 5, 5))


def visits(ring: SwimMembership, start: float, seconds: float) -> list[tuple[float, StartPushPull]]:
    """Return the state exchanges that a node requests while all its probes succeed."""
    return [
        (when, effect)
        for when, effect in run(ring, start, seconds, answering=True)
        if isinstance(effect, StartPushPull)
    ]


# --- merging ---


def test_sent_state_matches_local_state() -> None:
    ring = knowing(1)
    ring.handle_message(dead(by="b"), THERE, 0.0)
    held = [
        (node_state.name, node_state.address, node_state.meta, node_state.status)
        for node_state in ring.list_push_pull_members()
    ]
    assert held == [("a", HERE, b"ours", MemberStatus.ALIVE), ("b", THERE, b"", MemberStatus.LEFT)]


def test_live_members_in_peer_state_are_added_and_gossiped() -> None:
    ring = core()
    effects = ring.merge_remote_state([push("b"), push("c", address=ELSEWHERE)], 0.0, join=False)
    assert effects == [MemberStatusChanged(member(ring, "b"), None), MemberStatusChanged(member(ring, "c"), None)]
    assert alive("b") in queued(ring)


@pytest.mark.parametrize("peer_status", [MemberStatus.DEAD, MemberStatus.SUSPECT])
def test_dead_member_in_peer_state_becomes_suspect(peer_status: MemberStatus) -> None:
    ring = knowing(1)
    ring.merge_remote_state([push(status=peer_status)], 0.0, join=False)
    assert status(ring) is MemberStatus.SUSPECT


def test_departed_member_in_peer_state_is_marked_left() -> None:
    ring = knowing(1)
    ring.merge_remote_state([push(status=MemberStatus.LEFT)], 0.0, join=False)
    assert (status(ring), queued(ring)) == (MemberStatus.LEFT, [dead(by="b")])


@pytest.mark.parametrize("peer_status", [MemberStatus.DEAD, MemberStatus.SUSPECT, MemberStatus.LEFT])
def test_own_earlier_incarnation_in_peer_state_is_superseded(peer_status: MemberStatus) -> None:
    ring = core()
    ring.merge_remote_state([push("a", incarnation=6, status=peer_status, address=HERE)], 0.0, join=True)
    assert (status(ring, "a"), member(ring, "a").incarnation) == (MemberStatus.ALIVE, 7)


def test_own_earlier_incarnation_at_another_address_is_probed_until_dead() -> None:
    ring = knowing(1)
    effects = ring.merge_remote_state([push("a", incarnation=6, address=ELSEWHERE)], 0.0, join=False)
    assert [type(effect) for effect in effects] == [MemberClaimRejected]
    [(when, _)] = visits(ring, 0.0, 4.5)
    assert when == 4.0
    ring.merge_remote_state(
        [push("a", incarnation=6, address=ELSEWHERE, status=MemberStatus.SUSPECT)], when, join=False
    )
    assert ring.has_duplicate_name
    [(when, _)] = visits(ring, when, 4.5)
    assert when == 8.0
    ring.merge_remote_state([push("a", incarnation=7, address=ELSEWHERE, status=MemberStatus.DEAD)], when, join=False)
    assert (member(ring, "a").incarnation, ring.has_duplicate_name) == (8, False)


def test_after_a_join_the_state_is_exchanged_again_soon() -> None:
    ring = core()
    ring.merge_remote_state([push("b")], 0.0, join=True)
    assert [when for when, _ in visits(ring, 0.0, 4.5)] == [4.0]


def test_incompatible_peer_state_raises_error_with_advice() -> None:
    ring = core()
    with pytest.raises(
        IncompatibleProtocol, match=r"'b' and its peers .* delegate version 5 .* --ring.memberlist.delegate-v"
    ):
        ring.merge_remote_state([push("b", vsn=SERF), push("c", vsn=SERF)], 0.0, join=True)
    assert len(ring.list_members()) == 1


def test_one_incompatible_node_does_not_block_others() -> None:
    ring = core()
    effects = ring.merge_remote_state([push("b", vsn=SERF), push("c")], 0.0, join=True)
    assert isinstance(effects[0], MemberClaimRejected)
    assert (status(ring, "b"), status(ring, "c")) == (None, MemberStatus.ALIVE)


def test_empty_state_is_compatible() -> None:
    assert core().merge_remote_state([], 0.0, join=True) == []


# --- the regular exchange ---


@pytest.mark.parametrize(("members", "every"), [(1, 30), (32, 30), (33, 60), (64, 60), (65, 90), (128, 90), (129, 120)])
def test_a_larger_ring_exchanges_its_state_less_often(members: int, every: float) -> None:
    assert core()._state.config.scaled_push_pull_interval(members) == every


def test_state_is_exchanged_with_one_live_member_at_a_time() -> None:
    ring = knowing(1)
    exchanges = visits(ring, 0.0, 90.0)
    assert {visit for _, visit in exchanges} == {StartPushPull(THERE, "b")}
    times = [when for when, _ in exchanges]
    assert len(times) == 3
    assert [second - first for first, second in itertools.pairwise(times)] == pytest.approx([30, 30])


def test_the_regular_exchange_can_be_turned_off() -> None:
    ring = core(push_pull_interval=0)
    ring.handle_message(alive(), THERE, 0.0)
    assert visits(ring, 0.0, 300) == []


# --- seeds ---


def test_seeds_are_contacted_immediately_and_retried_with_backoff() -> None:
    ring = core()
    ring.set_seeds([THERE, HERE], 0.0)
    exchanges = visits(ring, 0.0, 400)
    assert {visit for _, visit in exchanges} == {StartPushPull(THERE, "", join=True)}  # not ourselves
    times = [when for when, _ in exchanges]
    delays = [second - first for first, second in itertools.pairwise(times)]
    assert times[0] == 0.0
    for pause, expected in zip(delays, (1, 2, 4, 8, 16, 32, 60, 60), strict=False):
        assert 0.8 * expected <= pause <= 1.2 * expected


def test_only_missing_seeds_are_retried_every_minute() -> None:
    ring = core(push_pull_interval=0)
    ring.merge_remote_state([push("b")], 0.0, join=False)
    ring.set_seeds([THERE, ELSEWHERE], 0.0)
    exchanges = visits(ring, 0.0, 299.0)
    assert {visit for _, visit in exchanges} == {StartPushPull(ELSEWHERE, "", join=True)}
    assert 5 <= len(exchanges) <= 7


def test_rejoin_can_be_disabled_except_for_isolated_node() -> None:
    ring = core(rejoin_interval=0, push_pull_interval=0)
    ring.merge_remote_state([push("b")], 0.0, join=False)
    ring.set_seeds([THERE, ELSEWHERE], 0.0)
    assert visits(ring, 0.0, 3.0) == []
    ring.handle_message(dead(by="b"), THERE, 3.0)
    assert {visit.to for _, visit in visits(ring, 3.0, 100.0)} == {THERE, ELSEWHERE}


def test_unchanged_seeds_trigger_no_join() -> None:
    ring = core()
    ring.set_seeds([THERE], 0.0)
    visits(ring, 0.0, 200.0)
    planned = ring._state.timers.get_due_time("join")
    ring.set_seeds([THERE], 200.0)
    assert ring._state.timers.get_due_time("join") == planned
    ring.set_seeds([THERE, ELSEWHERE], 200.0)
    assert ring._state.timers.get_due_time("join") == 200.0


# --- the dead ---


@pytest.mark.exhaustive
def test_dead_members_are_contacted_every_half_minute_for_a_day() -> None:
    ring = knowing(1, push_pull_interval=0, probe_interval=60.0)
    ring.handle_message(dead(), ELSEWHERE, 0.0)
    quiet(ring)
    times = [when for when, visit in visits(ring, 0.0, 25 * 3600) if visit == StartPushPull(THERE, "b")]
    assert len(times) == pytest.approx(24 * 120, rel=0.1)
    assert 24 * 3600 - 500 < times[-1] <= 24 * 3600 + 60


def test_dead_members_are_notified_every_few_seconds_but_departed_are_not() -> None:
    ring = knowing(2, push_pull_interval=0)
    ring.handle_message(dead("b"), ELSEWHERE, 0.0)
    ring.handle_message(dead("c", by="c"), ELSEWHERE, 0.0)
    run(ring, 0.0, 60.0)
    effects: list[Effect] = [effect for _, effect in run(ring, 60.0, 50.0)]
    assert sent(effects, address(0)) == [dead("b", by="a")] * 10
    assert sent(effects, address(1)) == []


def test_purged_name_returns_only_with_newer_incarnation() -> None:
    ring = knowing(1)
    ring.handle_message(dead(by="b"), THERE, 0.0)
    run(ring, 0.0, 100.0)
    assert [node_state.name for node_state in ring.list_push_pull_members()] == ["a"]  # it is buried
    effects = ring.handle_message(alive(), ELSEWHERE, 100.0)
    assert sent(effects, THERE) == [dead(by="b")]
    assert queued(ring) == [dead(by="b")]  # for nodes that forgot the member and believe the old claim
    ring.handle_message(alive(incarnation=2), THERE, 101.0)
    assert status(ring) is MemberStatus.ALIVE


# --- gossip ---


def test_newly_dead_members_get_gossip_for_half_a_minute_but_departed_do_not() -> None:
    ring = knowing(2, call_interval=1e9, push_pull_interval=0)
    ring.handle_message(dead("b"), ELSEWHERE, 0.0)
    ring.handle_message(dead("c", by="c"), ELSEWHERE, 0.0)
    first = [effect for _, effect in run(ring, 0.0, 3.0)]
    assert dead("b") in sent(first, address(0))
    assert sent(first, address(1)) == []
    run(ring, 3.0, 30.0)
    ring.update_meta(b"news", 33.0)
    assert [effect for _, effect in run(ring, 33.0, 3.0) if sent([effect])] == []


def test_empty_queue_sends_no_gossip() -> None:
    ring = knowing(3)
    assert ring._state.timers.get_due_time("gossip") is None
    ring.update_meta(b"news", 1.0)
    assert ring._state.timers.get_due_time("gossip") == 1.01


def test_each_round_reaches_three_members_and_the_next_follows_after_the_interval() -> None:
    ring = knowing(8, push_pull_interval=0)
    ring.update_meta(b"news", 0.0)
    rounds: dict[float, int] = {}
    for when, effect in run(ring, 0.0, 1.0):
        if alive("a", 2, HERE, meta=b"news") in sent([effect]):
            rounds[when] = rounds.get(when, 0) + 1
    gossiped = [when for when, count in rounds.items() if count == 3]
    assert gossiped[0] == 0.01
    assert gossiped[1] == pytest.approx(0.21)
    assert sum(rounds.values()) == 8
