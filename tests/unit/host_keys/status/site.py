"""A host with its own key, on a node whose time a test can advance, with the web UI and the CLI."""

from __future__ import annotations

import shlex
from contextlib import asynccontextmanager
from datetime import timedelta

import attrs
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from acme_manager.server.services.runtime.background_tasks import wrap_loop_in_context
from tests.support.admin_cli import run_cli
from tests.unit.agent.harness import Host
from tests.unit.host_keys.world import World
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import SHOP, read_json
from tests.unit.server.services.features.bulk_operations.harness import make_runner
from tests.unit.server.services.renewal.harness import MovingClock

WWW = f"www.{SHOP}"
QUERY = f"owner=alice&issuer=test&domain={SHOP}"
HOST_NAME = get_reported_host_name()


@attrs.frozen
class Site:
    world: World
    host: Host
    clock: MovingClock
    url: str

    @property
    def api(self):
        return self.world.node.api

    @property
    def is_waiting(self) -> bool:
        return self.api.harness.jobs.is_waiting_for_ca(self.world.certificate.key)

    def advance(self, **duration):
        self.clock.ahead += timedelta(**duration)

    async def run_cli(self, line, expect=0):
        environ = {"ACME_MANAGER_URL": self.url, "ACME_MANAGER_API_KEY": "admin"}
        with capture_logs():  # the node would log to the command's output
            result = await run_cli(*shlex.split(line), environ=environ)
        assert result.exit_code == expect, result
        return result

    async def cli(self, line, expect=0) -> str:
        result = await self.run_cli(line, expect)
        return result.stdout + result.stderr

    async def get(self, path):
        return await read_json(await self.api.client.get(f"/api/v1/{path}", headers=ADMIN), 200)

    async def get_details(self):
        return await self.get(f"certificates/details?{QUERY}")

    async def list_alerts(self):
        """Return the alerts about the certificate or its host."""
        alerts = await self.get("alerts")
        return [alert for alert in alerts if SHOP in alert["title"] or HOST_NAME in alert["title"]]

    async def start_pending_edit(self):
        return await self.world.send("PUT", "", 503, san=WWW)

    async def answer(self):
        """Run the agent until it has installed the version for the CSR that an order waits for."""
        await self.world.run(self.host)
        await self.api.harness.jobs.wait_until_finished(self.world.certificate.key)
        await self.world.run(self.host)

    @asynccontextmanager
    async def running_operations(self):
        harness = self.api.harness
        with harness.base.tasks.runs.record_run(HOSTS_WORKER, 60, leader_only=True):
            pass
        renewals = harness.services.renewal.scheduler
        runner = make_runner(harness, renewals, CollectorRegistry())
        make_loop = harness.base.tasks.on_leader.make_periodic_loop
        renew = make_loop(60.0, "renewal", renewals.run_once, renewals.wakeup)
        operate = make_loop(60.0, "operations", runner.check_open_operations, runner.wakeup)
        async with run_in_background(
            wrap_loop_in_context(renewals.leadership_term, renew),
            wrap_loop_in_context(runner.run_during_leader_term, operate),
        ):
            yield


async def wait_until(condition):
    with trio.fail_after(60):
        while not condition():  # noqa: ASYNC110 the node has no event for every state
            await trio.sleep(0.01)
