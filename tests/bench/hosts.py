"""Compares the CPU time of pages, API routes and metrics with 100 and with 10,000 hosts.

Both nodes run in this process with in-memory storage, and take turns. Each host has its own token, three of 50
certificates and a CRL. 2 % of the hosts have an outdated certificate, and 1 % are offline.
"""

from __future__ import annotations

import gc
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from datetime import timedelta
from functools import partial

import attrs
import trio
from msgspec.structs import replace

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope, Token, format_token_expiry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.times import format_go_time, format_rfc3339, parse_go_time
from tests.bench.figures import say, table
from tests.bench.large_requests import Holds
from tests.bench.servers import BenchFailed
from tests.fakes.single_node import SingleNode
from tests.support.tokens import with_inferred_provenance
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import NOW, MovableClock
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import administrator, owner

SMALL_FLEET = 100
LARGE_FLEET = 10_000
_CERTIFICATES = 50
_REPORTS_PER_SECOND = 3  # of 10,000 agents. The background refresh leaves a page at most one second's reports
_SCRAPE_INTERVAL_SECONDS = 15
_WARM_UP_ROUNDS = 2
_FIRST_CERTIFICATE = "owner=alice&issuer=test&domain=site-00.example"
_PAGES = {
    "overview": "",
    "host list": "hosts",
    "host list, second page": "hosts?offset=50",
    "host list, by status": "hosts?status=ok&owner=alice",
    "host list, search for a name": "hosts?q=host-00042",
    "host list, search that matches all": "hosts?q=example+alice",
    "host list, search for 'offline'": "hosts?q=offline",
    "certificate list": "certificates",
    "a certificate's deployments": f"certificate?{_FIRST_CERTIFICATE}&tab=deployments",
}
_SCANNING_PAGES = ("find?q=host-00042", "tokens")
_ROUTES = ("/api/v1/alerts", "/api/v1/hosts?limit=50", "/metrics", "/metrics?certificates=due&tokens=due")

Request = Callable[[], Awaitable[object]]


class GroupedMapNode(SingleNode):
    """A node that, like the real shared map, scans only the entries of one kind for a prefix."""

    def __init__(self) -> None:
        super().__init__()
        self._keys_by_kind = defaultdict[str, set[str]](set)

    def items(self, prefix: str) -> list[tuple[str, bytes]]:
        kind, slash, _ = prefix.partition("/")
        keys = self._keys_by_kind[kind] if slash else self._entries
        return [(key, self._entries[key]) for key in keys if key.startswith(prefix) and key in self._entries]

    def _set(self, key: str, value: bytes | None) -> None:
        self._keys_by_kind[key.partition("/")[0]].add(key)
        super()._set(key, value)


@attrs.define
class Fleet:
    """A node and the hosts that report to it."""

    api: Api
    clock: MovableClock
    size: int
    certificates: list[Certificate] = attrs.field(factory=list)
    report_count: int = 0

    def populate(self) -> None:
        """Add the certificates, and a token and a report for each host."""
        state = self.api.harness.state
        for number in range(_CERTIFICATES):
            self.certificates.append(certificate(f"site-{number:02}.example", issuer="test", serial=f"{number + 1:x}"))
            state.publish_certificate(self.certificates[-1])
        for number in range(self.size):
            token = Token(
                id=f"token-{number:05}",
                token_hash="-",
                username="alice",
                scope=(Scope.READ,),
                purpose=f"host host-{number:05}",
                expires=format_token_expiry(NOW + timedelta(days=30, minutes=number)),
            )
            state.tokens.put(token.id, with_inferred_provenance(token))
            self.clock.at = NOW - timedelta(days=8 if number % 100 == 99 else 0)
            self.report(number)
        self.clock.at = NOW

    def report(self, number: int) -> None:
        """Accept a changed report from a host."""
        self.report_count += 1
        selected = random.Random(number).sample(self.certificates, 3)
        installed = [self._build_installed(chosen) for chosen in selected]
        if number % 50 == 7:
            installed[0] = attrs.evolve(installed[0], fingerprint="old", served=ServedCertificateProbe(serial="abc"))
        crl = InstalledCrl(
            issuer="test", this_update=format_rfc3339(NOW), next_update=format_rfc3339(NOW + timedelta(days=30))
        )
        report = AgentHostReport(host=f"host-{number:05}", version="0.1.0", certificates=tuple(installed), crls=(crl,))
        self.api.services.hosts.reports.accept_report("alice", report, sender=f"token-{number:05}")

    def _build_installed(self, installed: Certificate) -> InstalledCertificate:
        expiry = format_rfc3339(parse_go_time(installed.expires))
        return InstalledCertificate(
            issuer="test",
            domain=installed.domain,
            fingerprint=installed.fingerprint,
            serial=installed.serial,
            installed_at=format_rfc3339(NOW - timedelta(days=9) + timedelta(seconds=self.report_count)),
            check="localhost:443",
            served=ServedCertificateProbe(ok=True, serial=installed.serial, not_after=expiry),
        )

    async def receive_reports(self, seconds: int) -> None:
        """Let time pass while reports arrive. As on a real node, the host index lags by at most one second."""
        if seconds > 1:
            self._advance(seconds - 1)
            # Stands in for the background refresh.
            await self.api.services.hosts.catalogue.count_hosts(ALL_CERTIFICATES)
        self._advance(1)

    def _advance(self, seconds: int) -> None:
        """Advance the clock, and accept that period's reports from hosts that are not offline."""
        self.clock.at += timedelta(seconds=seconds)
        for _ in range(seconds * self.size * _REPORTS_PER_SECOND // LARGE_FLEET):
            self.report(self.report_count * 100 % self.size + self.report_count % 99)

    def renew_all(self) -> None:
        """Replace all certificates, so that every host has outdated ones."""
        for old in self.certificates:
            expires = format_go_time(parse_go_time(old.expires) + timedelta(days=1))
            self.api.harness.state.publish_certificate(
                replace(old, fingerprint="renewed", serial="ff", expires=expires)
            )


async def _list_requests(api: Api) -> Mapping[str, Request]:
    admin_browser = await administrator(api)
    owner_browser = await owner(api)

    async def get_page(browser, address: str) -> None:
        page = await browser.get(address)
        if page.status != 200:
            raise BenchFailed(f"/ui/{address} responded with status {page.status}")

    async def get_route(path: str) -> None:
        response = await api.client.get(path, headers=ADMIN | {"Accept-Encoding": "gzip"})  # as Prometheus does
        await response.get_data()
        if response.status_code != 200:
            raise BenchFailed(f"{path} responded with status {response.status_code}")

    return {
        **{name: partial(get_page, admin_browser, address) for name, address in _PAGES.items()},
        "overview of an owner": partial(get_page, owner_browser, ""),
        "navigation (on the issuer list)": partial(get_page, admin_browser, "issuers"),
        **{path: partial(get_route, path) for path in _ROUTES},
    }


async def _measure_milliseconds(request: Request) -> float:
    started = time.process_time()
    await request()
    return (time.process_time() - started) * 1000


async def _describe_long_request(request: Request) -> str:
    """Return the CPU time of a request, and of its longest event loop step without garbage collection."""
    holds = Holds()
    gc.disable()
    trio.lowlevel.add_instrument(holds)
    try:
        milliseconds = await _measure_milliseconds(request)
        await trio.lowlevel.checkpoint()
    finally:
        trio.lowlevel.remove_instrument(holds)
        gc.enable()
    return f"{milliseconds:.0f} ms of CPU, in steps of at most {holds.max_seconds * 1000:.0f} ms"


async def _compare(
    fleets: Sequence[Fleet], requests: Sequence[Mapping[str, Request]], rounds: int, *, with_reports: bool
) -> Mapping[str, str]:
    """Return the median CPU times of each request on both nodes, and their ratio."""
    results = {}
    for name in requests[0]:
        times: list[list[float]] = [[] for _ in fleets]
        for _ in range(_WARM_UP_ROUNDS + rounds):
            for fleet, fleet_requests, fleet_times in zip(fleets, requests, times, strict=True):
                if with_reports:
                    await fleet.receive_reports(_SCRAPE_INTERVAL_SECONDS if name.startswith("/metrics") else 1)
                fleet_times.append(await _measure_milliseconds(fleet_requests[name]))
        small, large = (statistics.median(fleet_times[_WARM_UP_ROUNDS:]) for fleet_times in times)
        results[name] = f"{small:5.1f} {large:5.1f} {large / small:4.1f}x"
    return results


async def bench_hosts(rounds: int) -> None:
    """Print the CPU time of each request with both fleet sizes, in three situations."""
    async with AsyncExitStack() as stack:
        fleets = []
        for size in (SMALL_FLEET, LARGE_FLEET):
            clock = MovableClock()
            fleets.append(
                Fleet(await stack.enter_async_context(open_api(clock=clock, cluster=GroupedMapNode())), clock, size)
            )
            fleets[-1].populate()
        count_large_fleet = partial(fleets[-1].api.services.hosts.catalogue.count_hosts, ALL_CERTIFICATES)
        first_query = await _describe_long_request(count_large_fleet)
        requests = [await _list_requests(fleet.api) for fleet in fleets]
        browser = await administrator(fleets[-1].api)
        scans = {address: await _describe_long_request(partial(browser.get, address)) for address in _SCANNING_PAGES}
        gc.collect()
        situations = {"no changes": await _compare(fleets, requests, rounds, with_reports=False)}
        situations["reports arrive"] = await _compare(fleets, requests, rounds, with_reports=True)
        for fleet in fleets:
            fleet.renew_all()
        after_renewal = await _describe_long_request(requests[-1]["overview"])
        situations["all hosts outdated"] = await _compare(fleets, requests, rounds, with_reports=True)
    say(f"ms of CPU with {SMALL_FLEET} hosts, with {LARGE_FLEET:,} hosts, and the ratio; medians of {rounds} rounds")
    say(
        table([("", *situations), *((name, *(column[name] for column in situations.values())) for name in requests[0])])
    )
    for address, description in scans.items():
        say(f"the first request for /ui/{address} with {LARGE_FLEET:,} hosts: {description}")
    say(f"building an index of {LARGE_FLEET:,} hosts, once for each kind of viewer: {first_query}")
    say(f"the first overview after the renewal of all certificates: {after_renewal}")
