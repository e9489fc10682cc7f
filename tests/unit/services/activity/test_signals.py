"""What pages are told has changed: which topic, whose, and since when."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import attrs
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.errors import IssuerUnavailable
from acme_manager.services.activity.signals import CLUSTER, ISSUERS, UiChangeNotifier
from acme_manager.services.issuers.health import IssuerHealthRegistry
from acme_manager.services.state.state import ClusterState
from acme_manager.util.concurrency import run_in_background
from tests.fakes.single_node import SingleNode
from tests.parts.program import PATIENCE
from tests.unit.services.cataloguing import certificate
from tests.unit.services.world import ALICE, FixedClock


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

    async def told(self, known: int, owner: str | None) -> set[str]:
        return (await self.signals.wait_for_changed_topics(known, owner, 0))[1]


@contextmanager
def open_bench() -> Iterator[Bench]:
    cluster, findings = Growing(), IssuerHealthRegistry(FixedClock(), CollectorRegistry())
    state = ClusterState(cluster)
    signals = UiChangeNotifier(state, cluster, findings)
    with state.subscribed(), signals.subscribed():
        yield Bench(cluster, state, findings, signals)


async def test_changes_are_told_by_topic_to_administrators_and_to_their_owner_alone() -> None:
    with open_bench() as bench:
        changes: tuple[tuple[Callable[[], object], str], ...] = (
            (partial(bench.state.publish_certificate, certificate("a.example", "alice")), "certificates"),
            (partial(bench.cluster.put, "attempt/alice/le/a.example", b"[]"), "attempts"),
            (partial(bench.cluster.put, "report/alice/web-1", b"{}"), "reports"),
            (partial(bench.cluster.remove, "attempt/alice/le/a.example"), "attempts"),
        )
        for change, topic in changes:
            known = bench.signals.next_sequence_number()
            change()
            assert topic in await bench.told(known, None)
            assert topic in await bench.told(known, "alice")
            assert await bench.told(known, "bob") == await bench.told(known, "alic") == set()


async def test_what_belongs_to_nobody_is_told_to_everybody() -> None:
    with open_bench() as bench:
        known = bench.signals.next_sequence_number()
        bench.state.tokens.put(ALICE.id, ALICE)
        bench.cluster.put("audit/1", b"{}")
        assert await bench.told(known, None) == await bench.told(known, "bob") == {"tokens", "audit"}
        assert await bench.told(bench.signals.next_sequence_number(), None) == set()
        assert await bench.told(bench.signals.next_sequence_number() + 5, None) == set()


async def test_whoever_waits_is_woken_by_what_concerns_them_and_at_the_latest_in_time(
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
    with open_bench() as bench, trio.fail_after(PATIENCE):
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
            known := bench.signals.next_sequence_number(), None, 1000
        ) == (known, set())


async def test_members_and_issuers_are_looked_at_every_second(autojump_clock: MockClock) -> None:
    with open_bench() as bench:
        async with run_in_background(bench.signals.poll_cluster_and_issuers_forever):
            await trio.sleep(3)
            known = bench.signals.next_sequence_number()
            assert await bench.told(0, None) == set()
            bench.cluster.more.append({"name": "node-9", "state": "ACTIVE", "voter": True})
            await trio.sleep(1.5)
            assert await bench.told(known, "bob") == {CLUSTER}
            known = bench.signals.next_sequence_number()
            bench.findings.record_check("le", IssuerUnavailable("away"))
            await trio.sleep(1.5)
            assert await bench.told(known, None) == {ISSUERS}


async def test_what_a_member_tells_of_itself_is_never_missed_between_two_looks() -> None:
    with open_bench() as bench:
        known = bench.signals.next_sequence_number()
        bench.cluster.put("member/node-2/fetches", b"[]")
        assert await bench.told(known, None) == set()
        bench.cluster.put("member/node-2/node", b"joining")
        assert await bench.told(known, "bob") == {CLUSTER}


async def test_marks_of_another_process_differ() -> None:
    with open_bench() as one, open_bench() as other:
        assert one.signals.cursor != one.signals.cursor
        assert one.signals.epoch != other.signals.epoch
