"""`scripts/bench agent`: measures the agent's resource usage, compared with importing its dependencies.

A host with five certificates polls a TLS server every ten seconds. A second host also backs them up to Vault.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import trio

from tests.bench import machine
from tests.bench.figures import ratio, say, spread, table
from tests.bench.servers import BenchFailed
from tests.integration.site import Site, open_site
from tests.support.agent import Agent
from tests.support.program import Program, new_folder
from tests.support.servers.openbao import CERTIFICATES, ENGINE
from tests.support.source_tree import SourceTree
from tests.support.tls import ServerFiles, server_files

_LIBRARIES = "trio, httpx, cryptography.x509, attrs, cattrs, yaml, prometheus_client"
_BARE = "the libraries alone"
_CERTIFICATES = 5
_INSTALL_TIMEOUT_SECONDS = 120.0  # seconds
_SETTLE_SECONDS = 10.0  # time for the agent to verify and report the installation
_POLL_INTERVAL_SECONDS = 0.05


@attrs.frozen(kw_only=True)
class Used:
    """Resource usage of a process: CPU seconds during startup and in the following minute, and memory in MB."""

    start: float
    memory: float
    idle: float = 0.0


async def bench_agent(rounds: int, idle_seconds: int, sources: Sequence[SourceTree]) -> None:
    """Print the figures. Raises BenchFailed."""
    say(f"agent: {_CERTIFICATES} certificates, a check every 10 s; {rounds} rounds")
    say(f"  load average before: {machine.load()}")
    used: dict[str, list[Used]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as name:
        folder = Path(name)
        tls = server_files(folder)
        flags = (f"--server.tls-cert-file={tls.chain}", f"--server.tls-key-file={tls.key}")
        async with open_site(folder, flags=flags) as site:
            for number in range(rounds):
                used[_BARE].append(_importing(_LIBRARIES))
                for index, source in enumerate(sources):
                    measure = partial(_host, site, tls, folder, source, idle_seconds)
                    host = f"{index}-{number}-"
                    used[source.name].append(await measure(f"a{host}"))
                    used[f"{source.name}, with a backup in Vault"].append(
                        await measure(f"b{host}", storage=_vault(site))
                    )
    bare = [usage.start for usage in used[_BARE]]
    head = ("", "CPU s until installed", "times the libraries", "MB", "CPU s of an idle minute")
    rows = [
        (
            who,
            spread([usage.start for usage in values], 2),
            ratio([usage.start for usage in values], bare, 2),
            spread([usage.memory for usage in values], 0),
            "" if who == _BARE or not idle_seconds else spread([usage.idle for usage in values], 2),
        )
        for who, values in used.items()
    ]
    say(table([head, *rows]))
    say(f"  load average after: {machine.load()}")


def _vault(site: Site) -> dict[str, Any]:
    bao = site.bao
    role = {"url": bao.url, "role_id": bao.role_id, "secret_id": bao.secret_id}
    return {"vault": {**role, "secret_engine": ENGINE, "certificate_prefix": CERTIFICATES}}


def _importing(modules: str) -> Used:
    """Measure a process that only imports modules and then waits."""
    code = f"import {modules}; import sys; print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        return Used(start=machine.cpu_of(process.pid), memory=_memory(process.pid))


async def _host(
    site: Site, tls: ServerFiles, folder: Path, source: SourceTree, idle_seconds: int, name: str, **sections: Any
) -> Used:
    """Measure a new host, from the start of its agent to the end of the idle time."""
    token = await site.node.new_token(name)
    agent = Agent(url=f"{site.node.url}/api/v1", token=token, folder=new_folder(folder, "agent"))
    agent.content.update(sections)
    requests = [{"issuer": "pebble", "domain": f"{name}{number}.example.test"} for number in range(_CERTIFICATES)]
    agent.configure(*requests, certificate_backup=bool(sections))
    files = [agent.certificates / "pebble" / f"{request['domain']}.crt" for request in requests]
    flags = ("--server.listen-address=127.0.0.1:0", "--client.check-config-interval=10s")
    with agent.serving(*flags, f"--client.tls-ca-file={tls.ca}", command=source.agent_command) as service:
        with trio.move_on_after(_INSTALL_TIMEOUT_SECONDS):
            while not all(file.exists() for file in files):  # noqa: ASYNC110 nobody sets an event of ours
                await trio.sleep(_POLL_INTERVAL_SECONDS)
        if not all(file.exists() for file in files):
            raise BenchFailed(f"the agent has not installed everything:\n{service.log()[-3000:]}")
        start = machine.cpu_of(service.pid)
        idle = await _measure_idle_minute(service, idle_seconds) if idle_seconds else 0.0
        _check(service)
        return Used(start=start, memory=_memory(service.pid), idle=idle)


async def _measure_idle_minute(service: Program, seconds: int) -> float:
    """Return the CPU seconds that an idle agent uses per minute."""
    await trio.sleep(_SETTLE_SECONDS)
    before = machine.cpu_of(service.pid)
    await trio.sleep(seconds)
    return (machine.cpu_of(service.pid) - before) * 60 / seconds


def _check(service: Program) -> None:
    if match := re.search(r".*level=(?:warn|error).*", service.log()):
        raise BenchFailed(f"the agent logged a problem: {match[0]}")


def _memory(pid: int) -> float:
    """Resident memory in MB."""
    match = re.search(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert match is not None
    return int(match[1]) / 1024
