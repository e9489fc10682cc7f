"""The command line of scripts/bench. The help and the list of missing packages need only the standard library."""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

_BENCHES = {
    "issue": "certificates, next to lego, certbot and a bare ACME client",
    "api": "reads and lists of certificates, next to an empty handler",
    "ring": "the cost of the ring, and how it scales",
    "start": "CPU time from the start of a single node until its first write",
    "cold-start": "the start of a cluster of 100,000 certificates that was stopped as a whole, next to an empty one",
    "failover": "time without writes after the leader has died or stopped",
    "sites": "the same for nodes at three distant sites, with their own storage; needs root",
    "busy": "changes of leader while other programs keep the machine busy",
    "stalls": "changes of leader when the leader stands still for three seconds",
    "crashes": "failed and held writes when a leader with embedded storage is killed",
    "planned-stops": "failed requests while the leader of embedded storage is stopped 30 times",
    "idle": "CPU time and disk writes of a single node at rest, with embedded storage",
    "renewals": "renewals with 100,000 certificates",
    "catalogue": "tables and figures of the web UI with 50,000 certificates",
    "requests": "how long a single request can block the event loop",
    "event-loop": "how long two nodes with 100,000 certificates block their event loops",
    "fleet": "the replacement of all certificates of a CA",
    "plugins": "a DNS record with each family of providers",
    "agent": "the agent, next to the libraries that it is built on",
    "agents": "time until hosts serve renewed certificates",
    "sync": "acme-manager-client sync on hosts with many sites, next to certbot; needs root",
    "automatic-sync": "time until a new site is served, next to Caddy, and an idle host's CPU time; needs root",
    "access-review": "access reviews with 400 days of audit entries",
    "hosts": "pages, alerts and metrics with 10,000 hosts, next to 100 hosts",
    "interfaces": "CPU time of each page, list command and agent command, with little and much data; needs root",
    "renewal-tests": "CPU time of the daily renewal tests of 10,000 certificates; needs root",
    "endpoints": "CPU time of routine checks; orders and pages while 5,000 endpoints are checked, half hanging",
    "connections": "memory, idle CPU time and a restart of three nodes with 10,000 connected agents",
    "ui": "pages of the web UI in a browser",
    "journeys": "how much code, and how many requests, a certificate takes",
    "imports": "importing the server, next to the packages that it is built on",
    "cli": "acme-manager certificate list, next to bao version",
    "http": "a request to a CA, next to httpx's own transport and h11",
    "acme-server": "ACME clients, next to requests to the API",
}
_PUBLISHED = (
    "idle",
    "issue",
    "api",
    "ui",
    "interfaces",
    "access-review",
    "cold-start",
    "failover",
    "crashes",
    "planned-stops",
    "sites",
    "agent",
    "agents",
    "sync",
    "automatic-sync",
    "connections",
    "endpoints",
    "renewal-tests",
)
_GROUPS = {"published": _PUBLISHED, "all": tuple(_BENCHES)}
_GROUP_HELP = {"published": "the benchmarks of docs/reference/performance.md", "all": "every benchmark (default)"}
_SYNC_HOSTS = ("nginx", "apache", "large")
_CONTENDERS = ("acme-manager", "bare loop", "lego", "certbot")
# These can measure another commit too.
_COMPARING_BENCHES = (
    "idle",
    "access-review",
    "issue",
    "start",
    "agent",
    "agents",
    "connections",
    "busy",
    "stalls",
    "crashes",
    "planned-stops",
)
_CERTBOT_PLUGIN = "/usr/lib/python3/dist-packages/certbot_dns_rfc2136"
_CA = ("idle", "issue", "api", "failover", "fleet", "agent", "agents", "connections", "acme-server", "cli", "endpoints")
_LAB = ("sync", "automatic-sync", "renewal-tests")
_PROGRAMS = {  # the package of each program, and the benchmarks and contenders that run it
    "setpriv": ("util-linux", tuple(_BENCHES)),
    "pebble": ("pebble", (*_CA, "start", *_LAB)),
    "named": ("bind9", (*_CA, "start", "plugins", *_LAB)),
    "lego": ("lego", ("lego", "plugins")),
    "certbot": ("certbot", ("certbot", "sync", "automatic-sync")),
    "caddy": ("caddy", ("automatic-sync",)),
    "/usr/lib/python3/dist-packages/certbot_nginx": ("python3-certbot-nginx", ("sync",)),
    "/usr/lib/python3/dist-packages/certbot_apache": ("python3-certbot-apache", ("sync",)),
    "nginx": ("nginx-light", ("interfaces", *_LAB)),
    "systemd-nspawn": ("systemd-container", _LAB),
    _CERTBOT_PLUGIN: ("python3-certbot-dns-rfc2136", ("certbot",)),
    "curl": ("curl", ("connections", *_LAB)),
    "wrk": ("wrk", ("api",)),
    "ip": ("iproute2", ("sites", *_LAB)),
    "chromium-headless-shell": ("chromium-headless-shell", ("ui",)),
}


def main(arguments: list[str]) -> int:
    """Returns the exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description="Measure the server beside what it is compared with. First installs what is missing.",
        epilog="\n".join(["what:", *(f"  {name:<12} {about}" for name, about in (_BENCHES | _GROUP_HELP).items())]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("what", nargs="?", choices=[*_BENCHES, *_GROUPS], default="all", metavar="what")
    parser.add_argument("--rounds", type=_count, help="default 3; failover: kills, default 10")
    parser.add_argument("--stops", type=_count, help="graceful stops; failover: default 3; planned-stops: default 30")
    parser.add_argument("--tokens", type=_count, help="failover: tokens to create first, default none")
    sizes = (
        "issue: for us and the bare loop (100); fleet: to replace, beside a tenth of them (1000); "
        "sync: of the large host (1000); interfaces: of the large installation (10000)"
    )
    parser.add_argument("--certificates", type=_count, help=sizes)
    parser.add_argument("--agents", type=_count, default=50, help="agents: how many, each with a certificate")
    parser.add_argument("--sites", type=_count, default=100, help="sync, automatic-sync: how many the host has (100)")
    parser.add_argument("--host", action="append", choices=_SYNC_HOSTS, help="sync: only these; may be repeated")
    parser.add_argument("--followers", type=_count, help="agents: also measure this many long polls on one node")
    parser.add_argument("--connections", type=_count, default=10_000, help="connections: how many agents")
    parser.add_argument("--entries", type=_count, default=100_500, help="access-review: audit entries (100500)")
    parser.add_argument("--segment-entries", type=_count, default=10, help="access-review: entries per segment (10)")
    parser.add_argument("--peers", type=int, default=24, help="issue: certificates for lego and certbot")
    parser.add_argument("--in-flight", type=int, default=8, help="issue: orders at once")
    parser.add_argument("--only", action="append", choices=_CONTENDERS, help="issue: only these; may be repeated")
    parser.add_argument("--seconds", type=int, default=10, help="api: how long each load lasts; ring: the rest; busy")
    comparing = ", ".join(_COMPARING_BENCHES)
    parser.add_argument("--beside", metavar="COMMIT", help=f"{comparing}: also measure this commit, in the same run")
    idle_help = "seconds to measure at rest (agent: 60, idle: 490, automatic-sync: extrapolated); 0 for none"
    parser.add_argument("--idle", type=int, help=idle_help)
    parser.add_argument("--missing", action="store_true", help="only print which Debian packages are missing")
    args = parser.parse_args(arguments)
    selected = _GROUPS.get(args.what, (args.what,))
    if args.beside and set(selected).isdisjoint(_COMPARING_BENCHES):
        parser.error(f"--beside works only with these benchmarks: {comparing}")
    if args.missing:
        sys.stdout.writelines(f"{package}\n" for package in _missing(selected, args.only or _CONTENDERS))
        return 0
    from tests.bench.benches import run  # noqa: PLC0415 needs what scripts/bench installs
    from tests.bench.servers import BenchFailed  # noqa: PLC0415
    from tests.support.program import ProgramFailed  # noqa: PLC0415

    try:
        run(selected, args)
    except (BenchFailed, ProgramFailed) as error:
        sys.stderr.write(f"scripts/bench: {error}\n")
        return 1
    return 0


def _missing(bench_names: Iterable[str], contenders: Iterable[str]) -> Iterator[str]:
    selected = set(bench_names)
    if "issue" in selected:
        selected.update(contenders)
    for program, (package, users) in _PROGRAMS.items():
        if selected.intersection(users) and not (shutil.which(program) or Path(program).is_dir()):
            yield package


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"'{text}' is not a whole number above 0")
    return int(text)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
