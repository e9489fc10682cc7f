"""`scripts/bench sync`: `acme-manager-client sync` next to certbot, on hosts that already have many sites.

The agent has ordered each site's certificate. certbot has ordered one certificate, and the other sites have copies of
that lineage: certbot reads the same files as for real lineages, and nothing is due.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import trio

from scripts.packages.system import Failed
from tests.bench.figures import ratio, say, spread
from tests.bench.servers import BenchFailed
from tests.integration.machines import Machine
from tests.integration.migration.lab import ZONE, Lab, add_nginx_site, open_lab, run_on
from tests.integration.migration.site_owner import EXIT_INCOMPLETE, SYNC, enroll, observe
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import WAIT_TIMEOUT_SECONDS

_AT_REST = "nothing to do, at rest"  # directly after a new site, the agent's service loads its new configuration
_REST_SECONDS = 5
_TARGET_RATIOS = {"one new site": 0.5, "nothing to do": 1.0, _AT_REST: 1.0}
_TARGET_MEGABYTES = 100
_TARGET_CPU_RATIO = 12
_MEASURE_SCRIPT = f"""
import json, resource, subprocess, sys, time
started = time.monotonic()
if subprocess.run(sys.argv[1:], stdout=sys.stderr).returncode not in (0, {EXIT_INCOMPLETE}):
    sys.exit(1)
seconds = time.monotonic() - started
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
json.dump([seconds, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024], open("measurement.json", "w"))
"""
_IMPORT_SCRIPT = """
import importlib, pkgutil, acme_manager.agent, cryptography.hazmat.backends.openssl, httpcore
for module in pkgutil.walk_packages(acme_manager.agent.__path__, "acme_manager.agent."):
    importlib.import_module(module.name)
"""
_COPY_SITE_SCRIPT = """
cd /etc/letsencrypt
for name in {names}; do
    cp -r archive/{first} archive/$name
    mkdir live/$name
    for file in cert chain fullchain privkey; do ln -s ../../archive/$name/${{file}}1.pem live/$name/$file.pem; done
    sed s/{first}/$name/g renewal/{first}.conf >renewal/$name.conf
    for site in /etc/{service}/sites-available/{first}*; do
        sed s/{first}/$name/g $site >/etc/{service}/sites-enabled/$name${{site#*{first}}}
    done
done
systemctl reload {service}
"""


class _Measurement(NamedTuple):
    """The cost of a command with its subprocesses. `megabytes` is the peak memory of the largest process."""

    seconds: float
    cpu_seconds: float
    megabytes: float

    def __str__(self) -> str:
        return f"{self.seconds:5.2f} s, {self.cpu_seconds:5.2f} s of CPU, {self.megabytes:3.0f} MB"


class _WebServer(NamedTuple):
    """A web server, with the name of certbot's plugin and of the systemd service."""

    plugin: str
    service: str
    add_site: Callable[[Machine, str], None]


def _add_apache_site(machine: Machine, name: str) -> None:
    machine.file(f"/etc/apache2/sites-available/{name}.conf").write_text(
        f"<VirtualHost *:80>\n    ServerName {name}\n    DocumentRoot /var/www/html\n</VirtualHost>\n"
    )
    machine.file(f"/etc/apache2/sites-enabled/{name}.conf").symlink_to(f"../sites-available/{name}.conf")


_NGINX = _WebServer("nginx", "nginx", add_nginx_site)
_APACHE = _WebServer("apache", "apache2", _add_apache_site)


async def bench_sync(hosts: Collection[str] | None, site_count: int, large_site_count: int, rounds: int) -> None:
    """Measure some of the hosts, or else all, and print the results. Raises BenchFailed."""
    if reason := why_no_hosts():
        raise BenchFailed(reason)
    _compile_agent()
    hosts = hosts or ("nginx", "apache", "large")
    small_cpu_seconds = None
    if "nginx" in hosts:
        small_cpu_seconds = await _bench_host(_NGINX, site_count, rounds, ("agent", "certbot"))
    if "apache" in hosts:
        await _bench_host(_APACHE, site_count, rounds, ("agent", "certbot"))
    if "large" in hosts:
        if small_cpu_seconds is None:
            small_cpu_seconds = await _bench_host(_NGINX, site_count, 0, ("agent",))
        large_cpu_seconds = await _bench_host(_NGINX, large_site_count, 1, ("agent",))  # has no contender to alternate
        say(
            f"CPU time of {large_site_count} new sites / of {site_count}: "
            f"{large_cpu_seconds / small_cpu_seconds:.1f} (target for 1000 / 100: {_TARGET_CPU_RATIO})"
        )


def _compile_agent() -> None:
    """Store the agent's bytecode, as the packages of both programs do. The hosts can't write to this checkout."""
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    subprocess.run([sys.executable, "-c", _IMPORT_SCRIPT], env=environ, timeout=WAIT_TIMEOUT_SECONDS, check=True)


async def _bench_host(server: _WebServer, site_count: int, rounds: int, contenders: Sequence[str]) -> float:
    """Print the results for one kind of host, and return the CPU seconds in which `sync` has added its sites."""
    say(f"sync: {server.plugin} with {site_count} sites, each with its own certificate, by HTTP-01 against Pebble")
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with open_lab(Path(folder), contenders) as lab:
            try:
                for machine in lab.machines.values():
                    await _add_first_site(lab, machine, server)
                if "certbot" in contenders:
                    await _copy_first_site(lab.machines["certbot"], server, site_count)
                cpu_seconds = await _sync_further_sites(lab, server, site_count)
                if rounds:
                    await _compare(lab, server, site_count, rounds)
            except (Failed, OSError) as error:
                raise BenchFailed(f"a contender has failed: {error}") from error
    return cpu_seconds


async def _add_first_site(lab: Lab, machine: Machine, server: _WebServer) -> None:
    name = _build_name(machine, "first")
    await _add_plain_sites(lab, machine, server, [name])
    await run_on(machine, f"certbot --{server.plugin} -d {name}")


async def _copy_first_site(machine: Machine, server: _WebServer, site_count: int) -> None:
    names = " ".join(_list_further_names(machine, site_count))
    first = _build_name(machine, "first")
    await run_on(machine, _COPY_SITE_SCRIPT.format(first=first, names=names, service=server.service))


async def _sync_further_sites(lab: Lab, server: _WebServer, site_count: int) -> float:
    """Add all sites at once, run `sync`, check that each site has its certificate, and return the CPU seconds."""
    machine = lab.machines["agent"]
    await enroll(lab, machine, "--allow-sync")
    names = _list_further_names(machine, site_count)
    await _add_plain_sites(lab, machine, server, names)
    measurement = await _measure(machine, f"{SYNC} --yes")
    say(f"  one sync for {len(names)} new sites: {measurement}")
    observe(lab, machine, *names).read_serials()
    return measurement.cpu_seconds


async def _compare(lab: Lab, server: _WebServer, site_count: int, rounds: int) -> None:
    """Run the contenders in alternating order."""
    measurements = defaultdict[tuple[str, str], list[_Measurement]](list)
    for number in range(rounds):
        for contender in sorted(lab.machines, reverse=bool(number % 2)):
            machine = lab.machines[contender]
            name = _build_name(machine, f"new{number}")
            await _add_plain_sites(lab, machine, server, [name])
            commands = {
                "agent": [f"{SYNC} --yes"] * 3,
                "certbot": [f"certbot --{server.plugin} -d {name}", "certbot renew", "certbot renew"],
            }
            for task, command in zip(_TARGET_RATIOS, commands[contender], strict=True):
                if task == _AT_REST:
                    await trio.sleep(_REST_SECONDS)
                measurement = await _measure(machine, command)
                measurements[task, contender].append(measurement)
                say(f"  round {number + 1}  {contender:<8} {task:<22} {measurement}")
            observe(lab, machine, name).read_serials()
    say(f"\nmedian (minimum - maximum), at a load average of {os.getloadavg()[0]:.1f}")
    for task, target in _TARGET_RATIOS.items():
        ours = [measurement.seconds for measurement in measurements[task, "agent"]]
        theirs = [measurement.seconds for measurement in measurements[task, "certbot"]]
        megabytes = max(measurement.megabytes for measurement in measurements[task, "agent"])
        say(f"{task}: sync {spread(ours, 2)} s, {megabytes:.0f} MB (target for 100 sites: {_TARGET_MEGABYTES})")
        if theirs:
            say(f"  certbot {spread(theirs, 2)} s")
            say(f"  sync / certbot: {ratio(ours, theirs, 2)} (target for 100 sites: {target})")


def _build_name(machine: Machine, label: str) -> str:
    return f"{label}.{machine.name}.{ZONE}"


def _list_further_names(machine: Machine, site_count: int) -> Sequence[str]:
    return [_build_name(machine, f"site{index}") for index in range(1, site_count)]


async def _add_plain_sites(lab: Lab, machine: Machine, server: _WebServer, names: Sequence[str]) -> None:
    for name in names:
        server.add_site(machine, name)
    await lab.publish(machine, *names)
    await run_on(machine, f"systemctl reload-or-restart {server.service}")


async def _measure(machine: Machine, command: str) -> _Measurement:
    await run_on(machine, f"/usr/bin/python3 -c {shlex.quote(_MEASURE_SCRIPT)} {command}")
    return _Measurement(*json.loads(machine.file("/srv/measurement.json").read_text()))
