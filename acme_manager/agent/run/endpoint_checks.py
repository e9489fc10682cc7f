"""Checks the monitored endpoints that the server assigns to this host, within the networks that this host allows."""

from __future__ import annotations

import httpx
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.monitoring.optional_work import OptionalTask, isolate_optional_task
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.common.tls_probe.endpoint import MAX_CONCURRENT_PROBES, EndpointProber
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.endpoints.address_policy import AddressPolicy

_POLL_INTERVAL_SECONDS = 60.0
_PASS_TIMEOUT_SECONDS = 1800.0


class AgentEndpointChecker:
    """Runs beside the agent's runs, so that hanging endpoints never delay a deployment. The server has the schedule."""

    def __init__(self, runner: AgentRunner) -> None:
        self._runner = runner
        self._prober = EndpointProber()
        self._sending = trio.Lock()  # leaves the other connections to the agent's runs

    async def check_periodically(self) -> None:
        """Check the due endpoints every minute. Never returns."""
        while True:
            await self.check_due_endpoints()
            await trio.sleep(_POLL_INTERVAL_SECONDS)

    async def check_due_endpoints(self) -> None:
        """Check the due endpoints. Sends no request unless `endpoint_networks` is set. Errors are logged."""
        common = self._runner.last_configuration.common
        if common.endpoint_networks:
            with isolate_optional_task(OptionalTask.MONITORING, self._runner.metrics, _PASS_TIMEOUT_SECONDS):
                await self._check_endpoints(common)

    async def _check_endpoints(self, common: CommonSection) -> None:
        policy = AddressPolicy(
            networks=common.endpoint_networks,
            allows_public=False,
            advice="add its network to common.endpoint_networks in the agent's configuration",
        )
        async with self._runner.open_server_client(common) as server_client:
            due = await server_client.list_due_endpoints(get_reported_host_name())

            async def check_endpoint(endpoint_id: str) -> None:
                report = await self._prober.probe(
                    due.endpoints[endpoint_id],
                    policy,
                    due.confirmed.get(endpoint_id, ()),
                    due.key_types.get(endpoint_id, ()),
                )
                try:
                    async with self._sending:
                        await server_client.report_endpoint_check(endpoint_id, report)
                except ServerRejectedRequest as error:
                    if error.status != httpx.codes.NOT_FOUND:  # the endpoint was removed meanwhile
                        raise

            await map_concurrently(check_endpoint, due.endpoints, max_concurrency=MAX_CONCURRENT_PROBES)
