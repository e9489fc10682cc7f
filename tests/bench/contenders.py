"""The contenders of `scripts/bench issue`. Each obtains certificates from test servers started for that run."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import attrs
import trio

from tests.bench.machine import Cost, measured
from tests.bench.servers import ZONE, Parts, check_certificates, check_clean, names, run_module, run_program
from tests.support.embedded_cluster import open_embedded_cluster
from tests.support.program import Program
from tests.support.source_tree import THIS_CHECKOUT, SourceTree

OURS = "acme-manager"
BARE = "bare loop"
LEGO = "lego"
CERTBOT = "certbot"


@attrs.frozen(kw_only=True)
class Run:
    """The result of one contender in one round."""

    certificates: int
    cost: Cost
    cpu: float  # seconds of the contender's own processes

    @property
    def rate(self) -> float:
        """Certificates per second."""
        return self.certificates / self.cost.wall

    @property
    def cpu_ms(self) -> float:
        """CPU milliseconds per certificate."""
        return 1000 * self.cpu / self.certificates


Contender = Callable[[Path, Parts, int, int], Awaitable[Run]]
"""Called with an empty folder, the parts, the number of certificates and the number in flight."""


async def ours(folder: Path, parts: Parts, count: int, in_flight: int, source: SourceTree = THIS_CHECKOUT) -> Run:
    """Measure a server with embedded storage. All certificates are requested concurrently through the API."""
    domains = names("a", count)
    issuer = {
        "ca_dir_url": parts.ca.directory,
        "ca_bundle": str(parts.ca.ca_pem),
        "dns_challenge": "rfc2136",
        "overall_request_limit": 1000,  # the maximum, so that nothing is throttled
        "max_orders": in_flight,
    }
    async with open_embedded_cluster(
        folder, count=1, issuers={"pebble": issuer}, dns=parts.dns, command=source.server_command
    ) as cluster:
        (server,) = cluster.nodes
        await server.start()
        token = await server.new_token()
        (openbao_pid,) = cluster.openbao_servers(server)
        pids = {OURS: server.program.pid, "OpenBao": openbao_pid, **_pids(parts)}
        order = {"url": server.url, "token": token, "issuer": "pebble", "names": domains, "pids": pids}
        done = await run_module("tests.bench.api_client", order)
    check_certificates(done["certificates"], domains, OURS)
    await check_clean(parts.dns, domains, OURS)
    cost = Cost(**done["cost"])
    return Run(certificates=count, cost=cost, cpu=cost.parts[OURS])


async def bare(folder: Path, parts: Parts, count: int, in_flight: int) -> Run:
    """Run the minimal ACME client in one Trio process, as a lower bound."""
    domains = names("b", count)
    order = {
        "directory": parts.ca.directory,
        "ca_pem": str(parts.ca.ca_pem),
        "dns": parts.dns.at,
        "key": attrs.asdict(parts.dns.key),
        "zone": ZONE,
        "names": domains,
        "in_flight": in_flight,
        "pids": _pids(parts),
    }
    done = await run_module("tests.bench.minimal_client", order)
    check_certificates(done["certificates"], domains, BARE)
    await check_clean(parts.dns, domains, BARE)
    cost = Cost(**done["cost"])
    return Run(certificates=count, cost=cost, cpu=cost.own)


async def lego(folder: Path, parts: Parts, count: int, in_flight: int) -> Run:
    """A lego process per certificate, in as many folders as are in flight, without its waits for propagation."""
    key = parts.dns.key
    env = {
        "PATH": os.environ["PATH"],
        "HOME": str(folder),
        "LEGO_CA_CERTIFICATES": str(parts.ca.ca_pem),
        "RFC2136_NAMESERVER": f"{parts.dns.address}:{parts.dns.port}",
        "RFC2136_TSIG_KEY": key.name,
        "RFC2136_TSIG_SECRET": key.secret,
        "RFC2136_TSIG_ALGORITHM": f"{key.algorithm}.",
        "RFC2136_POLLING_INTERVAL": "0",
        "RFC2136_PROPAGATION_TIMEOUT": "10",
    }

    async def obtain_certificate(state: Path, name: str) -> str:
        command = ["lego", "--path", str(state), "--server", parts.ca.directory, "--accept-tos"]
        command += ["--email", "bench@example.test", "--key-type", "ec256", "--dns", "rfc2136", "--dns.disable-cp"]
        command += ["--dns.resolvers", f"{parts.dns.address}:{parts.dns.port}", "--domains", name, "run"]
        await run_program(command, env, folder)
        return (state / "certificates" / f"{name}.crt").read_text()

    async def account(state: Path, warm: str) -> None:
        await obtain_certificate(state, warm)  # lego has no command that makes an account only

    return await _in_parallel(LEGO, folder, parts, names("c", count), in_flight, account, obtain_certificate)


async def certbot(folder: Path, parts: Parts, count: int, in_flight: int) -> Run:
    """A certbot process per certificate, in as many folders as are in flight, without its wait for propagation."""
    key = parts.dns.key
    credentials = folder / "rfc2136.ini"
    credentials.touch(0o600)
    credentials.write_text(
        f"dns_rfc2136_server = {parts.dns.address}\ndns_rfc2136_port = {parts.dns.port}\n"
        f"dns_rfc2136_name = {key.name}\ndns_rfc2136_secret = {key.secret}\n"
        f"dns_rfc2136_algorithm = {key.algorithm.upper()}\n"
    )
    env = {"PATH": os.environ["PATH"], "HOME": str(folder), "REQUESTS_CA_BUNDLE": str(parts.ca.ca_pem)}

    def command(verb: str, state: Path) -> list[str]:
        folders = [f"--{kind}-dir={state / kind}" for kind in ("config", "work", "logs")]
        return ["certbot", verb, "--non-interactive", "--agree-tos", "--server", parts.ca.directory, *folders]

    async def account(state: Path, _warm: str) -> None:
        await run_program([*command("register", state), "--email", "bench@example.test"], env, folder)

    async def obtain_certificate(state: Path, name: str) -> str:
        options = ["--dns-rfc2136", "--dns-rfc2136-credentials", str(credentials)]
        options += ["--dns-rfc2136-propagation-seconds", "0", "--key-type", "ecdsa", "--domain", name]
        await run_program([*command("certonly", state), *options], env, folder)
        return (state / "config" / "live" / name / "cert.pem").read_text()

    return await _in_parallel(CERTBOT, folder, parts, names("d", count), in_flight, account, obtain_certificate)


async def _in_parallel(
    who: str,
    folder: Path,
    parts: Parts,
    domains: Sequence[str],
    in_flight: int,
    account: Callable[[Path, str], Awaitable[None]],
    obtain_certificate: Callable[[Path, str], Awaitable[str]],
) -> Run:
    """Call `obtain_certificate` from concurrent workers until no domain is left.

    Each worker creates its own account.
    """
    certificates: dict[str, str] = {}
    waiting = list(domains)
    states = [folder / f"state{number}" for number in range(in_flight)]

    async def work(state: Path) -> None:
        while waiting:
            name = waiting.pop()
            certificates[name] = await obtain_certificate(state, name)

    async with trio.open_nursery() as nursery:
        for state, warm in zip(states, names("warm", in_flight), strict=True):
            nursery.start_soon(account, state, warm)
    with measured(_pids(parts)) as cost:
        async with trio.open_nursery() as nursery:
            for state in states:
                nursery.start_soon(work, state)
    check_certificates(certificates, domains, who)
    await check_clean(parts.dns, domains, who)
    return Run(certificates=len(domains), cost=cost, cpu=cost.children)


CONTENDERS: Mapping[str, Contender] = {OURS: ours, BARE: bare, LEGO: lego, CERTBOT: certbot}


def select_contenders(selected_names: Sequence[str] | None, sources: Sequence[SourceTree]) -> Mapping[str, Contender]:
    """Return the selected contenders (all by default), and the server of each other commit."""
    other_commits = {source.name: partial(ours, source=source) for source in sources if source is not THIS_CHECKOUT}
    return {**{name: CONTENDERS[name] for name in selected_names or CONTENDERS}, **other_commits}


def _pids(parts: Parts) -> dict[str, int]:
    return {name: program.pid for name, program in _programs(parts).items()}


def _programs(parts: Parts) -> dict[str, Program]:
    return {"Pebble": parts.ca.program, "BIND": parts.dns.program}
