"""Change signals for web pages, by topic, owner and sequence number."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import attrs
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.activity.signals import CLUSTER, ISSUERS, UiChangeNotifier
from acme_manager.server.services.issuers.health import IssuerHealthRegistry
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import SingleNode
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.services.harness import ALICE, FixedClock
from tests.unit.server.services.monitoring.catalogue.harness import certificate


class Growing(SingleNode):
    def __init__(self) -> None:
        super().__init__()
        self.more: list[dict[str, Any]] = []

    def describe_members(self) -> Any:
        return [*super().describe_members(), *self.more]


@attrs.frozen
class Bench:
    cluster: Growing
    state: ClusterState
    findings: IssuerHealthRegistry
    signals: UiChangeNotifier

    async def changed_topics(self, since: int, owner: str | None) -> set[str]:
        return (await self.signals.wait_for_changed_topics(since, owner, 0))[1]


@contextmanager
def open_bench() -> Iterator[Bench]:
    cluster, findings = Growing(), IssuerHealthRegistry(FixedClock(), CollectorRegistry())
    state = ClusterState(cluster)
    signals = UiChangeNotifier(state, cluster, findings)
    with state.subscribed(), signals.subscribed():
        yield Bench(cluster, state, findings, signals)


async def test_changes_are_signalled_by_topic_to_administrators_and_the_owner() -> None:
    with open_bench() as bench:
        changes: tuple[tuple[Callable[[], object], str], ...] = (
            (partial(bench.state.publish_certificate, certificate("a.example", "alice")), "certificates"),
            (partial(bench.cluster.put, "attempt/alice/le/a.example", b"[]"), "attempts"),
            (partial(bench.cluster.put, "report/alice/web-1", b"{}"), "reports"),
            (partial(bench.cluster.remove, "attempt/alice/le/a.example"), "attempts"),
        )
        for change, topic in changes:
            since = bench.signals.next_sequence_number()
            change()
            assert topic in await bench.changed_topics(since, None)
            assert topic in await bench.changed_topics(since, "alice")
            assert await bench.changed_topics(since, "bob") == await bench.changed_topics(since, "alic") == set()


async def test_change_without_an_owner_is_signalled_to_all_viewers() -> None:
    with open_bench() as bench:
        since = bench.signals.next_sequence_number()
        bench.state.tokens.put(ALICE.id, ALICE)
        bench.cluster.put("audit/1", b"{}")
        assert (
            await bench.changed_topics(since, None) == await bench.changed_topics(since, "bob") == {"tokens", "audit"}
        )
        assert await bench.changed_topics(bench.signals.next_sequence_number(), None) == set()
        assert await bench.changed_topics(bench.signals.next_sequence_number() + 5, None) == set()


async def test_waiter_wakes_on_a_relevant_change_or_at_timeout(
    autojump_clock: MockClock,
) -> None:
    with open_bench() as bench:
        woken = list[tuple[float, set[str]]]()

        async def follow(owner: str) -> None:
            _, topics = await bench.signals.wait_for_changed_topics(bench.signals.next_sequence_number(), owner, 15)
            woken.append((trio.current_time(), topics))

        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, "alice")
            nursery.start_soon(follow, "bob")
            await trio.sleep(5)
            bench.state.publish_certificate(certificate("a.example", "alice"))
        assert [(at - began, topics) for at, topics in woken] == [(5, {"certificates"}), (15, set())]


async def test_an_orderly_stop_ends_every_wait() -> None:
    with open_bench() as bench, trio.fail_after(WAIT_TIMEOUT_SECONDS):
        stopping = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.signals.close_when, stopping)
            for owner in (None, "alice"):
                nursery.start_soon(
                    bench.signals.wait_for_changed_topics, bench.signals.next_sequence_number(), owner, 1000
                )
            await wait_all_tasks_blocked()
            stopping.set()
        assert bench.signals.closed
        assert await bench.signals.wait_for_changed_topics(
            since := bench.signals.next_sequence_number(), None, 1000
        ) == (since, set())


async def test_members_and_issuers_are_polled_every_second(autojump_clock: MockClock) -> None:
    async def keep_page_open() -> None:
        while True:
            await bench.signals.wait_for_changed_topics(bench.signals.next_sequence_number(), None, 15)

    with open_bench() as bench:
        async with run_in_background(bench.signals.poll_cluster_and_issuers_forever) as nursery:
            nursery.start_soon(keep_page_open)
            await trio.sleep(3)
            since = bench.signals.next_sequence_number()
            assert await bench.changed_topics(0, None) == set()
            bench.cluster.more.append({"name": "node-9", "state": "ACTIVE", "voter": True})
            await trio.sleep(1.5)
            assert await bench.changed_topics(since, "bob") == {CLUSTER}
            since = bench.signals.next_sequence_number()
            bench.findings.record_check("le", IssuerUnavailable("away"))
            await trio.sleep(1.5)
            assert await bench.changed_topics(since, None) == {ISSUERS}


async def test_members_are_polled_only_for_open_pages(autojump_clock: MockClock) -> None:
    async def add_member_later() -> None:
        await trio.sleep(10)
        bench.cluster.more.append({"name": "node-9", "state": "ACTIVE", "voter": True})

    with open_bench() as bench:
        async with run_in_background(bench.signals.poll_cluster_and_issuers_forever) as nursery:
            await add_member_later()
            assert trio.lowlevel.current_statistics().seconds_to_next_deadline > 1
            since = int(bench.signals.cursor.partition("-")[2])
            assert (await bench.signals.wait_for_changed_topics(since, None, 15))[1] == set()
            nursery.start_soon(add_member_later)
            assert (await bench.signals.wait_for_changed_topics(since, None, 11.5))[1] == {CLUSTER}


async def test_member_update_between_two_polls_is_not_missed() -> None:
    with open_bench() as bench:
        since = bench.signals.next_sequence_number()
        bench.cluster.put("member/node-2/fetches", b"[]")
        assert await bench.changed_topics(since, None) == set()
        bench.cluster.put("member/node-2/node", b"joining")
        assert await bench.changed_topics(since, "bob") == {CLUSTER}


async def test_marks_of_another_process_differ() -> None:
    with open_bench() as first, open_bench() as other:
        assert first.signals.cursor != first.signals.cursor
        assert first.signals.epoch != other.signals.epoch
