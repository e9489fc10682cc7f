"""`scripts/bench new-sites`: the time until new nginx sites have HTTPS, next to `certbot --nginx`.

Each round starts with two fresh hosts, on which one site already has a certificate: so the agent is enrolled, and
certbot has an account. Each site gets its own certificate by HTTP-01, which takes one run of certbot for each site.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from scripts.packages.system import Failed
from tests.bench.figures import ratio, say, spread
from tests.bench.servers import BenchFailed
from tests.integration.machines import Machine
from tests.integration.migration.lab import ISSUER, OWNER, ZONE, Lab, add_nginx_site, open_lab, run_on
from tests.integration.migration.observer import Endpoint, Observer
from tests.support.namespace_hosts import why_no_hosts

_TARGET_RATIO = 0.5


async def _install_with_agent(lab: Lab, machine: Machine, names: Sequence[str]) -> None:
    options = [f"--owner={OWNER}", f"--issuer={ISSUER}", "--unattended", *(f"--names={name}" for name in names)]
    command = await lab.run_admin_cli("host", "add", *options)
    await run_on(machine, command.stdout.replace("sudo ", ""))


async def _install_with_certbot(_lab: Lab, machine: Machine, names: Sequence[str]) -> None:
    for name in names:
        await run_on(machine, f"certbot --nginx --no-redirect -d {name}")  # the agent adds no redirect either


_CONTENDERS = {"agent": _install_with_agent, "certbot": _install_with_certbot}


async def bench_new_sites(site_count: int, rounds: int) -> None:
    """Run both contenders in alternating order, and print the results. Raises BenchFailed."""
    if reason := why_no_hosts():
        raise BenchFailed(reason)
    say(f"new-sites: {site_count} nginx sites, each with its own certificate, by HTTP-01 against Pebble")
    seconds: dict[str, list[float]] = {contender: [] for contender in _CONTENDERS}
    for number in range(rounds):
        order = sorted(_CONTENDERS, reverse=bool(number % 2))
        with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
            async with open_lab(Path(folder), order) as lab:
                for contender in order:
                    await _add_sites(lab, contender, ["first"])
                    duration = await _add_sites(lab, contender, [f"site{index}" for index in range(site_count)])
                    seconds[contender].append(duration)
                    say(f"  round {number + 1}  {contender:<8} {duration:6.1f} s")
    say("\nmedian (minimum - maximum)")
    for contender, durations in seconds.items():
        say(f"{contender}: {spread(durations)} s")
    say(f"agent / certbot: {ratio(seconds['agent'], seconds['certbot'], 2)} (target for 20 sites: {_TARGET_RATIO})")


async def _add_sites(lab: Lab, contender: str, labels: Sequence[str]) -> float:
    """Add sites on port 80, and return the seconds that a contender's commands take to give the sites HTTPS."""
    machine = lab.machines[contender]
    names = [f"{label}.{contender}.{ZONE}" for label in labels]
    for name in names:
        add_nginx_site(machine, name)
    await lab.publish(machine, *names)
    await run_on(machine, "systemctl reload-or-restart nginx")
    observer = Observer(lab.internet, lab.root_pem, [Endpoint(name, lab.addresses[contender]) for name in names])
    started = time.monotonic()
    try:
        await _CONTENDERS[contender](lab, machine, names)
        duration = time.monotonic() - started
        observer.read_serials()
    except (Failed, OSError) as error:
        raise BenchFailed(f"{contender} has not given every site a valid certificate: {error}") from error
    return duration
