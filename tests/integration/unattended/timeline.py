"""Takes an installation through time, and checks the installation after each step of the clock.

A step fires no timers, so signals start the periodic work that the skipped time would have started. Nothing here
changes a setting, a credential or a file of the product.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta

import attrs
import pytest
import trio

from scripts.packages.system import Failed
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS
from tests.integration.unattended import observer
from tests.integration.unattended.installation import ACME_DIRECTORY, Installation
from tests.integration.unattended.shifted_clock import ShiftedClock

_FIRST_POLL_DELAY_SECONDS = 2.5  # an early poll would wake the agents again
_MAX_POLL_DELAY_SECONDS = 10.0
_REPORT_INTERVAL = timedelta(hours=1)


@attrs.define(kw_only=True, eq=False)
class Timeline:
    """An installation with its clock. `switched_off` has the names of the machines whose services are stopped."""

    installation: Installation
    clock: ShiftedClock
    max_step: timedelta
    switched_off: set[str] = attrs.field(factory=set)

    async def run_until_day(self, day: int) -> None:
        """Run until a day, counted from the setup."""
        await self.run_until(self.clock.start + timedelta(days=day))

    async def run_until(self, end: datetime) -> None:
        """Move the clock in steps of at most `max_step`, and let each step settle."""
        remaining = end - self.clock.now()
        assert remaining > timedelta(), end
        while remaining:
            step = min(remaining, self.max_step)
            remaining -= step
            self.clock.advance(step)
            await self.settle()

    async def settle(self) -> None:
        """Wait until all due work is done, all handshakes succeed, and no false alert is active."""
        now = self.clock.now()
        self.installation.server.run("systemctl kill --kill-who=main --signal=HUP acme-manager")
        await self._wait_for_no_problems(lambda: observer.find_due_renewals(self.installation, now))
        self.installation.hosts["store"].wait_for(f"curl -fsS {ACME_DIRECTORY}")
        certbot_errors = self.run_certbot()
        self.wake_agents()

        def run_clients_again() -> None:
            nonlocal certbot_errors
            if certbot_errors:
                certbot_errors = self.run_certbot()
            self.wake_agents()

        await self._wait_for_no_problems(lambda: certbot_errors + self._observe(now), before_retry=run_clients_again)

    def wake_agents(self) -> None:
        """Start the run that each agent performs every five minutes."""
        for name, host in self.installation.hosts.items():
            if name not in self.switched_off:
                host.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")

    def run_certbot(self) -> list[str]:
        """Run the service that certbot's timer starts twice a day, and return its errors."""
        host = self.installation.hosts["store"]
        try:
            host.run("systemctl reset-failed; systemctl start certbot")
        except Failed:
            reasons = host.run("grep -E 'acme:error|:ERROR:' /var/log/letsencrypt/letsencrypt.log | tail -n 5")
            return [f"certbot has failed: {reasons}"]
        return []

    def _observe(self, step_time: datetime) -> list[str]:
        return [
            *observer.find_outdated_hosts(self.installation, self.switched_off, step_time - _REPORT_INTERVAL),
            *observer.find_failed_handshakes(self.installation, self.switched_off),
            *observer.find_wrong_alerts(self.installation, self.switched_off),
        ]

    async def _wait_for_no_problems(
        self, find_problems: Callable[[], list[str]], before_retry: Callable[[], None] = lambda: None
    ) -> None:
        deadline = trio.current_time() + SETTLE_TIMEOUT_SECONDS
        delay = _FIRST_POLL_DELAY_SECONDS
        while True:
            await trio.sleep(delay)
            try:
                problems = find_problems()
            except Failed as error:  # a step of the clock can cause an election
                problems = [str(error)]
            if not problems:
                return
            if trio.current_time() > deadline:
                pytest.fail("\n".join([f"Day {self.clock.day}:", *problems, self._read_warnings()]), pytrace=False)
            before_retry()
            delay = min(1.5 * delay, _MAX_POLL_DELAY_SECONDS)

    def _read_warnings(self) -> str:
        script = "journalctl --output=cat | grep -E 'level=(warn|error)' | tail -n 5"
        machines = [self.installation.server, *self.installation.hosts.values()]
        return "".join(f"--- last warnings on {machine.name}:\n{machine.run(script)}" for machine in machines)
