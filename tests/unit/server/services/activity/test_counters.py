from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import attrs
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.activity.counters import (
    CREATED,
    EVENTS,
    RENEWED,
    REVOKED,
    CertificateEventCounter,
    Labels,
)
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, open_harness

ID = CertificateId("alice", "test", "example.com")
LABELS = ("test", "alice", "example.com", "")


@attrs.frozen
class _Node:
    counters: CertificateEventCounter
    state: ClusterState
    progress: IssuanceStepPublisher


def values(counters: CertificateEventCounter) -> dict[tuple[str, Labels], int]:
    return {
        (event, counts.labels): counts[event] for counts in counters.all_counts() for event in EVENTS if counts[event]
    }


@asynccontextmanager
async def _node(shared: SingleNode, clock: MovableClock | None = None) -> AsyncIterator[_Node]:
    state, progress = ClusterState(shared), IssuanceStepPublisher()
    counters = CertificateEventCounter(shared, state, progress, clock or MovableClock(), CollectorRegistry())
    with state.subscribed(), counters.subscribed():
        async with run_in_background(counters.flush_forever):
            await trio.testing.wait_all_tasks_blocked()
            yield _Node(counters, state, progress)


async def test_events_are_counted_over_the_certificate_lifecycle() -> None:
    async with open_harness() as harness, run_in_background(harness.counters.flush_forever):
        await trio.testing.wait_all_tasks_blocked()
        await harness.certificates.request(ALICE, certificate_params())
        await harness.removal.delete(ID, revoke=True)
        await harness.certificates.request(ALICE, certificate_params(name="n"))
        await trio.testing.wait_all_tasks_blocked()
        assert values(harness.counters)[CREATED, LABELS] == 1
    assert values(harness.counters) == {
        (CREATED, LABELS): 1,
        (REVOKED, LABELS): 1,
        (CREATED, ("test", "alice", "example.com", "n")): 1,
    }


async def test_renewal_count_distinguishes_renewal_from_creation(autojump_clock: trio.testing.MockClock) -> None:
    async with _node(SingleNode()) as node:
        certificate = Certificate(owner="alice", issuer="test", domain="example.com")
        for count in (0, 1, 2):
            node.state.publish_certificate(replace(certificate, renewal_count=count))
            node.progress.publish_step(ID, IssuanceStep.STORED)
        await trio.sleep(2)
        assert values(node.counters) == {(CREATED, LABELS): 1, (RENEWED, LABELS): 2}


async def test_a_burst_costs_two_writes_for_each_certificate(autojump_clock: trio.testing.MockClock) -> None:
    shared = SingleNode()
    async with _node(shared) as node:
        for _ in range(50):
            node.counters.count_event(CREATED, ID)
            node.counters.count_event(REVOKED, ID)
            await trio.sleep(0.01)
        await trio.sleep(1)
        assert values(node.counters) == {(CREATED, LABELS): 50, (REVOKED, LABELS): 50}
        assert shared.get_statistics()["writes"] == 2


async def test_next_leader_continues_counters_on_all_nodes() -> None:
    shared = SingleNode()
    async with _node(shared) as first, _node(shared) as second:
        first.counters.count_event(CREATED, ID)
        await trio.testing.wait_all_tasks_blocked()
        second.counters.count_event(CREATED, ID)
        await trio.testing.wait_all_tasks_blocked()
        assert values(first.counters) == values(second.counters) == {(CREATED, LABELS): 2}


async def test_unwritten_counts_are_added_when_the_node_leads_again(
    autojump_clock: trio.testing.MockClock,
) -> None:
    shared = SingleNode()
    async with _node(shared) as node:
        shared.leading = False
        node.counters.count_event(CREATED, ID)
        await trio.sleep(5)
        assert values(node.counters) == {}
        shared.leading = True
        await trio.sleep(2)
        assert values(node.counters) == {(CREATED, LABELS): 1}


async def test_pending_counts_are_written_at_shutdown() -> None:
    shared = SingleNode()
    async with _node(shared) as node:
        for _ in range(2):
            node.counters.count_event(CREATED, ID)
            await trio.testing.wait_all_tasks_blocked()
    async with _node(shared) as again:
        assert values(again.counters) == {(CREATED, LABELS): 2}


async def test_counters_never_decrease_after_a_leader_change() -> None:
    shared = SingleNode()
    async with _node(shared) as node:
        for text in ('"created":5', '"created":4,"revoked":1'):
            shared.put("counter/x", f'{{"of":["test","alice","example.com",""],"at":1,{text}}}'.encode())
        assert values(node.counters) == {(CREATED, LABELS): 5, (REVOKED, LABELS): 1}


@pytest.mark.parametrize("value", [b"{", b"[]", b'{"of":["a"],"at":1}', b'{"of":["a","b","c","d"],"at":"soon"}'])
async def test_unreadable_counter_is_skipped(value: bytes) -> None:
    shared = SingleNode()
    async with _node(shared) as node:
        shared.put("counter/x", value)
        assert values(node.counters) == {}


async def test_the_counts_of_deleted_certificates_become_sums_that_never_decrease() -> None:
    shared, clock = SingleNode(), MovableClock(datetime(2026, 1, 1, tzinfo=UTC))
    whole = ("test", "alice", "", "")
    async with _node(shared, clock) as node:
        node.state.publish_certificate(Certificate(owner="alice", name="kept"))
        for id in (
            ID,
            CertificateId("alice", "test", "b.example"),
            CertificateId("alice", "test", "a.example", "kept"),
        ):
            node.counters.count_event(CREATED, id)
        node.counters.count_event(REVOKED, ID)
        await trio.testing.wait_all_tasks_blocked()
        clock.at += timedelta(minutes=50)
        await node.counters.aggregate_deleted_certificates()
        assert len(values(node.counters)) == 4
        for _ in range(3):
            clock.at += timedelta(days=9)
            await node.counters.aggregate_deleted_certificates()
            assert values(node.counters) == {
                (CREATED, ("test", "alice", "a.example", "kept")): 1,
                (CREATED, whole): 2,
                (REVOKED, whole): 1,
            }
        assert len(list(shared.items("counter/"))) == 2


@pytest.mark.parametrize("event", EVENTS)
async def test_first_event_increases_an_existing_series(event):
    shared = SingleNode()
    registry = CollectorRegistry()
    counters = CertificateEventCounter(shared, ClusterState(shared), IssuanceStepPublisher(), MovableClock(), registry)
    series = ("acme_manager_certificate_events_total", {"event": event})
    assert registry.get_sample_value(*series) == 0
    counters.count_event(event, ID)
    assert registry.get_sample_value(*series) == 1
