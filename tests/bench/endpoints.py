"""`scripts/bench endpoints`: measures orders and pages while a node checks endpoints, half of which never answer.

The benchmark runs the servers itself, on loopback addresses. Endpoints differ in their server names.
"""

from __future__ import annotations

import secrets
import ssl
import tempfile
from collections import defaultdict
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import trio
import trustme

from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.integration.site import Site, open_site
from tests.support.node import AS_ADMINISTRATOR, Node

_LOOPBACK = "127.0.0.1"
_ENDPOINTS_PER_OWNER = 500
_DOMAIN = "example.test"
_PAGES = ("/ui/", "/ui/certificates", "/ui/endpoints")
_ORDER = "an order"
_PAUSE_SECONDS = 1.0

Timings = dict[str, list[float]]


async def bench_endpoints(count: int, seconds: int) -> None:
    """Print response times before and during the checks, and the rate of checks. Each phase takes `seconds`."""
    say(f"endpoints: one node checks {count} endpoints, half of them hanging")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    ca = trustme.CA()
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    ca.create_child_ca().issue_cert(f"*.{_DOMAIN}").configure_cert(tls)
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        root_file = f"{name}/root.pem"
        ca.cert_pem.write_to_path(root_file)
        common = {"endpoint_networks": [_LOOPBACK], "endpoint_allow_public": False, "endpoint_ca_bundle": root_file}
        async with open_site(Path(name), common=common) as site, run_in_background() as nursery:
            ports = []
            for handler in (partial(_answer, tls), _hang):
                (listener,) = await nursery.start(partial(trio.serve_tcp, handler, 0, host=_LOOPBACK))
                ports.append(listener.socket.getsockname()[1])
            idle = await _measure_requests(site.node, seconds)
            await site.node.program.stop()
            await _store_endpoints(site, count, ports)
            await site.node.start()
            started_at = trio.current_time()
            busy = await _measure_requests(site.node, seconds)
            async with site.node.anonymous(**AS_ADMINISTRATOR) as admin:
                elapsed = trio.current_time() - started_at
                endpoints = (await admin.get("/api/v1/endpoints")).raise_for_status().json()
    checked = [endpoint for endpoint in endpoints if endpoint["checked_at"]]
    healthy = sum(endpoint["health"]["level"] == "healthy" for endpoint in checked)
    say(f"  {len(checked)} of {len(endpoints)} endpoints checked in {elapsed:.0f} s, {healthy} of them healthy")
    say(f"  all endpoints take {count / len(checked) * elapsed / 60:.1f} minutes at this rate")
    rows = [(label, spread(idle[label], 0), spread(busy[label], 0)) for label in idle]
    say(table([("ms: median (min - max)", "without endpoints", "during the checks"), *rows]))


async def _answer(tls: ssl.SSLContext, stream: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):
        async with trio.SSLStream(stream, tls, server_side=True) as secure:
            await secure.receive_some()


async def _hang(stream: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):
        while await stream.receive_some():
            pass


async def _store_endpoints(site: Site, count: int, ports: list[int]) -> None:
    """Write the endpoints to storage, so that all of them are due when the node starts."""
    by_owner = defaultdict[str, dict[str, MonitoredEndpoint]](dict)
    for number in range(count):
        owner = f"team{number // _ENDPOINTS_PER_OWNER}"
        endpoint = MonitoredEndpoint(
            owner=owner, host=_LOOPBACK, port=ports[number % 2], server_name=f"site{number}.{_DOMAIN}"
        )
        by_owner[owner][endpoint.key] = endpoint
    for owner, endpoints in by_owner.items():
        record = msgspec.json.encode({"endpoints": endpoints}).decode()
        await site.bao.write(keys.ENDPOINTS.build_path("certificates", owner), {"record": record})


async def _measure_requests(node: Node, seconds: int) -> Timings:
    """Order certificates and load pages, and return the times in milliseconds."""
    timings = defaultdict[str, list[float]](list)
    deadline = trio.current_time() + seconds
    async with node.client() as client, node.anonymous(**AS_ADMINISTRATOR) as admin:
        while trio.current_time() < deadline:
            body = {"issuer": "pebble", "domain": f"{secrets.token_hex(4)}.{_DOMAIN}"}
            responses = {_ORDER: await client.post("/api/v1/certificate", json=body)}
            responses |= {page: await admin.get(page) for page in _PAGES}
            for label, response in responses.items():
                timings[label].append(response.raise_for_status().elapsed.total_seconds() * 1000)
            await trio.sleep(_PAUSE_SECONDS)
    return timings
