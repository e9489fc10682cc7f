"""`scripts/bench endpoints`: measures the CPU time of routine checks, and orders and pages while endpoints hang.

The benchmark runs the servers itself, on loopback addresses. Endpoints differ in their server names. They are
manual, because automatic endpoints would need a DNS server. Both kinds share the probe and the validation.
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
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.state import CHECK_INTERVAL_SECONDS, AddressResult, EndpointState, ServedCertificate
from acme_manager.domain.limits.sizes import MAX_ENDPOINTS
from acme_manager.server.services.collections.stored import Record, StoredCollection
from acme_manager.server.services.features.endpoints.registry import ENDPOINT_RESULTS
from tests.bench import machine
from tests.bench.figures import say, spread, table
from tests.fakes.storage import MemoryStorage
from tests.integration.site import Site, open_site
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.unit.server.services.harness import FixedClock

_LOOPBACK = "127.0.0.1"
_ENDPOINTS_PER_OWNER = 500
_DOMAIN = "example.test"
_PAGES = ("/ui/", "/ui/certificates", "/ui/endpoints")
_SUCCESS_METRIC = 'acme_manager_endpoint_checks_total{result="success"}'
_ORDER = "an order"
_PAUSE_SECONDS = 1.0
_WORKER_PERIOD_SECONDS = 60
_ROUTINE_SECONDS = 2 * _WORKER_PERIOD_SECONDS

Timings = dict[str, list[float]]


async def bench_endpoints(count: int, seconds: int) -> None:
    """Print response times before and during the checks, and the rate of checks. Each phase takes `seconds`."""
    say(f"endpoints: one node checks {count} endpoints, half of them hanging")
    for label, value in machine.description().items():
        say(f"  {label}: {value}")
    ca = trustme.CA()
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    leaf = ca.create_child_ca().issue_cert(f"*.{_DOMAIN}")
    leaf.configure_cert(tls)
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
            await _store_endpoints(site, count, _LOOPBACK, ports)
            await site.node.start()
            started_at = trio.current_time()
            busy = await _measure_requests(site.node, seconds)
            async with site.node.anonymous(**AS_ADMINISTRATOR) as admin:
                elapsed = trio.current_time() - started_at
                endpoints = (await admin.get("/api/v1/endpoints")).raise_for_status().json()
            await _measure_routine_checks(site, ports[0], leaf)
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


async def _store_endpoints(site: Site, count: int, host: str, ports: list[int]) -> list[str]:
    """Write the endpoints to storage, and return their keys. An endpoint without a result is due at once."""
    by_owner = defaultdict[str, dict[str, MonitoredEndpoint]](dict)
    for number in range(count):
        owner = f"team{number // _ENDPOINTS_PER_OWNER}"
        endpoint = MonitoredEndpoint(
            owner=owner, host=host, port=ports[number % len(ports)], server_name=f"site{number}.{_DOMAIN}"
        )
        by_owner[owner][endpoint.key] = endpoint
    for owner, endpoints in by_owner.items():
        record = msgspec.json.encode({"endpoints": endpoints}).decode()
        await site.bao.write(keys.ENDPOINTS.build_path("certificates", owner), {"record": record})
    return [key for endpoints in by_owner.values() for key in endpoints]


async def _store_results(site: Site, endpoint_keys: list[str], leaf: trustme.LeafCert) -> None:
    """Write good results whose next checks are spread over an hour, as on a node that has run for a while."""
    fingerprint = LeafCertificate.from_pem_chain(leaf.cert_chain_pems[0].bytes().decode()).fingerprint.hex()
    served = ServedCertificate(names="", issuer="", serial="1", sha256=fingerprint, not_after=0)
    addresses = (AddressResult(address=_LOOPBACK, certificate=served),)
    now = int(SystemClock().now().timestamp())
    entries = {}
    for number, key in enumerate(endpoint_keys):
        due_at = now + number * CHECK_INTERVAL_SECONDS // len(endpoint_keys)
        entries[key] = msgspec.json.encode(EndpointState(due_at=due_at, checked_at=now, addresses=addresses))
    results = StoredCollection(ENDPOINT_RESULTS, MemoryStorage(FixedClock()), "certificates")
    for path, value in results.pack(Record("s", "", 0, {}, {}), entries).items():
        await site.bao.write(path, dict(value))


async def _measure_routine_checks(site: Site, port: int, leaf: trustme.LeafCert) -> None:
    """Print the CPU time of a whole node with the maximum number of endpoints. Each check looks up `localhost`."""
    node = site.node
    await node.program.stop()
    await _store_results(site, await _store_endpoints(site, MAX_ENDPOINTS, "localhost", [port]), leaf)
    await node.start()
    await trio.sleep(_WORKER_PERIOD_SECONDS - 10)  # the first run has ended, and the second has not begun
    checks_before = await _count_checks(node)
    cpu_before = machine.cpu_of(node.program.pid)
    await trio.sleep(_ROUTINE_SECONDS)
    cpu_seconds = machine.cpu_of(node.program.pid) - cpu_before
    checks = await _count_checks(node) - checks_before
    cores = cpu_seconds / checks * MAX_ENDPOINTS / CHECK_INTERVAL_SECONDS
    say(
        f"  routine: {checks:.0f} checks in {_ROUTINE_SECONDS} s, {1000 * cpu_seconds / checks:.1f} ms of CPU time each"
    )
    say(f"  {MAX_ENDPOINTS:,} names take {cores:.3f} cores, including all other work of the node (target: 0.1)")


async def _count_checks(node: Node) -> float:
    async with node.anonymous() as client:
        lines = (await client.get("/metrics")).raise_for_status().text.splitlines()
    return sum(float(line.split()[1]) for line in lines if line.startswith(_SUCCESS_METRIC))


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
