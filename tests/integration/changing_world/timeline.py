"""Moves the clock of a world, and waits for the periodic work that the skipped time would have started."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime, timedelta

import attrs
import httpx
import pytest
import trio

from tests.integration.changing_world.world import Site, World
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS
from tests.integration.unattended.shifted_clock import ShiftedClock

FindProblems = Callable[[], Iterable[str]]

CHECK_INTERVAL = timedelta(hours=1)
_REPORT_INTERVAL = timedelta(hours=1)
# Many polls wake the server or an agent, and an early poll would repeat a run that is still in progress.
_FIRST_POLL_DELAY_SECONDS = 2.5
_MAX_POLL_DELAY_SECONDS = 5.0


async def poll(find_problems: FindProblems, timeout_seconds: float = SETTLE_TIMEOUT_SECONDS) -> list[str]:
    """Wait until no problem is found, and return the problems that remain after the timeout."""
    deadline = trio.current_time() + timeout_seconds
    delay = _FIRST_POLL_DELAY_SECONDS
    while True:
        try:
            problems = list(find_problems())
        except httpx.HTTPError as error:  # a step of the clock can cause an election
            problems = [repr(error)]
        if not problems or trio.current_time() > deadline:
            return problems
        await trio.sleep(delay)
        delay = min(1.5 * delay, _MAX_POLL_DELAY_SECONDS)


async def require_none(find_problems: FindProblems, timeout_seconds: float = SETTLE_TIMEOUT_SECONDS) -> None:
    """Like `poll`, but fail the test after the timeout."""
    problems = await poll(find_problems, timeout_seconds)
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)


@attrs.frozen
class Timeline:
    world: World
    clock: ShiftedClock

    def log(self, message: str) -> None:
        print(f"{self.clock.now():%F %T} {message}")  # noqa: T201 shown after a failure

    async def run_until(self, time: datetime) -> None:
        """Step the clock unless the time has passed. Wait for renewals, agents and endpoint checks, in this order."""
        step = time - self.clock.now()
        if step > timedelta():
            self.clock.advance(step)
            self.log(f"the clock has advanced by {step}")
        await require_none(self._start_due_renewals)
        await self.settle_agents(self.world.sites)
        await self.run_endpoint_checks()

    async def settle_agents(self, sites: Sequence[Site]) -> None:
        """Wait until each running agent has reported the current certificate, or is refused."""
        since = self.clock.now() - _REPORT_INTERVAL
        await require_none(lambda: self._wake_lagging_agents(sites, since))

    async def run_endpoint_checks(self) -> None:
        """Wait until the server has run the checks that are due by its own schedule."""
        since = self.clock.now()

        def start_checks() -> Iterator[str]:
            if not self.world.server.has_worker_run("endpoint checks", since):
                self.world.server.wake_endpoint_checks()
                yield "the endpoint checks have not run"

        await require_none(start_checks)

    async def wait_for_notifications(self) -> None:
        """Wait for the next run of the worker that sends notifications, which pauses after a step of the clock."""
        since = self.clock.now()

        def find_missing_run() -> Iterator[str]:
            if not self.world.server.has_worker_run("notifications", since):
                yield "the notifications have not been sent"

        await require_none(find_missing_run)

    def _start_due_renewals(self) -> list[str]:
        due = [
            f"{certificate['id']} is not renewed: {certificate['message']}"
            for certificate in self.world.server.get("/certificates")
            if not certificate["renews_at"] or datetime.fromisoformat(certificate["renews_at"]) <= self.clock.now()
        ]
        if due:
            self.world.server.wake_renewals()
        return due

    def _wake_lagging_agents(self, sites: Sequence[Site], since: datetime) -> Iterator[str]:
        serials = {certificate["serial"] for certificate in self.world.server.get("/certificates")}
        reporting_names = {
            row["name"].partition(":")[0]  # the row of a clone has a suffix
            for row in self.world.server.get("/hosts")
            if datetime.fromisoformat(row["reported_at"]) > since
        }
        for site in sites:
            for host in site.hosts:
                if not host.is_agent_running or (site.may_lose_token and host.is_refused()):
                    continue
                status = host.read_agent_status()
                is_current = host.read_installed_serial(site.domain) in {int(serial, 16) for serial in serials}
                if not (is_current and host.name in reporting_names and "last run" in status):
                    host.machine.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")
                    yield f"{host.name} has not reported the current certificate: {status}"
