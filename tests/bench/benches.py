"""Runs the selected benchmarks and reports the machine's speed during the run."""

from __future__ import annotations

import logging
import statistics
import tempfile
from argparse import Namespace
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

import structlog
import trio

from tests.bench import machine
from tests.bench.access_review import bench_access_review
from tests.bench.acme_server import bench_acme_server
from tests.bench.admin_cli import bench_cli
from tests.bench.agent import bench_agent
from tests.bench.agents import bench_agents
from tests.bench.api import bench_api
from tests.bench.automatic_sync import bench_automatic_sync
from tests.bench.catalogue import bench_catalogue
from tests.bench.connections import bench_connections
from tests.bench.contenders import select_contenders
from tests.bench.endpoints import bench_endpoints
from tests.bench.event_loop import bench_event_loop
from tests.bench.failover import bench_failover
from tests.bench.figures import say
from tests.bench.fleet import bench_fleet
from tests.bench.hosts import bench_hosts
from tests.bench.http import bench_http
from tests.bench.idle import TWO_QUIET_PERIODS_SECONDS, bench_idle
from tests.bench.imports import bench_imports
from tests.bench.interfaces import bench_interfaces
from tests.bench.issue import Plan, bench_issue
from tests.bench.journeys import bench_journeys
from tests.bench.large_requests import bench_requests
from tests.bench.leader_faults import bench_busy, bench_crashes, bench_stalls
from tests.bench.planned_stops import bench_planned_stops
from tests.bench.plugins import bench_plugins
from tests.bench.renewal_tests import bench_renewal_tests
from tests.bench.renewals import bench_renewals
from tests.bench.ring import bench_ring
from tests.bench.ring_start import bench_cold_start
from tests.bench.sites import bench_sites
from tests.bench.start import bench_start
from tests.bench.sync import bench_sync
from tests.bench.ui import bench_ui
from tests.support.private_network import enter_private_network
from tests.support.source_tree import THIS_CHECKOUT, SourceTree, extract_commit


def run(names: Sequence[str], given: Namespace) -> None:
    """Run the named benchmarks in turn. Raises BenchFailed and ProgramFailed."""
    enter_private_network()  # otherwise, agents would discover and probe the services of this machine
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        sources = [THIS_CHECKOUT]
        if given.beside:
            sources.append(extract_commit(given.beside, Path(folder)))
        for source in sources:
            source.compile()
        _run_benches(names, given, sources)


def _run_benches(names: Sequence[str], given: Namespace, sources: Sequence[SourceTree]) -> None:
    rounds = given.rounds or 3
    plan = Plan(
        rounds=rounds,
        certificates=given.certificates or 100,
        peers=given.peers,
        in_flight=given.in_flight,
        contenders=select_contenders(given.only, sources),
    )
    benches: dict[str, Callable[[], Awaitable[None]]] = {
        "issue": partial(bench_issue, plan),
        "api": partial(bench_api, rounds, given.seconds),
        "ring": partial(bench_ring, rounds=rounds, seconds=given.seconds),
        "start": partial(bench_start, rounds, sources),
        "cold-start": partial(bench_cold_start, given.certificates or 100_000, rounds),
        "failover": partial(
            bench_failover, rounds=given.rounds or 10, stops=given.stops or 3, tokens=given.tokens or 0
        ),
        "sites": partial(bench_sites, rounds),
        "busy": partial(bench_busy, given.seconds, sources),
        "stalls": partial(bench_stalls, rounds, sources),
        "crashes": partial(bench_crashes, rounds, sources),
        "plugins": partial(bench_plugins, rounds),
        "planned-stops": partial(bench_planned_stops, given.stops or 30, sources),
        "renewals": partial(bench_renewals, 100_000, 20),
        "catalogue": partial(bench_catalogue, 50_000, 5),
        "requests": partial(bench_requests, 10_000),
        "event-loop": partial(bench_event_loop, 100_000),
        "fleet": partial(bench_fleet, given.certificates or 1000, rounds),
        "agent": partial(bench_agent, rounds, 60 if given.idle is None else given.idle, sources),
        "agents": partial(bench_agents, given.agents, 10, given.followers, sources),
        "sync": partial(bench_sync, given.host, given.sites, given.certificates or 1000, rounds),
        "automatic-sync": partial(bench_automatic_sync, given.sites, rounds, given.idle),
        "access-review": partial(bench_access_review, given.entries, given.segment_entries, rounds, sources),
        "idle": partial(bench_idle, TWO_QUIET_PERIODS_SECONDS if given.idle is None else given.idle, sources),
        "hosts": partial(bench_hosts, given.rounds or 9),
        "interfaces": partial(bench_interfaces, given.certificates or 10_000, rounds),
        "renewal-tests": bench_renewal_tests,
        "endpoints": partial(bench_endpoints, 5000, max(given.seconds, 30)),
        "connections": partial(bench_connections, given.connections, sources),
        "ui": partial(bench_ui, rounds),
        "journeys": bench_journeys,
        "imports": partial(bench_imports, rounds),
        "cli": partial(bench_cli, rounds),
        "http": partial(bench_http, rounds),
        "acme-server": partial(bench_acme_server, rounds),
    }
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    for name in names:
        before = machine.baseline()
        trio.run(benches[name])
        taken = statistics.mean((before, machine.baseline()))
        say(f"baseline: {taken:.1f} ms of CPU to write and read 1,000 records (see docs/reference/performance.md)")
