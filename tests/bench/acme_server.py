"""`scripts/bench acme-server`: measures the server's CPU time and the latency for ACME clients.

CPU time per certificate is compared with `POST /api/v1/certificate`. Latency is compared with the same client solving
dns-01 directly at Pebble. The last table covers large numbers of accounts (accounts.py).
"""

from __future__ import annotations

import ssl
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import httpx
import trio

from tests.bench import machine
from tests.bench.accounts import cost_of_accounts
from tests.bench.acme_client import AcmeClient, Txt, certificate
from tests.bench.figures import ratio, say, spread, table
from tests.bench.servers import ZONE, check_certificates, check_clean, csr_text, names, signing_request
from tests.integration.site import eventually
from tests.support.node import AS_ADMINISTRATOR, Node, node
from tests.support.program import LOOPBACK, steady_port
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.openbao import OpenBao, openbao
from tests.support.servers.pebble import Pebble, pebble

# ms more
_TARGET_CPU = 10.0
_TARGET_TIME = 150.0
_IN_FLIGHT = 8  # more can make Pebble hang
_CROWD = 500  # clients that connect at the same moment
_SERVER = "server"


@attrs.frozen(kw_only=True)
class AcmeBenchServer:
    """The server and its dependencies. `eab` holds a token's EAB credentials."""

    server: Node
    ca: Pebble
    bao: OpenBao
    dns: DnsServer
    folder: Path
    eab: dict[str, Any]

    def txt(self) -> Txt:
        """The means by which a client solves challenges."""
        return Txt(ZONE, *self.dns.at, self.dns.key)

    @asynccontextmanager
    async def client(self, *, here: bool) -> AsyncIterator[AcmeClient]:
        """Set up a client that has an account and a first certificate, at our server or at Pebble."""
        root = self.folder / "root.pem"
        root.write_bytes(await self.ca.root())
        client = AcmeClient(str(root if here else self.ca.ca_pem))
        async with client.http:
            await client.register(self.eab["directory"] if here else self.ca.directory, self.eab if here else None)
            (warm,) = names("warm-here" if here else "warm-there", 1)
            await certificate(client, self.txt(), warm, signing_request(warm))
            yield client


@asynccontextmanager
async def open_environment(folder: Path) -> AsyncIterator[AcmeBenchServer]:
    """Start the server and its dependencies as in a real installation."""
    http_port = steady_port("bench")
    acme_port = steady_port("acme server")
    records = {ZONE: ["* A 127.0.0.1"]}
    async with (
        bind(folder, {ZONE: "zonesub TXT"}, records=records) as dns,
        pebble(folder, dns=dns.at, http_port=http_port) as ca,
        openbao(folder) as bao,
    ):
        common = {"ca_dir_url": ca.directory, "ca_bundle": str(ca.ca_pem), "overall_request_limit": 1000}
        common["max_orders"] = _IN_FLIGHT
        issuers = {"pebble": {**common, "dns_challenge": "rfc2136"}, "web": {**common, "http_challenge": "kvring"}}
        where = f"{LOOPBACK}:{acme_port}"
        acme = {"url": f"https://{where}", "listen_address": where, "certificate_issuer": "web"}
        environ = {"ACME_MANAGER_DNS_AUTHORITATIVE_PORT": str(dns.port)}
        options: dict[str, Any] = {"issuers": issuers, "dns": dns, "environ": environ, "port": http_port}
        async with node(folder, bao=bao, sections={"acme_server": acme}, **options) as server:
            async with server.anonymous(**AS_ADMINISTRATOR) as client:
                token_request = {"username": "web", "scope": ["create"], "domains": [f"*.{ZONE}"]}
                token = (await client.post("/api/v1/token", json=token_request)).raise_for_status().json()["id"]
                eab = (await client.post(f"/api/v1/token/{token}/acme-key")).raise_for_status().json()
                await eventually(partial(_has_certificate, client))
            yield AcmeBenchServer(server=server, ca=ca, bao=bao, dns=dns, folder=folder, eab=eab)


async def _has_certificate(client: httpx.AsyncClient) -> bool:
    return 'owner="acme-server"' in (await client.get("/metrics")).text


async def bench_acme_server(rounds: int, count: int = 50, alone: int = 20) -> None:
    """Measure CPU for `count` concurrent certificates, latency for `alone` sequential ones, and a connection burst."""
    say(f"acme-server: {count} EC P-256 certificates, {_IN_FLIGHT} in flight, then {alone} singly")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    cpu: dict[str, list[float]] = {"API": [], "ACME client": []}
    took: dict[str, list[float]] = {"by the API": [], "at Pebble": [], "at our server": []}
    others: list[float] = []
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with (
            open_environment(Path(folder)) as environment,
            environment.client(here=True) as here,
            environment.client(here=False) as there,
        ):
            for number in range(rounds):
                cpu["API"].append(await _cpu(environment, None, names(f"api{number}x", count), others))
                cpu["ACME client"].append(await _cpu(environment, here, names(f"acme{number}x", count), others))
                for name in names(f"one{number}x", alone):
                    took["by the API"].append(await _time(environment, None, f"a{name}"))
                    took["at our server"].append(await _time(environment, here, f"b{name}"))
                    took["at Pebble"].append(await _time(environment, there, f"c{name}"))
                say(f"  round {number + 1}: {cpu['API'][-1]:.1f} and {cpu['ACME client'][-1]:.1f} ms of CPU each")
            crowd = await _crowd(environment)
            root = environment.folder / "root.pem"
            eab = environment.eab
            accounts = await cost_of_accounts(
                environment.server,
                environment.bao,
                eab["kid"],
                new=lambda: AcmeClient(str(root)),
                register=lambda client: client.register(eab["directory"], eab),
            )
    rows = [["", "ms"], *([f"CPU of the server, {who}", spread(ms)] for who, ms in cpu.items())]
    rows += [[f"time for a single one {where}", spread(ms, 0)] for where, ms in took.items()]
    say(f"\nmedian (minimum - maximum); others used {statistics.median(others):.2f} CPUs\n{table(rows)}\n")
    more = [acme_cpu - api_cpu for acme_cpu, api_cpu in zip(cpu["ACME client"], cpu["API"], strict=True)]
    times = ratio(cpu["ACME client"], cpu["API"])
    say(f"more CPU than by the API: {spread(more)} ms (target: {_TARGET_CPU:.0f} at most), {times} times as much")
    later = [
        server_ms - pebble_ms for server_ms, pebble_ms in zip(took["at our server"], took["at Pebble"], strict=True)
    ]
    say(f"later than at Pebble: {spread(later)} ms (target: {_TARGET_TIME:.0f} at most)")
    say(f"{_CROWD} clients that connect at once are all served within {crowd:.0f} s\n\n{accounts}")


async def _cpu(
    environment: AcmeBenchServer, client: AcmeClient | None, domains: Sequence[str], others: list[float]
) -> float:
    """Return the server's CPU ms for each certificate; without a client, they are requested by the API."""
    certificates: dict[str, str] = {}
    waiting = list(domains)
    async with _ways(environment, client, domains) as get:

        async def work() -> None:
            while waiting:
                name = waiting.pop()
                certificates[name] = await get(name)

        with machine.measured({_SERVER: environment.server.program.pid}) as cost:
            async with trio.open_nursery() as nursery:
                for _ in range(_IN_FLIGHT):  # each worker keeps its connection open
                    nursery.start_soon(work)
    check_certificates(certificates, domains, "ACME client" if client else "API")
    await check_clean(environment.dns, domains, "the server")
    others.append(cost.others / cost.wall)
    return 1000 * cost.parts[_SERVER] / len(domains)


async def _crowd(environment: AcmeBenchServer) -> float:
    """Return how many seconds it takes until many new connections have been served, each with the directory."""
    trust = ssl.create_default_context(cafile=str(environment.folder / "root.pem"))
    limits = httpx.Limits(max_connections=_CROWD)
    async with httpx.AsyncClient(verify=trust, trust_env=False, timeout=None, limits=limits) as clients:

        async def ask() -> None:
            (await clients.get(environment.eab["directory"])).raise_for_status()

        began = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for _ in range(_CROWD):
                nursery.start_soon(ask)
        return time.perf_counter() - began


async def _time(environment: AcmeBenchServer, client: AcmeClient | None, name: str) -> float:
    """Return the milliseconds needed to obtain one certificate."""
    async with _ways(environment, client, [name]) as get:
        began = time.perf_counter()
        await get(name)
        return 1000 * (time.perf_counter() - began)


@asynccontextmanager
async def _ways(
    environment: AcmeBenchServer, client: AcmeClient | None, domains: Sequence[str]
) -> AsyncIterator[Callable[[str], Awaitable[str]]]:
    """Yield a function that obtains a certificate through the ACME client, or else the API. CSRs are prebuilt."""
    csrs = {name: signing_request(name) for name in domains}
    bodies = {name: {"issuer": "pebble", "domain": name, "csr": csr_text(name)} for name in domains}
    async with environment.server.client() as api:

        async def get(name: str) -> str:
            if client is not None:
                return await certificate(client, environment.txt(), name, csrs[name])
            response = await api.post("/api/v1/certificate", json=bodies[name])
            return str(response.raise_for_status().json()["cert"])

        yield get
