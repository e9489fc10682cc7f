from __future__ import annotations

import pytest

from acme_manager.server.ring.members.rules import MAX_INCARNATION
from acme_manager.server.ring.protocol.messages import AliveMessage, UnreadableCompoundPart, User
from acme_manager.server.ring.protocol.meta import ClusterOrigin, encode_meta
from acme_manager.server.ring.types import (
    ForeignNodeSeen,
    MemberClaimRejected,
    MemberStatus,
    MemberStatusChanged,
    StartPushPull,
    UserMessageReceived,
)
from tests.unit.server.ring.membership_script import (
    ELSEWHERE,
    HERE,
    THERE,
    VSN,
    alive,
    core,
    dead,
    knowing,
    member,
    queued,
    quiet,
    run,
    sent,
    status,
    suspect,
)

# --- alive ---


def test_an_unknown_member_joins_and_is_passed_on() -> None:
    ring = core()
    effects = ring.handle_message(alive(meta=b"theirs"), THERE, 3.0)
    assert effects == [MemberStatusChanged(member(ring), None)]
    assert member(ring).since == 3.0
    assert alive(meta=b"theirs") in queued(ring)


def test_a_member_without_an_incarnation_is_not_let_in() -> None:
    ring = core()
    assert ring.handle_message(alive(incarnation=0), THERE, 0.0) == []
    assert status(ring) is None


@pytest.mark.parametrize("incarnation", [0, 1])
def test_stale_alive_message_changes_nothing(incarnation: int) -> None:
    ring = knowing(1)
    assert ring.handle_message(alive(incarnation=incarnation, meta=b"other"), THERE, 1.0) == []
    assert member(ring).meta == b""
    assert queued(ring) == []


def test_newer_metadata_is_applied_and_reported() -> None:
    ring = knowing(1)
    [change] = ring.handle_message(alive(incarnation=2, meta=b"new"), THERE, 1.0)
    assert change == MemberStatusChanged(member(ring), MemberStatus.ALIVE)
    assert (member(ring).meta, member(ring).since) == (b"new", 0.0)


def test_new_incarnation_alone_is_gossiped_without_event() -> None:
    ring = knowing(1)
    assert ring.handle_message(alive(incarnation=2), THERE, 1.0) == []
    assert queued(ring) == [alive(incarnation=2)]


@pytest.mark.parametrize(
    ("vsn", "reason"),
    [
        (bytes((0, 5, 2, 0, 0, 0)), "its protocol versions are invalid: 0 to 5"),
        (bytes((3, 2, 2, 0, 0, 0)), "its protocol versions are invalid: 3 to 2"),
        (
            bytes((3, 5, 3, 0, 0, 0)),
            "it speaks protocol version 3 and accepts 3 to 5, this node speaks 2 and accepts 1 to 5",
        ),
        (
            bytes((1, 5, 2, 2, 5, 5)),
            "it speaks delegate version 5 and accepts 2 to 5, this node speaks 0 and accepts 0 to 0",
        ),
    ],
)
def test_member_with_incompatible_protocol_is_rejected(vsn: bytes, reason: str) -> None:
    ring = core()
    assert ring.handle_message(alive(vsn=vsn), THERE, 0.0) == [MemberClaimRejected("b", reason, THERE)]
    assert status(ring) is None


@pytest.mark.parametrize("vsn", [bytes((1, 5, 5, 0, 7, 0)), bytes((1, 2, 2, 0, 0, 0)), bytes((2, 255, 2, 0, 255, 0))])
def test_overlapping_version_ranges_are_accepted(vsn: bytes) -> None:
    ring = core()
    ring.handle_message(alive(vsn=vsn), THERE, 0.0)
    assert member(ring).vsn == vsn


def test_node_with_serf_versions_accepts_serf_and_rejects_default_nodes() -> None:
    ring = core(delegate_version=5)
    assert ring.list_push_pull_members()[0].vsn == bytes((1, 5, 2, 2, 5, 5))
    ring.handle_message(alive("serf", vsn=bytes((1, 5, 2, 2, 5, 5))), THERE, 0.0)
    ring.handle_message(alive("other", vsn=VSN), THERE, 0.0)
    assert (status(ring, "serf"), status(ring, "other")) == (MemberStatus.ALIVE, None)


@pytest.mark.parametrize("kind", [alive, suspect, dead])
def test_incarnation_too_high_to_refute_is_ignored(kind: type) -> None:
    ring = knowing(1)
    for node in ("a", "b"):
        ring.handle_message(kind(node=node, incarnation=MAX_INCARNATION + 1), THERE, 0.0)
    assert [listed.incarnation for listed in ring.list_members()] == [1, 1]


# --- whose name it is ---


@pytest.mark.parametrize("state", [MemberStatus.ALIVE, MemberStatus.SUSPECT])
def test_name_in_use_cannot_be_taken(state: MemberStatus) -> None:
    ring = knowing(1)
    if state is MemberStatus.SUSPECT:
        ring.handle_message(suspect(), ELSEWHERE, 0.0)
    [refused] = ring.handle_message(alive(incarnation=9, address=ELSEWHERE), ELSEWHERE, 1.0)
    assert isinstance(refused, MemberClaimRejected)
    assert "conflicting address" in refused.reason
    assert (member(ring).address, member(ring).incarnation, status(ring)) == (THERE, 1, state)


def test_the_name_of_a_member_that_left_may_be_taken_at_once() -> None:
    ring = knowing(1)
    ring.handle_message(dead(by="b"), THERE, 0.0)
    ring.handle_message(alive(incarnation=2, address=ELSEWHERE), ELSEWHERE, 0.0)
    assert (status(ring), member(ring).address) == (MemberStatus.ALIVE, ELSEWHERE)


def test_dead_member_name_is_reusable_immediately_unless_configured() -> None:
    for knobs, later, expected in (
        ({}, 0.0, ELSEWHERE),
        ({"dead_reclaim": 9.0}, 8.0, THERE),
        ({"dead_reclaim": 9.0}, 9.0, ELSEWHERE),
    ):
        ring = knowing(1, **knobs)
        ring.handle_message(dead(), ELSEWHERE, 0.0)
        ring.handle_message(alive(incarnation=2, address=ELSEWHERE), ELSEWHERE, later)
        assert member(ring).address == expected


def test_node_reusing_name_with_old_incarnation_is_sent_current_one() -> None:
    ring = knowing(1)
    ring.handle_message(dead(incarnation=7), ELSEWHERE, 0.0)
    effects = ring.handle_message(alive(address=ELSEWHERE), ELSEWHERE, 0.0)
    assert sent(effects, ELSEWHERE) == [dead(incarnation=7, by="a")]
    assert member(ring).incarnation == 7


def test_a_second_node_with_our_name_does_not_make_us_raise_our_incarnation() -> None:
    ring = core()
    [refused] = ring.handle_message(alive("a", incarnation=5, address=ELSEWHERE), ELSEWHERE, 0.0)
    assert isinstance(refused, MemberClaimRejected)
    assert member(ring, "a").incarnation == 1


# --- suspect and dead ---


@pytest.mark.parametrize("message", [suspect("x"), dead("x")])
def test_accusation_of_unknown_member_is_ignored(message: object) -> None:
    ring = core()
    quiet(ring)
    assert ring.handle_message(message, THERE, 0.0) == []  # type: ignore[arg-type]
    assert (len(ring.list_members()), queued(ring)) == (1, [])


@pytest.mark.parametrize("kind", [suspect, dead])
def test_accusation_of_earlier_incarnation_is_ignored(kind: type) -> None:
    ring = knowing(1)
    ring.handle_message(alive(incarnation=3), THERE, 0.0)
    quiet(ring)
    assert ring.handle_message(kind(incarnation=2), ELSEWHERE, 0.0) == []
    assert (status(ring), queued(ring)) == (MemberStatus.ALIVE, [])


def test_an_accusation_starts_a_suspicion_that_ends_in_death() -> None:
    ring = knowing(3)
    [change] = ring.handle_message(suspect(), ELSEWHERE, 0.0)
    assert change == MemberStatusChanged(member(ring), MemberStatus.ALIVE)
    assert queued(ring) == [suspect()]
    ring.handle_message(suspect(by="d"), ELSEWHERE, 0.0)
    due = ring._state.timers.get_due_time(("suspicion", "b"))
    assert due is not None
    assert due == pytest.approx(11.381)  # of 4 to 24 s, one of two confirmations
    changes = [effect for _, effect in run(ring, 0.0, due) if isinstance(effect, MemberStatusChanged)]
    assert MemberStatusChanged(member(ring), MemberStatus.SUSPECT) in changes
    assert status(ring) is MemberStatus.DEAD


def test_a_second_accuser_counts_once_and_is_passed_on_once() -> None:
    ring = knowing(3)
    ring.handle_message(suspect(by="c"), ELSEWHERE, 0.0)
    for _ in range(2):
        quiet(ring)
        assert ring.handle_message(suspect(by="d"), ELSEWHERE, 0.0) == []
    assert queued(ring) == []


def test_a_refuted_suspicion_is_over() -> None:
    ring = knowing(1)
    ring.handle_message(suspect(), ELSEWHERE, 0.0)
    [change] = ring.handle_message(alive(incarnation=2), THERE, 1.0)
    assert change == MemberStatusChanged(member(ring), MemberStatus.SUSPECT)
    assert ring._state.timers.get_due_time(("suspicion", "b")) is None


def test_alive_at_suspected_incarnation_does_not_refute() -> None:
    ring = knowing(1)
    ring.handle_message(suspect(), ELSEWHERE, 0.0)
    ring.handle_message(alive(), THERE, 1.0)
    assert status(ring) is MemberStatus.SUSPECT


@pytest.mark.parametrize(("by", "expected"), [("c", MemberStatus.DEAD), ("b", MemberStatus.LEFT)])
def test_self_reported_death_means_left(by: str, expected: MemberStatus) -> None:
    ring = knowing(1)
    [change] = ring.handle_message(dead(by=by), ELSEWHERE, 2.0)
    assert change == MemberStatusChanged(member(ring), MemberStatus.ALIVE)
    assert (status(ring), queued(ring)) == (expected, [dead(by=by)])
    assert ring.handle_message(dead(by="d"), ELSEWHERE, 3.0) == []


def test_leave_message_after_death_still_counts() -> None:
    ring = knowing(1)
    ring.handle_message(dead(), ELSEWHERE, 0.0)
    ring.handle_message(dead(by="b"), THERE, 0.0)
    assert status(ring) is MemberStatus.LEFT


@pytest.mark.parametrize("by", ["c", "b"])
def test_stale_alive_for_dead_member_is_answered_with_its_death(by: str) -> None:
    ring = knowing(1)
    ring.handle_message(dead(by=by), ELSEWHERE, 0.0)
    effects = ring.handle_message(alive(), THERE, 1.0)
    assert sent(effects, THERE) == [dead(by="a" if by == "c" else "b")]
    assert status(ring) is not MemberStatus.ALIVE


def test_revived_member_triggers_state_exchange() -> None:
    ring = knowing(1)
    ring.handle_message(dead(), ELSEWHERE, 0.0)
    effects = ring.handle_message(alive(incarnation=2), THERE, 5.0)
    assert effects == [MemberStatusChanged(member(ring), MemberStatus.DEAD), StartPushPull(THERE, "b")]
    ring.handle_message(dead(incarnation=2), ELSEWHERE, 6.0)
    secondhand = ring.handle_message(alive(incarnation=3), ELSEWHERE, 7.0)
    assert secondhand == [MemberStatusChanged(member(ring), MemberStatus.DEAD)]


# --- about ourselves ---


@pytest.mark.parametrize("message", [suspect("a"), dead("a"), dead("a", by="a"), alive("a", address=HERE, meta=b"no")])
def test_false_claim_about_local_node_is_refuted_to_all_and_to_sender(message: object) -> None:
    ring = core()
    effects = ring.handle_message(message, THERE, 0.0)  # type: ignore[arg-type]
    [refutation] = sent(effects, THERE)
    assert refutation == AliveMessage(incarnation=2, node="a", address=HERE, meta=b"ours", vsn=VSN)
    assert queued(ring) == [refutation]
    assert ring.health_score == 1
    assert status(ring, "a") is MemberStatus.ALIVE


def test_a_refutation_beats_the_accusation_it_answers() -> None:
    ring = core()
    ring.handle_message(dead("a", incarnation=41), THERE, 0.0)
    assert member(ring, "a").incarnation == 42


def test_correct_claim_about_local_node_is_not_refuted() -> None:
    ring = core(meta=b"")
    assert ring.handle_message(alive("a", address=HERE), THERE, 0.0) == []
    assert (member(ring, "a").incarnation, ring.health_score) == (1, 0)


def test_a_late_accusation_is_answered_without_a_new_incarnation() -> None:
    ring = core()
    ring.handle_message(suspect("a"), THERE, 0.0)
    effects = ring.handle_message(suspect("a"), ELSEWHERE, 1.0)
    [again] = sent(effects, ELSEWHERE)
    assert isinstance(again, AliveMessage)
    assert (again.incarnation, member(ring, "a").incarnation, ring.health_score) == (2, 2, 1)


def test_only_changed_metadata_is_announced_with_new_incarnation() -> None:
    ring = core()
    quiet(ring)
    [change] = ring.update_meta(b"changed", 1.0)
    assert change == MemberStatusChanged(member(ring, "a"), MemberStatus.ALIVE)
    assert queued(ring) == [alive("a", incarnation=2, address=HERE, meta=b"changed")]
    assert ring.update_meta(b"changed", 2.0) == []


# --- leaving ---


def test_leave_completes_after_enough_retransmits() -> None:
    ring = knowing(3)
    assert not ring.has_left()
    ring.leave(0.0)
    assert queued(ring) == [dead("a", by="a")]
    assert not ring.has_left()
    goodbyes = [message for _, effect in run(ring, 0.0, 0.3) for message in sent([effect])]
    assert goodbyes.count(dead("a", by="a")) == 8
    assert ring.has_left()


def test_leaving_single_node_ring_completes_immediately() -> None:
    ring = core()
    ring.leave(0.0)
    assert ring.has_left()


def test_leaving_node_stops_refuting_and_probing() -> None:
    ring = knowing(2)
    ring.leave(0.0)
    for message in (suspect("a"), dead("a"), alive("a", incarnation=5, address=HERE)):
        assert ring.handle_message(message, THERE, 0.0) == []
    assert status(ring, "a") is MemberStatus.LEFT
    happened = run(ring, 0.0, 100.0)
    assert {type(message).__name__ for _, effect in happened for message in sent([effect])} == {"DeadMessage"}
    assert not any(isinstance(effect, StartPushPull) for _, effect in happened)


# --- forgetting ---


def test_dead_member_can_be_marked_as_left() -> None:
    ring = knowing(1)
    ring.handle_message(dead(), ELSEWHERE, 0.0)
    [change] = ring.forget_dead_member("b", 1.0)
    assert change == MemberStatusChanged(member(ring), MemberStatus.DEAD)
    assert (status(ring), queued(ring)) == (MemberStatus.LEFT, [dead(by="b")])


@pytest.mark.parametrize("name", ["a", "b", "nobody"])
def test_only_dead_members_can_be_forgotten(name: str) -> None:
    ring = knowing(1)
    assert ring.forget_dead_member(name, 1.0) == []
    assert status(ring) is MemberStatus.ALIVE


@pytest.mark.exhaustive
def test_dead_members_are_listed_for_a_day_and_departed_for_five_minutes() -> None:
    ring = knowing(2, probe_interval=5.0, call_interval=600.0)  # a day of every second takes seconds
    ring.handle_message(dead("b"), ELSEWHERE, 0.0)
    ring.handle_message(dead("c", by="c"), ELSEWHERE, 0.0)
    times = {}
    for now in (299, 301, 24 * 3600 - 9, 24 * 3600 + 9):
        ring.tick(ring.next_deadline())
        run(ring, ring._now, now - ring._now)
        times[now] = {listed.name for listed in ring.list_members()} - {"a"}
    assert times == {299: {"b", "c"}, 301: {"b"}, 24 * 3600 - 9: {"b"}, 24 * 3600 + 9: set()}


# --- user messages and garbage ---


def test_user_message_is_delivered() -> None:
    ring = core()
    assert ring.handle_message(User(b"\x01x"), THERE, 0.0) == [UserMessageReceived(b"\x01x", THERE)]


def test_an_unreadable_part_is_counted() -> None:
    ring = core()
    assert ring.handle_message(UnreadableCompoundPart("why"), THERE, 0.0) == []
    assert ring.statistics()["membership"]["unreadable"] == 1


def test_a_user_message_reaches_others_and_the_newest_of_a_key_wins() -> None:
    ring = knowing(1)
    assert ring.broadcast("key", b"old", 0.0)
    assert ring.broadcast("key", b"new", 0.0)
    messages = [message for _, effect in run(ring, 0.0, 3.0) for message in sent([effect], THERE)]
    assert [message for message in messages if isinstance(message, User)] == [User(b"new")] * 8


def test_a_user_message_that_no_datagram_holds_is_refused() -> None:
    ring = knowing(1)
    assert not ring.broadcast("key", bytes(60_001), 0.0)
    assert ring.broadcast("key", bytes(60_000), 0.0)
    assert ring.statistics()["membership"]["user_refused"] == 1


def test_single_node_queues_no_gossip() -> None:
    ring = core()
    assert ring.broadcast("key", b"x", 0.0)
    assert ring.statistics()["queue"]["length"] == 1  # that we are here


def test_unknown_names_use_bounded_memory() -> None:
    ring = core(max_members=10)
    for number in range(50):
        ring.handle_message(alive(f"n{number}", address=("10.1.0.1", number + 1)), THERE, 0.0)
    assert len(ring.list_members()) == 10
    assert ring.statistics()["membership"]["refused"] == 41
    assert ring.statistics()["queue"]["length"] <= 10


def test_longest_dead_members_are_evicted_for_live_members() -> None:
    ring = core(max_members=3)
    for node, now in (("b", 0.0), ("c", 40.0)):
        ring.handle_message(alive(node), THERE, now)
        ring.handle_message(dead(node), THERE, now)
        run(ring, now, 40.0)  # then it is buried
    ring.handle_message(alive("d"), THERE, 80.0)
    assert {listed.name for listed in ring.list_members()} == {"a", "c", "d"}


def test_statistics_report_members_and_queues() -> None:
    ring = knowing(3)
    ring.handle_message(suspect("b"), ELSEWHERE, 0.0)
    ring.handle_message(dead("c", by="d"), ELSEWHERE, 0.0)
    figures = ring.statistics()
    assert figures["members"] == {"alive": 2, "suspect": 1, "dead": 1, "left": 0}
    assert figures["queue"]["length"] == 2
    assert figures["queue"]["bytes"] > 40
    assert (figures["membership"]["suspicions"], figures["membership"]["deaths"]) == (1, 1)


# --- another cluster ---

OURS, THEIRS = (encode_meta("", ClusterOrigin(storage, joined=True)) for storage in ("ours", "theirs"))


def test_a_node_of_another_cluster_is_no_member_whatever_its_name_is() -> None:
    ring = knowing(1)
    ring.update_meta(OURS, 0.0)
    [met] = ring.handle_message(alive(incarnation=9, address=ELSEWHERE, meta=THEIRS), ELSEWHERE, 1.0)
    assert isinstance(met, ForeignNodeSeen)
    assert (member(ring).address, member(ring).incarnation) == (THERE, 1)
    [met] = ring.handle_message(
        alive(incarnation=9, node=ring.list_push_pull_members()[0].name, address=ELSEWHERE, meta=THEIRS), THERE, 1.0
    )
    assert isinstance(met, ForeignNodeSeen)
    assert ring.list_push_pull_members()[0].incarnation == 2  # nothing to refute


def test_member_that_moved_to_another_cluster_counts_as_left() -> None:
    ring = knowing(5)
    ring.update_meta(OURS, 0.0)
    changed, met = ring.handle_message(alive(incarnation=1, meta=THEIRS), THERE, 1.0)
    assert isinstance(changed, MemberStatusChanged)
    assert isinstance(met, ForeignNodeSeen)
    assert status(ring) is MemberStatus.LEFT
