"""A node that monitors endpoints, and a simulated network in which no socket is opened."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from ipaddress import ip_address, ip_network
from typing import Any

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.starttls import TlsHandshakeRefused, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.tls_probe.visits import Visit
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.endpoints.address_policy import IpAddress
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts

ROOT = make_ca("Root")
UPPER_INTERMEDIATE = make_ca("Upper Intermediate", ROOT)
INTERMEDIATE = make_ca("Intermediate", UPPER_INTERMEDIATE)
SHOP = "shop.example.test"
HANGS = "hangs"
LOOPBACK_CONFIG = CommonConfig(
    endpoint_networks=(ip_network("127.0.0.0/24"), ip_network("::1")), endpoint_allow_public=False
)


def issue_chain(name: str = SHOP, **dates: Any) -> str:
    return to_pem(INTERMEDIATE.issue(name, **dates), INTERMEDIATE.certificate, UPPER_INTERMEDIATE.certificate)


@attrs.define
class SimulatedNetwork:
    """Every name resolves to the keys of `servers`. A server is a chain, an error, or HANGS."""

    servers: dict[str, str | Exception] = attrs.field(factory=dict)
    by_key_type: dict[str, str | Exception] = attrs.field(factory=dict)  # beside the default of each server
    start_page: Visit = attrs.field(factory=lambda: Visit(status=200))
    connections: list[ProbeTarget] = attrs.field(factory=list)

    async def resolve(self, _host: str) -> set[IpAddress]:
        return set(map(ip_address, self.servers))

    async def visit(self, _target: ProbeTarget, _name: str) -> Visit:
        return self.start_page

    def install(self, patch: pytest.MonkeyPatch) -> None:
        patch.setattr("acme_manager.common.tls_probe.endpoint.EndpointProber.resolve", self.resolve)
        patch.setattr("acme_manager.common.tls_probe.sampling.fetch_served_certificate", self.fetch)
        patch.setattr("acme_manager.server.services.features.endpoints.start_pages.visit_https_start_page", self.visit)

    async def fetch(self, target: ProbeTarget, _name: str, key_type: str = "") -> LeafCertificate:
        self.connections.append(target)
        server = self.servers.get(target.host, TlsUnavailable("no answer: Connection refused"))
        if key_type:
            server = self.by_key_type.get(key_type, TlsHandshakeRefused("no shared cipher"))
        if isinstance(server, Exception):
            raise server
        if server == HANGS:
            await trio.sleep_forever()
        leaf = LeafCertificate.from_pem_chain(server)
        return replace(leaf, chain_pem=server.removeprefix(leaf.pem))


@attrs.frozen
class Monitor:
    api: Api
    network: SimulatedNetwork

    async def send(self, method: str, path: str, body: Any = None, *, status: int = 200, headers: Any = ADMIN) -> Any:
        options = {} if body is None else {"json": body}
        response = await self.api.client.open(f"/api/v1/{path}", method=method, headers=headers, **options)
        assert response.status_code == status, await response.get_data()
        return await response.get_json()

    async def add(self, address: str = SHOP, *, status: int = 201, **settings: Any) -> Any:
        return await self.send("POST", "endpoints", {"owner": "alice", "address": address, **settings}, status=status)

    async def run_checks(self, **elapsed: float) -> tuple[str, list[str]]:
        """Let time pass, run the worker, and return the health level and the reasons of the first endpoint."""
        self.api.services.clock.at += timedelta(**elapsed)
        await self.api.services.features.endpoints.checker.check_due_endpoints()
        health = (await self.send("GET", "endpoints?limit=1"))[0]["health"]
        return health["level"], [reason["code"] for reason in health["reasons"]]

    async def list_notified_alerts(self, owner: str = "alice") -> list[Alert]:
        collector = self.api.services.monitoring.alerts.collector
        return list((await compute_notified_alerts(collector, owner.__eq__)).values())


@asynccontextmanager
async def open_monitor(**options: Any) -> AsyncIterator[Monitor]:
    network = SimulatedNetwork({"127.0.0.1": issue_chain()})
    with pytest.MonkeyPatch.context() as patch:
        network.install(patch)
        patch.setattr(
            "acme_manager.server.services.features.endpoints.trust.read_system_roots", lambda: [ROOT.certificate]
        )
        async with open_api(**{"common": LOOPBACK_CONFIG, "clock": MovableClock(), **options}) as api:
            yield Monitor(api, network)
