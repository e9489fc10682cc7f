from __future__ import annotations

import pytest

from acme_manager.server.ring.members.membership import SwimMembership
from acme_manager.server.ring.protocol.messages import Ack, IndirectPing, Nack, Ping, SuspectMessage
from acme_manager.server.ring.types import Effect, MemberStatus, SendPacket, SendTcpPing
from tests.unit.server.ring.membership_script import (
    ELSEWHERE,
    HERE,
    THERE,
    VSN,
    address,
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


def step(ring: SwimMembership) -> tuple[float, list[Effect]]:
    """Advance time until a message is sent."""
    while True:
        now = ring.next_deadline()
        effects = ring.tick(now)
        if any(isinstance(effect, SendPacket | SendTcpPing) for effect in effects):
            return now, effects


def probed(ring: SwimMembership) -> tuple[float, Ping, list[Effect]]:
    """Advance time until a member is probed."""
    while True:
        now, effects = step(ring)
        for message in sent(effects):
            if isinstance(message, Ping):
                return now, message, effects


def silent(**knobs: float) -> SwimMembership:
    """Return a state machine that knows "b", "c", "d" and "e", and starts no state exchanges."""
    return knowing(4, push_pull_interval=0, **knobs)


# --- probing ---


def test_every_member_is_probed_once_per_round() -> None:
    ring = silent()
    for _ in range(3):
        targets = []
        for _ in range(4):
            now, ping, _ = probed(ring)
            ring.handle_message(Ack(sequence=ping.sequence), THERE, now)
            targets.append(ping.node)
        assert sorted(targets) == ["b", "c", "d", "e"]


def test_acknowledged_probe_improves_health_and_next_follows_interval() -> None:
    ring = silent()
    ring.handle_message(suspect("a"), THERE, 0.0)
    quiet(ring)
    assert ring.health_score == 1
    now, ping, effects = probed(ring)
    assert sent(effects) == [Ping(sequence=ping.sequence, node=ping.node)]
    ring.handle_message(Ack(sequence=ping.sequence), THERE, now)
    assert ring.health_score == 0
    second, _, _ = probed(ring)
    assert second - now == pytest.approx(2.0)  # the score was 1 when the first began


def test_probe_timeout_triggers_indirect_and_tcp_probes() -> None:
    ring = silent()
    now, ping, _ = probed(ring)
    later, effects = step(ring)
    assert later == now + 0.5
    target = member(ring, ping.node)
    question = IndirectPing(sequence=ping.sequence, target=target.address, node=target.name, nack=True)
    assert sent(effects) == [question] * 3
    relays = {effect.to for effect in effects if isinstance(effect, SendPacket)}
    assert relays == {address(number) for number in range(4)} - {target.address}
    assert effects[-1] == SendTcpPing(target.address, target.name, ping.sequence, now + 1.0)


def test_relayed_ack_completes_probe() -> None:
    ring = silent()
    now, ping, _ = probed(ring)
    step(ring)
    ring.handle_message(Ack(sequence=ping.sequence), ELSEWHERE, now + 0.9)
    probed(ring)
    assert (status(ring, ping.node), ring.health_score) == (MemberStatus.ALIVE, 0)


def test_late_udp_ack_shows_that_udp_is_not_blocked() -> None:
    ring = silent()
    now, ping, _ = probed(ring)
    step(ring)
    ring.handle_tcp_ack(ping.sequence, now + 0.8)
    assert ring.count_tcp_only_acks(ping.node) == 1
    ring.handle_message(Ack(sequence=ping.sequence), ELSEWHERE, now + 0.9)
    assert ring.count_tcp_only_acks(ping.node) == 0


def test_tcp_ack_completes_probe_and_is_counted() -> None:
    ring = silent()
    now, ping, _ = probed(ring)
    step(ring)
    ring.handle_tcp_ack(ping.sequence + 1, now + 0.8)
    ring.handle_tcp_ack(ping.sequence, now + 0.9)
    probed(ring)
    assert status(ring, ping.node) is MemberStatus.ALIVE
    counts = ring.statistics()["membership"]
    assert (counts["probes_by_tcp"], counts["probes_failed"]) == (1, 0)


def test_ack_with_wrong_sequence_is_ignored() -> None:
    ring = silent()
    now, ping, _ = probed(ring)
    ring.handle_message(Ack(sequence=ping.sequence - 1), THERE, now)
    step(ring)
    probed(ring)
    assert status(ring, ping.node) is MemberStatus.SUSPECT


@pytest.mark.parametrize(("nacks", "score"), [(0, 3), (1, 2), (3, 0), (7, 0)])
def test_silent_relays_worsen_local_health(nacks: int, score: int) -> None:
    ring = silent()
    now, ping, _ = probed(ring)
    step(ring)
    for _ in range(nacks):
        ring.handle_message(Nack(sequence=ping.sequence), ELSEWHERE, now + 0.8)
    probed(ring)
    assert status(ring, ping.node) is MemberStatus.SUSPECT
    assert suspect(ping.node, by="a") in [*queued(ring)]
    assert ring.health_score == score


def test_without_relays_a_failure_costs_one_point() -> None:
    ring = knowing(1, push_pull_interval=0)
    probed(ring)
    step(ring)
    probed(ring)
    assert (status(ring), ring.health_score) == (MemberStatus.SUSPECT, 1)


def test_ping_to_suspect_carries_the_suspicion() -> None:
    ring = knowing(1, push_pull_interval=0)
    ring.handle_message(suspect(), ELSEWHERE, 0.0)
    quiet(ring)
    _, ping, effects = probed(ring)
    assert sent(effects) == [ping, suspect(by="a")]


def test_member_that_reasserts_alive_during_probe_is_not_suspected() -> None:
    ring = knowing(1, push_pull_interval=0)
    now, _, _ = probed(ring)
    ring.handle_message(alive(incarnation=2), THERE, now)
    quiet(ring)
    step(ring)
    probed(ring)
    assert status(ring) is MemberStatus.ALIVE


@pytest.mark.parametrize("by", ["b", "c"])
def test_dead_and_departed_members_are_not_probed(by: str) -> None:
    ring = knowing(1, push_pull_interval=0)
    ring.handle_message(dead(by=by), ELSEWHERE, 0.0)
    quiet(ring)
    messages = [message for _, effect in run(ring, 0.0, 60.0) for message in sent([effect])]
    assert not any(isinstance(message, Ping) for message in messages)


def test_an_unhealthy_node_probes_less_often_and_its_score_has_a_limit() -> None:
    ring = silent()
    for incarnation in range(1, 20):
        ring.handle_message(suspect("a", incarnation), THERE, 0.0)
    quiet(ring)
    assert ring.health_score == 7
    first, _, _ = probed(ring)
    second, _, _ = probed(ring)
    assert second - first == pytest.approx(8.0)


def test_local_process_stall_causes_no_suspicion() -> None:
    ring = silent()
    ring.handle_message(suspect("b"), ELSEWHERE, 0.0)
    now, ping, _ = probed(ring)
    woken = now + 120
    ring.tick(woken)
    assert {listed.status for listed in ring.list_members()} == {MemberStatus.ALIVE, MemberStatus.SUSPECT}
    assert (ring.statistics()["membership"]["pauses"], ring.health_score) == (1, 1)
    ring.handle_message(Ack(sequence=ping.sequence), THERE, woken)  # it had been waiting in the socket
    ring.handle_message(alive("b", 2, address(0)), THERE, woken)
    run(ring, woken, 1.4)
    assert {listed.status for listed in ring.list_members()} == {MemberStatus.ALIVE}


# --- answering ---


@pytest.mark.parametrize("node", ["", "a"])
def test_ping_is_acknowledged_to_its_source(node: str) -> None:
    ring = core()
    quiet(ring)
    effects = ring.handle_message(Ping(sequence=7, node=node), THERE, 0.0)
    assert sent(effects, THERE) == [Ack(sequence=7)]


def test_ping_for_another_node_is_ignored() -> None:
    assert core().handle_message(Ping(sequence=7, node="x"), THERE, 0.0) == []


def test_a_ping_may_name_another_address_for_the_answer() -> None:
    ring = core()
    quiet(ring)
    assert sent(ring.handle_message(Ping(sequence=7, source=ELSEWHERE), THERE, 0.0), ELSEWHERE) == [Ack(sequence=7)]


def test_news_travel_with_an_answer() -> None:
    ring = core()
    effects = ring.handle_message(Ping(sequence=7), THERE, 0.0)
    assert sent(effects) == [Ack(sequence=7), alive("a", address=HERE, meta=b"ours", vsn=VSN)]


# --- relaying ---


def relayed(**more: object) -> tuple[SwimMembership, Ping]:
    """A core that has just passed a ping on."""
    ring = core(push_pull_interval=0)
    quiet(ring)
    question = IndirectPing(sequence=7, target=ELSEWHERE, node="x", nack=True, **more)  # type: ignore[arg-type]
    [ping] = sent(ring.handle_message(question, THERE, 0.0), ELSEWHERE)
    assert isinstance(ping, Ping)
    assert (ping.node, ping.sequence != 7) == ("x", True)
    return ring, ping


def test_a_relay_passes_the_answer_on_under_the_number_of_who_asked() -> None:
    ring, ping = relayed()
    effects = ring.handle_message(Ack(sequence=ping.sequence), ELSEWHERE, 0.4)
    assert sent(effects, THERE) == [Ack(sequence=7)]
    assert ring.handle_message(Ack(sequence=ping.sequence), ELSEWHERE, 0.4) == []
    assert [effect for _, effect in run(ring, 0.4, 3.0) if sent([effect])] == []


def test_relay_reports_an_unanswered_probe() -> None:
    ring, ping = relayed()
    messages = [(now, message) for now, effect in run(ring, 0.0, 3.0) for message in sent([effect], THERE)]
    assert [message for _, message in messages] == [Nack(sequence=7)]
    assert all(now == 0.5 for now, _ in messages)
    assert ring.handle_message(Ack(sequence=ping.sequence), ELSEWHERE, 3.0) == []


def test_a_relay_answers_to_the_address_it_was_given() -> None:
    ring, ping = relayed(source=("10.0.0.77", 1))
    effects = ring.handle_message(Ack(sequence=ping.sequence), ELSEWHERE, 0.1)
    assert sent(effects, ("10.0.0.77", 1)) == [Ack(sequence=7)]


def test_relays_under_way_are_bounded() -> None:
    ring = core(max_relays=5)
    for number in range(9):
        ring.handle_message(IndirectPing(sequence=number, target=ELSEWHERE, node="x"), THERE, 0.0)
    counts = ring.statistics()["membership"]
    assert (counts["relays"], counts["relays_dropped"]) == (5, 4)


def test_an_accusation_of_ours_names_us() -> None:
    ring = knowing(1, push_pull_interval=0)
    probed(ring)
    step(ring)
    probed(ring)
    [accusation] = queued(ring)
    assert accusation == SuspectMessage(incarnation=1, node="b", by="a")


def test_a_suspect_gets_its_time_again_after_a_process_stood_still() -> None:
    ring = silent()
    ring.handle_message(suspect("b"), ELSEWHERE, 0.0)
    woken = 100.0
    ring.tick(woken)
    due = ring._state.timers.get_due_time(("suspicion", "b"))
    assert due == woken + 24.0


def test_an_answered_probe_leaves_nothing_to_wake_up_for() -> None:
    ring = silent()
    now, ping, _ = probed(ring)
    ring.handle_message(Ack(sequence=ping.sequence), THERE, now)
    assert ring._state.timers.get_due_time("probe timeout") is None
