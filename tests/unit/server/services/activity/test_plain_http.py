"""Cluster-wide tracking of callers that still use plain HTTP."""

from __future__ import annotations

from datetime import timedelta

import trio
from prometheus_client import CollectorRegistry

from acme_manager.server.services.activity.plain_http import PlainHttpMonitor
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import MovableClock


def on(cluster: SingleNode, clock: MovableClock) -> PlainHttpMonitor:
    monitor = PlainHttpMonitor(cluster, clock, CollectorRegistry())
    monitor.set_serves_plain_with_tls(True)
    return monitor


async def test_plain_http_callers_of_the_last_day_are_visible_on_every_node(
    autojump_clock: trio.testing.MockClock,
) -> None:
    clock, node_one, node_two = MovableClock(), SingleNode("one"), SingleNode("two")
    first, second = on(node_one, clock), on(node_two, clock)
    first.record_caller("10.0.0.7", "alice", "acme-manager-client/0.1 extra")
    clock.at += timedelta(hours=20)
    first.record_caller("10.0.0.9", "", "curl/8.5")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.publish_callers_forever)
        await trio.sleep(1)
        nursery.cancel_scope.cancel()
    published = node_one.get("member/one/plain")
    assert published is not None
    node_two._set("member/one/plain", published)
    node_two.describe_members = lambda: [{"name": "one"}, {"name": "two"}]  # type: ignore[method-assign]
    clock.at += timedelta(minutes=1)
    second.record_caller("10.0.0.7", "alice", "acme-manager-client/0.1 extra")
    assert list(map(str, second.recent_callers())) == [
        "10.0.0.7 (acme-manager-client/0.1, alice)",
        "10.0.0.9 (curl/8.5)",
    ]
    clock.at += timedelta(hours=23)
    assert len(second.recent_callers()) == 2
    clock.at += timedelta(hours=2)
    assert second.recent_callers() == []


async def test_callers_are_not_tracked_when_tls_is_off_or_mandatory() -> None:
    clock, node = MovableClock(), SingleNode("one")
    plain = on(node, clock)
    plain.record_caller("10.0.0.7", "alice", "")
    assert [str(caller) for caller in plain.recent_callers()] == ["10.0.0.7 (alice)"]
    plain.set_serves_plain_with_tls(False)
    plain.record_caller("10.0.0.8", "alice", "")
    assert plain.recent_callers() == []


async def test_number_of_tracked_callers_is_bounded() -> None:
    plain = on(SingleNode("one"), MovableClock())
    for number in range(1000):
        plain.record_caller(f"10.0.{number}", "x" * 1000, "y" * 1000)
    assert len(plain.recent_callers()) == 300
    assert max(len(str(caller)) for caller in plain.recent_callers()) < 200


async def test_unused_plain_http_is_reported_after_a_day() -> None:
    clock = MovableClock()
    plain = on(SingleNode("one"), clock)
    results = []
    for hours, comes in ((0, True), (23, False), (2, False), (1, True), (25, False)):
        clock.at += timedelta(hours=hours)
        plain.set_serves_plain_with_tls(True)
        if comes:
            plain.record_caller("10.0.0.7", "alice", "")
        results.append(plain.is_plain_http_unused)
    assert results == [False, False, True, False, True]
