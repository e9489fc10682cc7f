"""Counts the work that held requests cause while they wait, on a simulated clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing
from quart import Response

from acme_manager.common.config.model import Flags
from acme_manager.common.errors import NotLeader, Unavailable
from acme_manager.common.util.pauses import PauseDetector
from acme_manager.server.http_server.forwarding.forward import ForwardingTimeouts, LeaderForwarder
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.unit.server.api.socket_server import Follower

LEADER_URL = "http://127.0.0.1:1"
TIMEOUTS = ForwardingTimeouts(leader_election=2, max_hold=5, takeover_poll=0.1)


class Outage(LeaderForwarder):
    """A forwarder that can't run writes until the outage ends."""

    def __init__(self, cause: str) -> None:
        self.cluster = Follower(None if cause == "election" else LEADER_URL)
        self.cluster.leaderless_seconds = 1
        self.cluster.leading = cause in {"takeover", "overdue heartbeat"}
        self.cluster.leadership_expiring = cause == "overdue heartbeat"
        self.has_ended = False
        self.statuses: list[int] = []
        super().__init__(self.cluster, ServerTlsManager(Flags()), lambda: TIMEOUTS, PauseDetector())

    def end(self) -> None:
        self.has_ended = True
        self.cluster.url = LEADER_URL
        self.cluster.leadership_expiring = False

    async def write(self) -> None:
        request: Any = SimpleNamespace(headers={}, received_at=0, attempts_with_possible_effect=0, request_id="")
        try:
            response = await self.run_on_leader(request, self._respond, lambda: self.cluster.leading and self.has_ended)
        except Unavailable:
            self.statuses.append(503)
        else:
            self.statuses.append(response.status_code)

    async def _forward_to_leader(self, request: Any, deadline: float) -> Response:
        return await self._respond()

    async def _respond(self) -> Response:
        if not self.has_ended:
            raise NotLeader("no leader can be reached")
        return Response()


class StepCounter(trio.abc.Instrument):
    steps = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.steps += 1


async def count_steps_while_held(cause: str, writes: int) -> int:
    outage = Outage(cause)
    counter = StepCounter()
    async with trio.open_nursery() as nursery:
        for _ in range(writes):
            nursery.start_soon(outage.write)
        await trio.sleep(0.01)
        trio.lowlevel.add_instrument(counter)
        await trio.sleep(1)
        trio.lowlevel.remove_instrument(counter)
        outage.end()
        await trio.sleep(0.25)
        assert outage.statuses == [200] * writes
    return counter.steps


@pytest.mark.exhaustive
@pytest.mark.parametrize("cause", ["election", "unreachable leader", "takeover", "overdue heartbeat"])
async def test_many_held_writes_cost_as_much_as_one_and_all_resume_promptly(
    cause: str, autojump_clock: trio.testing.MockClock
) -> None:
    assert await count_steps_while_held(cause, 200) <= 2 * await count_steps_while_held(cause, 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("cause", "seconds"), [("election", 5), ("unreachable leader", 2), ("takeover", 5)])
async def test_queued_writes_keep_their_deadlines(
    cause: str, seconds: float, autojump_clock: trio.testing.MockClock
) -> None:
    outage = Outage(cause)
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(outage.write)
        await trio.sleep(seconds - 0.2)
        assert outage.statuses == []
        await trio.sleep(0.4)
        assert outage.statuses == [503] * 50


async def test_writes_held_through_a_long_election_still_wait_for_the_new_leader_to_become_reachable(
    autojump_clock: trio.testing.MockClock,
) -> None:
    outage = Outage("election")
    async with trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(outage.write)
        await trio.sleep(3)
        outage.cluster.url = LEADER_URL
        await trio.sleep(1)
        outage.end()
    assert outage.statuses == [200] * 50


class Overload(Outage):
    """A forwarder whose leader accepts one write per second."""

    next_accepted_at = 0.0

    async def _respond(self) -> Response:
        if trio.current_time() < self.next_accepted_at:
            raise NotLeader("the connection attempt timed out")
        self.next_accepted_at = trio.current_time() + 1
        return Response()


async def test_writes_are_retried_up_to_the_hold_limit_while_the_leader_answers_other_writes(
    autojump_clock: trio.testing.MockClock,
) -> None:
    overload = Overload("unreachable leader")
    async with trio.open_nursery() as nursery:
        for _ in range(10):
            nursery.start_soon(overload.write)
    assert overload.statuses[:5] == [200] * 5
    assert overload.statuses[-1] == 503
