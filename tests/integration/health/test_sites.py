"""Random configurations of nginx, Apache and HAProxy: the status has to match what the clients of every site get.

One agent runs beside the three web servers, and is never restarted. In each round, every web server reloads a new
configuration with at most one mistake. The seed selects the sites, their addresses and the style of the files.
"""

from __future__ import annotations

import fcntl
import json
import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from random import Random

import pytest
import trio
from cryptography import x509

from acme_manager.agent.run.runner import OK
from acme_manager.common.util.concurrency import map_concurrently
from tests.integration.health.expectations import Fault, ManagedCertificate, Shown, SiteObserver, find_disagreements
from tests.integration.health.fleet import ISSUER, read_run_time
from tests.integration.health.interfaces import PROBLEM_LEVELS
from tests.integration.health.layouts import MANAGED, DefaultSite, Layout, Mistake, generate_layout, generate_listeners
from tests.integration.health.observer import create_client
from tests.integration.health.server import TIMEOUT_SECONDS, Server, open_server, retry
from tests.integration.health.web_servers import Apache, Haproxy, Nginx, WebServer
from tests.integration.site import eventually
from tests.support import closing_check
from tests.support.agent import Agent, agent_of
from tests.support.namespace_hosts import why_no_hosts
from tests.support.request_defaults import with_cli_defaults
from tests.support.self_signed import write_certificate

pytestmark = [
    pytest.mark.skipif(bool(why_no_hosts()), reason="agents search for services only in an isolated network"),
    pytest.mark.starts_first,
]

OWNER = "web"
MAX_RUNS_UNTIL_AGREEMENT = 4
REPORT_DELAY_SECONDS = 2  # for the server to show a report instead of the previous report
LEVELS_BY_VERIFICATION = {"current": {"healthy"}, "not_verified": {"not_verified"}, None: {"not_verified"}}


def generate_rounds(rng: Random, domain: str, server_number: int, mistakes: Iterable[Mistake]) -> Iterator[Layout]:
    """Yield the layouts of a server that changes its default site, gets more ports, has mistakes, and is fixed."""
    listeners = generate_listeners(rng, server_number)
    generate = partial(generate_layout, rng, domain)
    yield generate(listeners[:1], DefaultSite.BELOW_WILDCARD, None)
    yield generate(listeners[:1], DefaultSite.WITH_OWN_CERTIFICATE, None)
    for mistake in mistakes:
        yield generate(listeners, rng.choice(list(DefaultSite)), mistake)
    yield generate(listeners, DefaultSite.CATCH_ALL, None)


async def install_certificates(
    server: Server, agent: Agent, web_servers: Sequence[WebServer]
) -> list[ManagedCertificate]:
    """Install the managed certificates of all web servers, and keep a copy of an earlier version of each."""
    entries = []
    copies = {}
    for web_server in web_servers:
        for label, (key_type, subdomains) in MANAGED.items():
            name = f"{web_server.name}-{label}"
            domain, *san = (f"{subdomain}.{web_server.domain}" for subdomain in subdomains)
            entry = with_cli_defaults(name=name, domain=domain, san=",".join(san), issuer=ISSUER)
            await server.post(f"certificate?owner={OWNER}", **entry, key_type=key_type)
            entries.append({**entry, "key_type": key_type, "formats": ["combined"]})
            installed = agent.certificates / f"{name}.combined.pem"
            copies[installed] = web_server.folder / f"stale-{label}.pem"
            web_server.certificate_files |= {label: installed, f"stale-{label}": copies[installed]}
    agent.configure(*entries)
    await run_agent_once(agent)
    for installed, copy in copies.items():
        shutil.copy(installed, copy)
    for entry in entries:
        await server.post(f"certificate/renew?owner={OWNER}", name=entry["name"])
    await run_agent_once(agent)
    return [read_versions(installed, copy) for installed, copy in copies.items()]


async def run_agent_once(agent: Agent) -> None:
    run = await agent.run("--client.pull-only", "--client.once")
    assert run.returncode == OK, run


def read_versions(installed: Path, copy: Path) -> ManagedCertificate:
    leaf = x509.load_pem_x509_certificate(installed.read_bytes())
    return ManagedCertificate(
        id=installed.name.partition(".")[0],
        names=[name.value for name in leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value],
        serial=leaf.serial_number,
        previous_serial=x509.load_pem_x509_certificate(copy.read_bytes()).serial_number,
    )


async def write_unmanaged_certificates(server: Server, web_server: WebServer) -> None:
    files = {label: web_server.folder / f"{label}.pem" for label in ("purchased", "expired", "placeholder")}
    for label, subdomain, lifetime in (("purchased", "partner", "2000h"), ("expired", "*", "2s")):
        request = {
            "common_name": f"{subdomain}.{web_server.domain}",
            "ttl": lifetime,
            "key_type": "ec",
            "key_bits": 256,
        }
        issued = (await server.bao.api("POST", "pki/issue/open", request))["data"]
        files[label].write_text(f"{issued['certificate']}\n{issued['issuing_ca']}\n{issued['private_key']}\n")
    write_certificate(files["placeholder"], "ECDSA", ["localhost"], days=365)
    web_server.certificate_files |= files


def enable_verification(agent: Agent, checked_layouts: Sequence[Layout]) -> None:
    """Turn verification on. The wildcards of these layouts get a `check`, as from the install command."""
    checks = {f"*.{layout.domain}": str(layout.listeners[0]) for layout in checked_layouts}
    entries = agent.content["certificate"]
    for entry in entries:
        if entry["domain"] in checks and entry["key_type"] == "ec256":
            entry["check"] = checks[entry["domain"]]
    agent.configure(*entries, verify=True, discover=True)


@contextmanager
def hold_back_runs(agent: Agent) -> Iterator[int]:
    """Lock the configuration as a setup command does, so that the service's runs wait. Yield the file descriptor.

    A run takes seconds of CPU time, and only a run that begins after the reloads of a round counts.
    """
    with (agent.folder / "client-config.yml").open() as config:
        fcntl.flock(config, fcntl.LOCK_EX)
        yield config.fileno()


async def allow_next_run(agent: Agent, run_lock: int) -> None:
    """Release the lock until a run has begun, and take the lock again when that run has ended."""
    previous_run_time = read_run_time(agent)

    async def has_begun() -> bool:
        return read_run_time(agent) != previous_run_time

    fcntl.flock(run_lock, fcntl.LOCK_UN)
    await eventually(has_begun, TIMEOUT_SECONDS)
    with trio.fail_after(TIMEOUT_SECONDS):  # polling would miss the moment between two consecutive runs
        await trio.to_thread.run_sync(fcntl.flock, run_lock, fcntl.LOCK_EX, abandon_on_cancel=True)


async def compare_with_server(server: Server, run_lock: int, agent: Agent, faults: Sequence[Fault]) -> list[str]:
    """Return the disagreements that outlast several runs."""
    for _ in range(MAX_RUNS_UNTIL_AGREEMENT):
        await allow_next_run(agent, run_lock)
        await trio.sleep(REPORT_DELAY_SECONDS)
        shown = {}
        for row in await retry(partial(server.interfaces.get, "certificates")):
            explanation = " ".join(reason["message"] for reason in row["health"]["reasons"])
            shown[row["name"]] = Shown({row["health"]["level"]}, explanation)
        disagreements = list(find_disagreements(faults, shown))
        if not faults:
            disagreements += (f"false alarm: {title}" for title in await retry(server.interfaces.read_alerts))
        if not disagreements:
            break
    return [f"server: {disagreement}" for disagreement in disagreements]


async def compare_with_status_command(agent: Agent, faults: Sequence[Fault]) -> list[str]:
    """Return the disagreements. A command whose probes were incomplete, as on an overloaded machine, is repeated."""
    for _ in range(MAX_RUNS_UNTIL_AGREEMENT):
        status = await agent.run("status", "--json", "--client.pull-only")
        assert status.stdout, status
        shown = {}
        for row in json.loads(status.stdout):
            levels = LEVELS_BY_VERIFICATION.get(row["verification"], PROBLEM_LEVELS)
            shown[row["certificate"]] = Shown(levels, row["served"] or "; ".join(row.get("not_verified") or ()))
        disagreements = list(find_disagreements(faults, shown))
        has_unverified = any(certificate.levels == {"not_verified"} for certificate in shown.values())
        is_incomplete = has_unverified or b"answered too slowly" in status.stdout
        if not (disagreements and is_incomplete):
            break
    return [f"status: {disagreement}" for disagreement in disagreements]


async def compare_with_interfaces(server: Server, run_lock: int, agent: Agent, faults: Sequence[Fault]) -> list[str]:
    comparisons = [partial(compare_with_server, server, run_lock), compare_with_status_command]
    on_server, on_host = await map_concurrently(lambda compare: compare(agent, faults), comparisons)
    return on_server + on_host


@pytest.mark.parametrize(
    ("seed", "mistakes_per_server"),
    [(0, 2), *(pytest.param(seed, len(Mistake), marks=pytest.mark.long) for seed in range(1, 5))],
)
async def test_status_matches_what_clients_of_every_site_get(
    tmp_path: Path, seed: int, mistakes_per_server: int
) -> None:
    rng = Random(seed)
    web_servers = [kind(tmp_path, rng) for kind in (Nginx, Apache, Haproxy)]
    mistakes = cycle(rng.sample(list(Mistake), len(Mistake)))
    plans = [
        generate_rounds(rng, web_server.domain, number, list(islice(mistakes, mistakes_per_server)))
        for number, web_server in enumerate(web_servers, 1)
    ]
    disagreements = []
    async with open_server(tmp_path) as server:
        token = await retry(partial(server.node.new_token, OWNER, issuers=[ISSUER], domains=["*.example.test"]))
        agent = agent_of(tmp_path, server.node.url, token)
        observer = SiteObserver(
            ordinary_client=await create_client(server.bao, tmp_path),
            rsa_client=await create_client(server.bao, tmp_path, rsa_only=True),
            certificates=await install_certificates(server, agent, web_servers),
        )
        with ExitStack() as stack:
            for web_server in web_servers:
                await write_unmanaged_certificates(server, web_server)
                stack.callback(web_server.program.kill)
            for round_number, layouts in enumerate(zip(*plans, strict=True)):
                faults = []
                for web_server, layout in zip(web_servers, layouts, strict=True):
                    await web_server.load(layout)
                    observed = await observer.find_faults(layout)
                    assert bool(observed) == bool(layout.mistake), (layout, observed)
                    faults += observed
                if round_number == 0:
                    enable_verification(agent, rng.sample(layouts, 2))
                    run_lock = stack.enter_context(hold_back_runs(agent))
                    flags = ("--client.pull-only", "--client.check-config-interval=2s", "--server.listen-address=")
                    stack.enter_context(agent.serving(*flags))
                found = await compare_with_interfaces(server, run_lock, agent, faults)
                disagreements += (f"round {round_number}, {disagreement}" for disagreement in found)
                if found:
                    for web_server in web_servers:
                        web_server.copy_configuration(tmp_path / f"round-{round_number}")
            if disagreements:
                pytest.fail("\n".join([*disagreements, f"The configurations are in {tmp_path}/round-*"]), pytrace=False)
            await closing_check.run_now()
