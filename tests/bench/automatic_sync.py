"""`scripts/bench automatic-sync`: the time until a new site is served, next to Caddy, and the CPU time of an idle host.

Caddy's existing sites have certificates from its internal CA, because Caddy paces its orders at one a second. Caddy
orders the certificate of each new site from the same Pebble as the agent's server.
"""

from __future__ import annotations

import os
import re
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

import trio

from acme_manager.agent.relay.listener import IDLE_TIMEOUT_SECONDS
from acme_manager.common.util.concurrency import unwrap_single_exception
from scripts.packages.system import Failed
from tests.bench.figures import ratio, say, spread, table
from tests.bench.servers import BenchFailed
from tests.integration.machines import Machine
from tests.integration.migration.lab import ZONE, Lab, add_nginx_site, open_lab, run_on
from tests.integration.migration.site_owner import SYNC, enroll, observe
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import WAIT_TIMEOUT_SECONDS

_TARGET_SECONDS = 10
_TARGET_CPU_RATIO = 1.1
_HANDSHAKE_INTERVAL_SECONDS = 0.05
_RUN_INTERVAL_SECONDS = 300  # of the agent's periodic run
_REST_SECONDS = 60
_QUIET_SECONDS = 3
_QUIET_CPU_SECONDS = 0.02
_SLICE = "agent.slice"
_MOVE_UNITS_TO_SLICE = f"""
mkdir /etc/systemd/system/acme-manager-.service.d
printf '[Service]\\nSlice={_SLICE}\\n' >/etc/systemd/system/acme-manager-.service.d/slice.conf
systemctl daemon-reload
"""
_CADDYFILE = "/etc/caddy/Caddyfile"
_CADDY_OPTIONS = "{\n    skip_install_trust\n}\n"
_CADDY_OLD_SITE = "{name} {{\n    tls internal\n    respond {name}\n}}\n"
_CADDY_NEW_SITE = """\
{name} {{
    tls {{
        issuer acme {directory} {{
            disable_tlsalpn_challenge
        }}
    }}
    respond {name}
}}
"""


async def bench_automatic_sync(site_count: int, rounds: int, idle_seconds: int | None) -> None:
    """Print the results. Without `idle_seconds`, the idle CPU time is extrapolated. Raises BenchFailed."""
    if reason := why_no_hosts():
        raise BenchFailed(reason)
    say(f"automatic-sync: nginx and Caddy with {site_count} sites, each with its own certificate, by HTTP-01")
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with open_lab(Path(folder), ("automatic", "manual", "caddy")) as lab:
            automatic, manual, caddy = lab.machines.values()
            try:
                await _set_up_caddy(caddy, site_count)
                await _set_up_agents(lab, site_count, {automatic: "--automatic", manual: ""})
                await _wait_until_quiet([automatic, manual])
                if idle_seconds != 0:
                    await _compare_idle_hosts([automatic, manual], rounds, idle_seconds)
                await _compare_new_sites(lab, rounds)
            except (Failed, OSError) as error:
                raise BenchFailed(f"a contender has failed: {error}") from error


async def _set_up_caddy(machine: Machine, site_count: int) -> None:
    sites = (_CADDY_OLD_SITE.format(name=name) for name in _list_old_names(machine, site_count))
    machine.file(_CADDYFILE).write_text(_CADDY_OPTIONS + "".join(sites))
    await run_on(machine, "systemctl start caddy")


async def _set_up_agents(lab: Lab, site_count: int, sync_flags: Mapping[Machine, str]) -> None:
    with unwrap_single_exception():
        async with trio.open_nursery() as nursery:
            for machine, sync_flag in sync_flags.items():
                nursery.start_soon(_set_up_agent, lab, machine, site_count, sync_flag)


async def _set_up_agent(lab: Lab, machine: Machine, site_count: int, sync_flag: str) -> None:
    """Enroll a host with one site, and add the other sites with one `sync`."""
    names = _list_old_names(machine, site_count)
    await lab.publish(machine, *names)
    add_nginx_site(machine, names[0])
    await run_on(machine, f"{_MOVE_UNITS_TO_SLICE}systemctl start nginx")
    await enroll(lab, machine, "--allow-sync")
    for name in names[1:]:
        add_nginx_site(machine, name)
    await run_on(machine, f"systemctl reload nginx; {SYNC} --yes {sync_flag}")
    observe(lab, machine, *names).read_serials()


async def _compare_new_sites(lab: Lab, rounds: int) -> None:
    """Add sites to the two hosts in alternating order."""
    seconds = defaultdict[str, list[float]](list)
    for number in range(rounds):
        for contender in sorted(("automatic", "caddy"), reverse=bool(number % 2)):
            seconds[contender].append(await _measure_new_site(lab, lab.machines[contender], f"new{number}"))
            say(f"  round {number + 1}  {contender:<10} {seconds[contender][-1]:5.2f} s")
            await _wait_until_quiet([lab.machines["automatic"]])
    say(f"from the reload until a new site is served, at a load average of {os.getloadavg()[0]:.1f}")
    say(f"  automatic sync {spread(seconds['automatic'], 2)} s (target for 100 sites: {_TARGET_SECONDS})")
    say(f"  Caddy {spread(seconds['caddy'], 2)} s")
    say(f"  automatic sync / Caddy: {ratio(seconds['automatic'], seconds['caddy'])}")


async def _measure_new_site(lab: Lab, machine: Machine, label: str) -> float:
    """Return the seconds from the start of the reload until a validating client's first handshake with a new site."""
    name = f"{label}.{machine.name}.{ZONE}"
    await lab.publish(machine, name)
    if machine.name == "caddy":
        service = "caddy"
        with machine.file(_CADDYFILE).open("a") as file:
            file.write(_CADDY_NEW_SITE.format(name=name, directory=lab.ca.directory))
    else:
        service = "nginx"
        add_nginx_site(machine, name)
    observer = observe(lab, machine, name)
    started = time.monotonic()
    await run_on(machine, f"systemctl reload {service}")
    while True:
        try:
            observer.read_serials()
        except OSError:
            if time.monotonic() - started > WAIT_TIMEOUT_SECONDS:
                raise
            await trio.sleep(_HANDSHAKE_INTERVAL_SECONDS)
        else:
            return time.monotonic() - started


async def _compare_idle_hosts(machines: Sequence[Machine], rounds: int, idle_seconds: int | None) -> None:
    """Print the CPU time of all of the agent's units, on both hosts at the same time."""
    await trio.sleep(IDLE_TIMEOUT_SECONDS)  # the exit of the setup's relay is no cost of an idle host
    rows = {}
    if idle_seconds:
        totals = await _measure_rest(machines, idle_seconds)
    else:
        runs = [await _measure_periodic_run(machines) for _ in range(rounds)]
        run = {machine: statistics.median(cost[machine] for cost in runs) for machine in machines}
        rest = await _measure_rest(machines, _REST_SECONDS)
        rows = {"the periodic run": run, f"between runs, from {_REST_SECONDS} s": rest}
        totals = {machine: run[machine] + rest[machine] for machine in machines}
    rows["total"] = totals
    header = (f"CPU ms in {_RUN_INTERVAL_SECONDS} idle seconds", *(machine.name for machine in machines))
    lines = [(title, *(f"{1000 * row[machine]:.0f}" for machine in machines)) for title, row in rows.items()]
    say(table([header, *lines]))
    with_mode, without_mode = totals.values()
    say(f"with / without automatic sync: {with_mode / without_mode:.2f} (target: {_TARGET_CPU_RATIO})")


async def _measure_rest(machines: Sequence[Machine], seconds: int) -> Mapping[Machine, float]:
    """Measure for some seconds, and return the CPU seconds scaled to the interval of the periodic run."""
    before = _read_cpu_seconds(machines)
    await trio.sleep(seconds)
    after = _read_cpu_seconds(machines)
    return {machine: (after[machine] - before[machine]) * _RUN_INTERVAL_SECONDS / seconds for machine in machines}


async def _measure_periodic_run(machines: Sequence[Machine]) -> Mapping[Machine, float]:
    before = _read_cpu_seconds(machines)
    for machine in machines:
        machine.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")
    await _wait_until_quiet(machines)
    after = _read_cpu_seconds(machines)
    return {machine: after[machine] - before[machine] for machine in machines}


async def _wait_until_quiet(machines: Sequence[Machine]) -> None:
    """Wait until the agent's units have used next to no CPU time for a few seconds. Raises BenchFailed."""
    with trio.move_on_after(WAIT_TIMEOUT_SECONDS):
        while True:
            before = sum(_read_cpu_seconds(machines).values())
            await trio.sleep(_QUIET_SECONDS)
            if sum(_read_cpu_seconds(machines).values()) - before < _QUIET_CPU_SECONDS:
                return
    raise BenchFailed(f"the agent is still busy after {WAIT_TIMEOUT_SECONDS:.0f} seconds without a change")


def _read_cpu_seconds(machines: Sequence[Machine]) -> Mapping[Machine, float]:
    """Return the CPU time of each machine's slice, which includes the units that have ended."""
    seconds = {}
    for machine in machines:
        hybrid_layout = machine.file("/sys/fs/cgroup/unified")
        cgroups = hybrid_layout if hybrid_layout.is_dir() else hybrid_layout.parent
        (microseconds,) = re.findall(r"usage_usec (\d+)", (cgroups / _SLICE / "cpu.stat").read_text())
        seconds[machine] = int(microseconds) / 1e6
    return seconds


def _list_old_names(machine: Machine, site_count: int) -> Sequence[str]:
    return [f"site{index}.{machine.name}.{ZONE}" for index in range(site_count)]
