"""Takes the company through time, and checks all expectations after each step of the clock.

A step fires no timers, so signals start the periodic work that the skipped time would have started.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime, timedelta

import attrs

from tests.integration.automatic import expectations
from tests.integration.automatic.company import Company, Name, find_running_syncs
from tests.integration.automatic.visitor import Visit
from tests.integration.changing_world.timeline import require_none
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS

_OVERSHOOT = timedelta(seconds=30)  # one step covers the stops of names that were changed together
# The real time for which the test may wait after the step is part of the hour.
_TIME_UNTIL_SERVED = timedelta(hours=1) - timedelta(seconds=SETTLE_TIMEOUT_SECONDS) - _OVERSHOOT
# No step skips these times before the expiry of a served certificate, at which the server can try to renew.
_STOPS_BEFORE_EXPIRY = tuple(timedelta(days=days) for days in (6, 2.5, 1))
_TIME_UNTIL_DAILY_TEST = timedelta(hours=25)  # at which the server notices that a name has left
_REPORT_INTERVAL = timedelta(hours=1)
_WAKE_INTERVAL_SECONDS = 20.0


@attrs.define(eq=False)
class Timeline:
    company: Company
    max_step: timedelta

    async def run_until_day(self, day: int) -> None:
        """Run until a day, counted from the setup."""
        clock = self.company.lab.clock
        while clock.day < day:
            await require_none(lambda: find_running_syncs(self.company.lab.hosts))
            visits = {name: self.company.visit(name) for name in self._list_present_names()}
            served_names = [name for name, visit in visits.items() if not visit.error]
            end_of_run = clock.start + timedelta(days=day)
            now = clock.now()
            stop = min(end_of_run, now + self.max_step, *self._list_future_stops(visits, now))
            clock.advance(stop - now + _OVERSHOOT)
            self.company.log("the clock has advanced")
            assert list(self.company.find_visitor_errors(served_names)) == [], "during the skipped time"
            await self._settle()

    def _list_future_stops(self, visits: Mapping[Name, Visit], now: datetime) -> list[datetime]:
        stops = [name.left_at + _TIME_UNTIL_DAILY_TEST for name in self.company.names.values() if name.has_left]
        for name, visit in visits.items():
            if visit.certificate:
                stops += (visit.certificate.not_valid_after_utc - margin for margin in _STOPS_BEFORE_EXPIRY)
            else:
                stops.append(name.points_here_since + _TIME_UNTIL_SERVED)
        return [stop for stop in stops if stop > now]

    async def _settle(self) -> None:
        """Wait until all due work is done, and all expectations hold."""
        lab = self.company.lab
        since = lab.clock.now()
        due_names = [
            name for name in self._list_present_names() if name.points_here_since + _TIME_UNTIL_SERVED <= since
        ]

        woken_at = -math.inf

        def wake_until_done() -> list[str]:
            nonlocal woken_at
            problems = list(self._find_due_server_work(since)) or self._find_unfinished_work(due_names, since)
            if problems and time.monotonic() - woken_at > _WAKE_INTERVAL_SECONDS:
                woken_at = time.monotonic()
                lab.server.wake_renewals()
                for host in lab.hosts:
                    host.wake_agent()
            return problems

        await require_none(wake_until_done)
        assert list(expectations.find_wrong_requests_to_ca(self.company)) == []
        assert list(expectations.find_notifications_about_late_names(self.company)) == []

    def _find_due_server_work(self, since: datetime) -> Iterator[str]:
        lab = self.company.lab
        if not lab.server.has_worker_run("renewal tests", since):
            yield "the renewal tests have not run"
        for certificate in lab.server.get("/certificates"):
            if not certificate["renews_at"] or datetime.fromisoformat(certificate["renews_at"]) <= since:
                yield f"the renewal of {certificate['id']} is due: {certificate['message']}"

    def _find_unfinished_work(self, due_names: Sequence[Name], since: datetime) -> list[str]:
        """Return the problems of the first check that fails, because the further checks would cost CPU time."""
        return (
            list(self.company.find_visitor_errors(due_names))
            or list(self._find_outdated_hosts(since))
            or list(find_running_syncs(self.company.lab.hosts))
            or list(expectations.find_wrong_alerts(self.company))
        )

    def _find_outdated_hosts(self, since: datetime) -> Iterator[str]:
        server = self.company.lab.server
        serials = {int(certificate["serial"] or "0", 16) for certificate in server.get("/certificates")}
        for name in self._list_present_names():
            certificate = self.company.visit(name).certificate
            if certificate and certificate.serial_number not in serials:
                yield f"{name.text} is served with an old version"
        for host in server.get("/hosts"):
            if datetime.fromisoformat(host["reported_at"]) < since - _REPORT_INTERVAL:
                yield f"{host['name']} has not reported"

    def _list_present_names(self) -> list[Name]:
        return [name for name in self.company.names.values() if name.needs_certificate]
