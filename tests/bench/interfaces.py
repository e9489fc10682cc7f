"""`scripts/bench interfaces`: the CPU time of each page, list command and agent command, on two sizes of installation.

The node runs in this process, with in-memory storage. Before each request or command, a certificate and a host report
change. A command's time is that of its process plus that of the node. The pages come from the route table, and the
list commands from the command tree, so new ones are measured too.
"""

from __future__ import annotations

import gc
import os
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path
from random import Random

import attrs
import click
import httpx
import trio
from msgspec.structs import replace
from quart_trio import QuartTrio

from acme_manager.admin_cli.main import root
from acme_manager.common.ports.issuance import OrderRequest
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.access.token import COMBINABLE_SCOPES
from tests.bench import empty_handler, machine
from tests.bench.company import Company
from tests.bench.figures import say, table
from tests.bench.hosts import GroupedMapNode
from tests.bench.servers import BenchFailed
from tests.bench.web_host import WebHost, open_web_host
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.socket_server import serving
from tests.unit.server.web.browser import Browser, administrator, owner
from tests.unit.server.web.marked_data import ALICE, build_migration, open_planted
from tests.unit.server.web.routes import Role, address_of, get_routes

_SEED = 1
_SMALL_CERTIFICATES = 100
_SMALL_HOST_SITES = 3
_LARGE_HOST_SITES = 200
_TIMEOUT_SECONDS = 300
_ENDLESS_PAGES = {"events"}
# Searches, and the lists that the route table has only with a filter.
_FURTHER_PAGES = (
    "findings",
    "find?q=shop",
    *(f"{page}?q=shop" for page in ("certificates", "hosts", "tokens", "endpoints", "findings", "audit")),
)
# The commands that read whole collections, but whose names don't begin with "list".
_FURTHER_CLI_COMMANDS = (
    "status",
    "health",
    "get-started",
    "search shop",
    "report inventory",
    "report compliance",
    "audit verify",
    f"team review {ALICE.owner}",
    "export",
)
_REQUIRED_ARGUMENTS = {"issuer list-roots": "private", "acme-client list": ALICE.place["token"]}

Action = Callable[[], Awaitable[object]]


class _StableChainCa(MemoryCa):
    """Delivers the same intermediates with each certificate, as a real CA does. `MemoryCa` signs them each time."""

    _intermediates = ""

    def _sign(self, request: OrderRequest) -> str:
        leaf, end, intermediates = super()._sign(request).partition("-----END CERTIFICATE-----\n")
        self._intermediates = self._intermediates or intermediates
        return leaf + end + self._intermediates


@attrs.frozen(kw_only=True)
class Installation:
    """A company's node, and one real host."""

    company: Company
    url: str
    folder: Path
    host: WebHost


@attrs.frozen
class _Results:
    """The costs of each action on one installation, by round. The first round fills the caches."""

    costs: Mapping[str, Sequence[machine.Cost]]
    baseline_ms: float

    def get_milliseconds(self, name: str) -> float:
        return _get_median_milliseconds(self.costs[name][1:])


@asynccontextmanager
async def open_installation(folder: Path, certificate_count: int, site_count: int) -> AsyncIterator[Installation]:
    """Run a node with a company's data, and a host with this number of sites."""
    clock = SystemClock()
    options = {"storage": MemoryStorage(clock), "cluster": GroupedMapNode(), "lookup": MemoryLookup({})}
    async with open_planted(ALICE, clock=clock, ca=_StableChainCa(), **options) as api, serving(api.app) as server:
        api.harness.ca.now = clock.now
        migration = replace(build_migration(ALICE), expires_at=clock.now() + timedelta(days=1))
        await api.services.features.migrations.store.save(migration)
        company = Company(api, certificate_count, Random(_SEED))
        await company.populate()
        headers = api.token(*COMBINABLE_SCOPES, username="hosting", rate_limit_max_requests=1_000_000)
        token = headers["Authorization"].removeprefix("Bearer ")
        async with open_web_host(folder, server.url, token, site_count) as host:
            yield Installation(company=company, url=server.url, folder=folder, host=host)


def _choose_objects(company: Company) -> dict[str, str]:
    """Return the values for the placeholders of the route table. The host and its token are the largest of `ALICE`."""
    hosts = [host for host in company.hosts if host.token.username == ALICE.owner]
    largest = max(hosts, key=lambda host: len(host.report.certificates))
    return ALICE.place | {"host": largest.report.host, "machine": largest.token.id}


async def _get(app: QuartTrio, address: str, cookies: Mapping[str, str]) -> None:
    """Request an address. Quart's test client is not used, because it blocks on a long streamed response."""
    transport = httpx.ASGITransport(app)
    async with httpx.AsyncClient(transport=transport, cookies=dict(cookies), trust_env=False) as client:
        response = await client.get(f"http://localhost{address}", headers={"Accept-Encoding": "identity"})
    if response.status_code != 200:
        raise BenchFailed(f"status {response.status_code}")


def _get_cookies(browser: Browser) -> Mapping[str, str]:
    return {cookie.name: cookie.value for cookie in browser._client.cookie_jar}


async def list_pages(installation: Installation) -> Mapping[str, Action]:
    """Return a request for each page as an administrator, and for each page that a team can see as the largest team."""
    api = installation.company.api
    objects = _choose_objects(installation.company)
    admin_cookies = _get_cookies(await administrator(api))
    team_cookies = _get_cookies(await owner(api))
    pages = [(address, address, Role.OWNER) for address in _FURTHER_PAGES]
    for path, route in get_routes(api):
        if path not in _ENDLESS_PAGES and route.who is not Role.STRANGER:
            name = f"{path} {route.query.get('tab', '')}".strip()
            address = address_of(path, route, objects)
            if path == "approval-deny":
                address = f"{path}?id={installation.company.approval_ids[0]}"
            pages.append((name, address, route.who))
    requests = {}
    for name, address, role in pages:
        requests[f"/ui/{name}"] = partial(_get, api.app, f"/ui/{address}", admin_cookies)
        if role is not Role.ADMIN:
            requests[f"/ui/{name} (team)"] = partial(_get, api.app, f"/ui/{address}", team_cookies)
    return requests


def _find_list_commands(group: click.Group, path: Sequence[str] = ()) -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from _find_list_commands(command, (*path, name))
        elif name.startswith("list"):
            words = " ".join((*path, name))
            yield f"{words} {_REQUIRED_ARGUMENTS.get(words, '')}".strip()


async def _run_cli(installation: Installation, words: str) -> None:
    environ = {
        "PATH": os.environ["PATH"],
        "HOME": str(installation.folder),
        "ACME_MANAGER_URL": installation.url,
        "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"],
    }
    command = [Path(sys.executable).with_name("acme-manager"), *words.split()]
    result = await trio.run_process(command, env=environ, capture_stdout=True, capture_stderr=True, check=False)
    if result.returncode and not result.stdout:  # `status` and `health` report problems with their exit code
        raise BenchFailed(result.stderr.decode())


def list_cli_commands(installation: Installation) -> Mapping[str, Action]:
    """Return each list command of `acme-manager`."""
    commands = (*_find_list_commands(root), *_FURTHER_CLI_COMMANDS)
    return {words: partial(_run_cli, installation, words) for words in commands}


async def _measure(action: Action) -> machine.Cost:
    with trio.fail_after(_TIMEOUT_SECONDS), machine.measured({}) as cost:
        await action()
    return cost


def _get_median_milliseconds(costs: Sequence[machine.Cost]) -> float:
    return 1000 * statistics.median(cost.own + cost.children for cost in costs)


async def _measure_group(company: Company, actions: Mapping[str, Action], baseline: Action, rounds: int) -> _Results:
    costs: dict[str, list[machine.Cost]] = {}
    baseline_costs = []
    for name, action in actions.items():
        try:
            for _ in range(1 + rounds):
                company.change_something()
                cost = await _measure(action)
                costs.setdefault(name, []).append(cost)
        except BenchFailed as error:  # such as the form for removing a stopped node
            costs.pop(name, None)
            say(f"  not measured: {name}: {error}".rstrip())
        baseline_costs.append(await _measure(baseline))
    return _Results(costs, _get_median_milliseconds(baseline_costs))


async def _measure_installation(certificate_count: int, site_count: int, rounds: int) -> Mapping[str, _Results]:
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with open_installation(Path(folder), certificate_count, site_count) as installation:
            company = installation.company
            host = installation.host
            say(
                f"{certificate_count:,} certificates, {len(company.owners)} teams, {len(company.hosts):,} hosts, "
                f"and an agent with {site_count} sites"
            )
            groups = {
                "web UI, next to an empty handler": (
                    await list_pages(installation),
                    partial(_get, empty_handler.app, "/", {}),
                ),
                "acme-manager, next to --version": (
                    list_cli_commands(installation),
                    partial(_run_cli, installation, "--version"),
                ),
                "acme-manager-client, next to --help": (host.list_commands(), partial(host.run, "--help")),
            }
            gc.collect()
            gc.freeze()  # as a node does when it has loaded its records
            try:
                return {title: await _measure_group(company, *group, rounds) for title, group in groups.items()}
            finally:
                gc.unfreeze()


def _print_comparison(title: str, small: _Results, large: _Results) -> None:
    """Print a table that starts with the most expensive action on the large installation."""
    names = sorted(small.costs.keys() & large.costs.keys(), key=large.get_milliseconds, reverse=True)
    rows = [("", "small", "large", "large/small", "small/baseline", "large/baseline", "large: node", "large: first")]
    for name in names:
        small_ms = small.get_milliseconds(name)
        large_ms = large.get_milliseconds(name)
        first, *later = large.costs[name]
        ratios = (large_ms / small_ms, small_ms / small.baseline_ms, large_ms / large.baseline_ms)
        node_ms = 1000 * statistics.median(cost.own for cost in later)
        figures = (small_ms, large_ms, *ratios, node_ms, _get_median_milliseconds([first]))
        rows.append((name, *(f"{figure:7.1f}" for figure in figures)))
    say(f"\n{title}")
    say(table(rows))
    for size, results in (("small", small), ("large", large)):
        median_ms = statistics.median(map(results.get_milliseconds, names))
        say(
            f"{size}: the median of these {len(names)} is {median_ms:.1f} ms, the baseline {results.baseline_ms:.1f} ms"
        )


async def bench_interfaces(certificate_count: int, rounds: int) -> None:
    """Print a table each for the pages, the list commands and the agent's commands. Raises BenchFailed."""
    say(f"interfaces: ms of CPU, medians of {rounds} rounds after a first round")
    # One after the other, because each agent would discover the other host's nginx.
    small = await _measure_installation(_SMALL_CERTIFICATES, _SMALL_HOST_SITES, rounds)
    large = await _measure_installation(certificate_count, _LARGE_HOST_SITES, rounds)
    for title in small:
        _print_comparison(title, small[title], large[title])
