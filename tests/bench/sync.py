"""`scripts/bench sync`: `acme-manager-client sync` next to certbot, on nginx hosts that already have many sites.

The agent has ordered each site's certificate. certbot has ordered one certificate, and the other sites have copies of
that lineage: certbot reads the same files as for real lineages, and nothing is due.
"""

from __future__ import annotations

import json
import shlex
import tempfile
from collections.abc import Sequence
from pathlib import Path

from scripts.packages.system import Failed
from tests.bench.figures import ratio, say, spread
from tests.bench.servers import BenchFailed
from tests.integration.machines import Machine
from tests.integration.migration.lab import ZONE, Lab, add_nginx_site, open_lab, run_on
from tests.integration.migration.site_owner import SYNC, enroll, observe, set_up_certbot_site
from tests.support.namespace_hosts import why_no_hosts

_TARGET_RATIOS = {"one new site": 0.5, "nothing to do": 1.0}
_TARGET_MEGABYTES = 100
_MEASURE_SCRIPT = """
import json, resource, subprocess, sys, time
started = time.monotonic()
subprocess.run(sys.argv[1:], check=True, stdout=sys.stderr)
kilobytes = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss
json.dump([time.monotonic() - started, kilobytes / 1024], open("measurement.json", "w"))
"""
_COPY_SITE_SCRIPT = """
cd /etc/letsencrypt
for name in {names}; do
    cp -r archive/{first} archive/$name
    mkdir live/$name
    for file in cert chain fullchain privkey; do ln -s ../../archive/$name/${{file}}1.pem live/$name/$file.pem; done
    sed s/{first}/$name/g renewal/{first}.conf >renewal/$name.conf
    sed s/{first}/$name/g /etc/nginx/sites-available/{first} >/etc/nginx/sites-enabled/$name
done
systemctl reload nginx
"""


async def bench_sync(site_count: int, rounds: int) -> None:
    """Run both contenders in alternating order, and print the results. Raises BenchFailed."""
    if reason := why_no_hosts():
        raise BenchFailed(reason)
    say(f"sync: nginx hosts with {site_count} sites, each with its own certificate, by HTTP-01 against Pebble")
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with open_lab(Path(folder), ("agent", "certbot")) as lab:
            try:
                await _add_existing_sites(lab, site_count)
                await _compare(lab, rounds)
            except (Failed, OSError) as error:
                raise BenchFailed(f"a contender has failed: {error}") from error


async def _add_existing_sites(lab: Lab, site_count: int) -> None:
    agent, certbot = lab.machines.values()
    for machine in (agent, certbot):
        await set_up_certbot_site(lab, machine, _build_name(machine, "first"))
    copied_names = " ".join(_build_name(certbot, f"site{index}") for index in range(1, site_count))
    await run_on(certbot, _COPY_SITE_SCRIPT.format(first=_build_name(certbot, "first"), names=copied_names))
    await enroll(lab, agent, "--allow-sync")
    await _add_plain_sites(lab, agent, [_build_name(agent, f"site{index}") for index in range(1, site_count)])
    seconds, megabytes = await _measure(agent, f"{SYNC} --yes")
    say(f"  one sync has added {site_count - 1} sites in {seconds:.1f} s, with {megabytes:.0f} MB")


async def _compare(lab: Lab, rounds: int) -> None:
    seconds = {task: {contender: list[float]() for contender in lab.machines} for task in _TARGET_RATIOS}
    peak_megabytes = 0.0
    for number in range(rounds):
        for contender in sorted(lab.machines, reverse=bool(number % 2)):
            machine = lab.machines[contender]
            name = _build_name(machine, f"new{number}")
            await _add_plain_sites(lab, machine, [name])
            commands = {"agent": [f"{SYNC} --yes"] * 2, "certbot": [f"certbot --nginx -d {name}", "certbot renew"]}
            for task, command in zip(_TARGET_RATIOS, commands[contender], strict=True):
                duration, megabytes = await _measure(machine, command)
                seconds[task][contender].append(duration)
                say(f"  round {number + 1}  {contender:<8} {task:<14} {duration:5.1f} s {megabytes:4.0f} MB")
                if contender == "agent":
                    peak_megabytes = max(peak_megabytes, megabytes)
            observe(lab, machine, name).read_serials()
    say("\nmedian (minimum - maximum)")
    for task, target in _TARGET_RATIOS.items():
        ours, theirs = seconds[task]["agent"], seconds[task]["certbot"]
        say(f"{task}: sync {spread(ours)} s, certbot {spread(theirs)} s")
        say(f"  sync / certbot: {ratio(ours, theirs, 2)} (target for 100 sites: {target})")
    say(f"peak memory of sync: {peak_megabytes:.0f} MB (target: {_TARGET_MEGABYTES})")


def _build_name(machine: Machine, label: str) -> str:
    return f"{label}.{machine.name}.{ZONE}"


async def _add_plain_sites(lab: Lab, machine: Machine, names: Sequence[str]) -> None:
    for name in names:
        add_nginx_site(machine, name)
    await lab.publish(machine, *names)
    await run_on(machine, "systemctl reload nginx")


async def _measure(machine: Machine, command: str) -> tuple[float, float]:
    """Return the seconds that a command takes, and the peak memory of its largest process, in megabytes."""
    await run_on(machine, f"/usr/bin/python3 -c {shlex.quote(_MEASURE_SCRIPT)} {command}")
    seconds, megabytes = json.loads(machine.file("/srv/measurement.json").read_text())
    return seconds, megabytes
