"""Three OpenBao servers as one Raft cluster, whose standbys serve slightly stale reads."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

import attrs
import httpx
import trio

from tests.support.network_location import trusting
from tests.support.program import LOOPBACK, Program, free_ports, new_folder, on_free_ports
from tests.support.servers.openbao import OpenBao, call, initialized, prepare_store, product

T = TypeVar("T")

_SIZE = 3
_DELAY = "30ms"  # minimum replication lag of the last server
_ACTIVE, _STANDBY = 200, 429  # statuses of sys/health
_WAIT_TIMEOUT_SECONDS = 60.0  # about ten seconds are needed on an idle machine
_POLL_INTERVAL_SECONDS = 0.05
# With the default intervals, it takes 10 s before all servers have a vote.
_FAST_AUTOPILOT = {"autopilot_reconcile_interval": "100ms", "autopilot_update_interval": "50ms"}


@attrs.frozen
class OpenBaoCluster:
    """The servers, each from the administrator's view. Any of them may be the active one; the last one lags behind."""

    servers: tuple[OpenBao, ...]

    async def active(self) -> OpenBao:
        """Wait until one server is active, and return it."""

        async def find_active() -> OpenBao | None:
            active = [server for server in self.servers if await _health(server) == _ACTIVE]
            return active[0] if active else None

        return await _poll_until_truthy(find_active)

    async def standby(self) -> OpenBao:
        """Wait until all servers work, and return the standby that is furthest behind."""

        async def find_standby() -> OpenBao | None:
            health = [await _health(server) for server in self.servers]
            whole = sorted(health) == [_ACTIVE] + [_STANDBY] * (_SIZE - 1) and await self._agree()
            return self.servers[-1 if health[-1] == _STANDBY else -2] if whole else None

        return await _poll_until_truthy(find_standby)

    async def mend(self) -> None:
        """Thaw, restart and unseal all servers, and wait until the cluster is healthy."""
        for server in self.servers:
            (server.thaw if server.program.alive else server.program.start)()
        for server in self.servers:
            await server.program.ready(lambda to=server: call(to.url, "PUT", "sys/unseal", {"key": to.unseal_key}))
        await self.standby()

    async def _agree(self) -> bool:
        """Return True if all servers know the active one. A standby learns it later, and rejects writes until then."""
        try:
            return (
                len({(await call(server.url, "GET", "sys/leader")).get("leader_address") for server in self.servers})
                == 1
            )
        except httpx.HTTPError:
            return False


@asynccontextmanager
async def openbao_cluster(folder: Path) -> AsyncIterator[OpenBaoCluster]:
    """Start a cluster prepared like `openbao`: KV v2 at `secret`, and an AppRole role under the shipped policy.

    Forming a cluster takes several seconds, so tests should share one and leave it healthy.
    """
    cluster = await on_free_ports(lambda: _start(folder))
    try:
        yield cluster
    finally:
        for server in cluster.servers:
            server.program.kill()


async def _start(folder: Path) -> OpenBaoCluster:
    ports = free_ports(2 * _SIZE)
    urls = [f"http://{LOOPBACK}:{port}" for port in ports[:_SIZE]]
    programs = [
        _program(folder, url, port, late=url == urls[-1]) for url, port in zip(urls, ports[_SIZE:], strict=True)
    ]
    try:
        for program in programs:
            program.start()
        for program, url in zip(programs, urls, strict=True):
            await program.ready(lambda url=url: call(url, "GET", "sys/seal-status"))
        first = await initialized(urls[0], programs[0])
        await first.unseal()
        await OpenBaoCluster((first,)).active()
        await first.api("POST", "sys/storage/raft/autopilot/configuration", {"server_stabilization_time": "1ms"})
        await prepare_store(first, "1h", "24h")
        servers = [attrs.evolve(first, url=url, program=program) for url, program in zip(urls, programs, strict=True)]
        for other in servers[1:]:
            await call(other.url, "POST", "sys/storage/raft/join", {"leader_api_addr": first.url})
            await call(other.url, "PUT", "sys/unseal", {"key": first.unseal_key})
        cluster = OpenBaoCluster(tuple(servers))
        await cluster.standby()
        await _poll_until_truthy(lambda: _all_vote(first))
    except BaseException:
        for program in programs:
            program.kill()
        raise
    return cluster


async def _poll_until_truthy(condition: Callable[[], Awaitable[T | None]]) -> T:
    """Call the function until it returns a truthy value, and return that value."""
    with trio.fail_after(_WAIT_TIMEOUT_SECONDS):
        while not (result := await condition()):  # noqa: ASYNC110 servers set no event of ours
            await trio.sleep(_POLL_INTERVAL_SECONDS)
        return result


async def _all_vote(server: OpenBao) -> bool:
    peers = (await server.api("GET", "sys/storage/raft/configuration"))["data"]["config"]["servers"]
    return [peer["voter"] for peer in peers] == [True] * _SIZE


async def _health(server: OpenBao) -> int:
    """Return the status of a server's health endpoint, or 0 if the server does not respond."""
    try:
        async with httpx.AsyncClient(verify=trusting(), trust_env=False, timeout=1) as client:
            return (await client.get(f"{server.url}/v1/sys/health")).status_code
    except httpx.TransportError:
        return 0


def _program(folder: Path, url: str, cluster_port: int, *, late: bool) -> Program:
    here = new_folder(folder, "openbao")
    (here / "raft").mkdir()
    raft = {
        "path": str(here / "raft"),
        "node_id": url,
        "performance_multiplier": 1,  # or a new active node would take half a minute
        **(_FAST_AUTOPILOT if product().allows_fast_autopilot else {}),
        **({"apply_delay": _DELAY} if late else {}),
    }
    addresses = {"address": url.removeprefix("http://"), "cluster_address": f"{LOOPBACK}:{cluster_port}"}
    config = {
        "storage": {"raft": raft},
        "listener": [{"tcp": {**addresses, "tls_disable": True}}],
        "api_addr": url,
        "cluster_addr": f"https://{LOOPBACK}:{cluster_port}",
        "disable_mlock": True,
        "log_level": "warn",
    }
    path = here / "config.json"
    path.write_text(json.dumps(config))
    return Program(argv=(product().binary, "server", f"-config={path}"), folder=here)
