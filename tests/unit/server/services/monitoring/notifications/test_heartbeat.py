"""The leader calls the heartbeat URL only while renewals and notifications work."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig, NotificationReceiver
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.notifiers.send import NotificationFailed
from acme_manager.server.services.monitoring.notifications import heartbeat, notifier
from acme_manager.server.workers.leader import register_leader_term
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import Harness, MovableClock, open_harness
from tests.unit.server.services.monitoring.notifications.harness import Ring, make_dispatcher

URL = "http://127.0.0.1:1/ping/secret-token"
RECEIVER = NotificationReceiver(name="hook", to="http://127.0.0.1:1/hook", signing_secret="whsec_AAAA")
COMMON = CommonConfig(heartbeat_url=URL, notifications=(RECEIVER,))
WORKERS = ("renewal", "notifications")


@pytest.fixture
def monitor(monkeypatch) -> AsyncMock:
    monkeypatch.setattr(notifier, "send_webhook", AsyncMock())
    monkeypatch.setattr(heartbeat, "send_heartbeat", AsyncMock())
    return heartbeat.send_heartbeat


class Leader:
    def __init__(self, harness: Harness, clock: MovableClock) -> None:
        self.harness = harness
        self.clock = clock
        self.dispatcher = make_dispatcher(harness)
        self.runs = harness.base.tasks.runs

    def finish_runs(self, *workers: str) -> None:
        for worker in workers:
            with self.runs.record_run(worker, 30):
                pass

    async def run_heartbeat(self) -> None:
        dispatcher = self.dispatcher
        await heartbeat.Heartbeat(dispatcher, dispatcher.notifier, dispatcher.alerts, dispatcher.context).run()

    async def sends_heartbeat(self) -> bool:
        heartbeat.send_heartbeat.reset_mock()
        with trio.move_on_after(90):
            await self.run_heartbeat()
        return heartbeat.send_heartbeat.called


@asynccontextmanager
async def open_leader(**settings) -> AsyncIterator[Leader]:
    clock = MovableClock()
    async with open_harness(common=attrs.evolve(COMMON, **settings), clock=clock, cluster=Ring()) as harness:
        leader = Leader(harness, clock)
        leader.finish_runs(*WORKERS)
        yield leader


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_copy", [True, False])
async def test_leader_calls_once_a_minute_unless_it_is_a_test_copy(is_copy, monitor, autojump_clock):
    async with open_api(common=attrs.evolve(COMMON, test_copy=is_copy)) as api:
        tasks = api.harness.base.tasks
        register_leader_term(api.harness.base, api.harness.leader, lambda _term: None)
        async with run_in_background(*tasks.term_tasks[-1].background_loops, *tasks.on_every_node.loops):
            await trio.sleep(150)
    assert [call.args[0] for call in monitor.call_args_list] == ([] if is_copy else [URL, URL])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "settings",
    [{"heartbeat_url": ""}, {"notifications": ()}, {"notifications": (attrs.evolve(RECEIVER, owners=("alice",)),)}],
)
async def test_heartbeat_needs_a_url_and_a_receiver_for_all_alerts(settings, monitor, autojump_clock):
    async with open_leader(**settings) as leader:
        assert not await leader.sends_heartbeat()


@pytest.mark.parametrize(("worker", "other_worker"), [WORKERS, WORKERS[::-1]])
async def test_worker_that_hangs_or_fails_stops_the_heartbeat(worker, other_worker, monitor, autojump_clock):
    async with open_leader() as leader:
        with leader.runs.record_run(worker, 30):
            leader.clock.at += timedelta(minutes=6)
            leader.finish_runs(other_worker)
            assert not await leader.sends_heartbeat()
        assert await leader.sends_heartbeat()
        with suppress(RuntimeError), leader.runs.record_run(worker, 30):
            raise RuntimeError
        assert not await leader.sends_heartbeat()


async def test_lost_quorum_stops_the_heartbeat(monitor, autojump_clock):
    async with open_leader() as leader:
        leader.harness.cluster.leading = False
        assert not await leader.sends_heartbeat()


async def test_failed_delivery_stops_the_heartbeat_also_after_a_failover(monitor, autojump_clock):
    async with open_leader() as leader:
        leader.harness.issuer_health.record_check("test", IssuerUnavailable("no response"))
        notifier.send_webhook.side_effect = NotificationFailed("connection refused")
        leader.clock.at += timedelta(seconds=RECEIVER.after)
        leader.finish_runs(*WORKERS)
        await leader.dispatcher.send_due_notifications()
        assert not await leader.sends_heartbeat()

        leader.dispatcher = make_dispatcher(leader.harness)
        leader.dispatcher.notifier.forget_receiver("hook")  # as after a leader of an earlier release
        await leader.dispatcher.send_due_notifications()
        assert not await leader.sends_heartbeat()

        notifier.send_webhook.side_effect = None
        await leader.dispatcher.notifier.send_test_message("hook", "node")
        await leader.dispatcher.send_due_notifications()
        assert await leader.sends_heartbeat(), "the CA is still down, but the receiver knows"


async def test_failures_are_logged_without_the_url_until_a_call_succeeds(monitor, autojump_clock):
    monitor.side_effect = [NotificationFailed("status 404"), ValueError(URL), None, None]
    async with open_leader() as leader:
        with capture_logs() as log, trio.move_on_after(270):
            await leader.run_heartbeat()
    lines = [line for line in log if line["event"].startswith("heartbeat")]
    assert [line.get("runbook") for line in lines] == ["heartbeat", "heartbeat", None]
    assert lines[-1]["resolved"]
    assert "secret-token" not in str(log)
