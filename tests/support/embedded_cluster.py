"""Real nodes with embedded storage, on loopback addresses. They have no CA, so tests write by creating tokens."""

from __future__ import annotations

import os
import random
import re
import shutil
import signal
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import httpx
import trio
import yaml

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.administration import fetch_raft_state
from acme_manager.server.embedded_storage.decisions import RaftServer
from tests.support import closing_check
from tests.support.cluster import ring_flags
from tests.support.fork_server import COMMAND_TIMEOUT_SECONDS, completed
from tests.support.go_clock import set_clock
from tests.support.namespace_hosts import Network
from tests.support.network_location import Place
from tests.support.node import AS_ADMINISTRATOR, Node, new_node, read_cluster_api
from tests.support.program import EVERYWHERE, free_ports

_ISSUERS = {"none": {"ca_dir_url": "https://127.0.0.1:1/dir", "http_challenge": "kvring"}}
_POLL_INTERVAL_SECONDS = 0.4
_MAX_POLL_INTERVAL_SECONDS = 1.2
_TRAFFIC_PAUSE_SECONDS = 1.0
GAP = 60.0  # seconds between two writes that only a broken cluster reaches: 7 are normal, and 20 on a busy machine
_SECRETS_BY_NAME = {"secret": b"a secret of thirty-two bytes ...", "other": b"another secret of 32 bytes ....."}


@attrs.define(kw_only=True)
class Embedded:
    """A cluster with embedded storage. `secret` is the name of the file with the nodes' shared secret."""

    folder: Path
    nodes: list[Node]
    port: int
    secrets: Sequence[str] = ("secret",)

    def path(self, node: Node) -> Path:
        """Return the folder of a node's storage."""
        return node.folder / "storage"

    def openbao(self, node: Node) -> list[int]:
        """Return the processes of a node's OpenBao."""
        return processes_in(self.path(node))

    def openbao_servers(self, node: Node) -> list[int]:
        """Return the processes of a node's OpenBao, without the programs that start and watch it."""
        return [pid for pid in self.openbao(node) if Path(f"/proc/{pid}/exe").readlink().name == "bao"]

    def set_clock(self, node: Node, ahead: int) -> None:
        """Offset the clock of a node's OpenBao by the given seconds, which may be negative."""
        for pid in self.openbao_servers(node):
            set_clock(pid, ahead)

    def power_off(self, node: Node) -> None:
        """Kill a node and all its child processes immediately."""
        pids = self.openbao(node)
        node.program.kill()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def lose_data(self, node: Node) -> None:
        """Delete all stored data of a stopped node."""
        shutil.rmtree(self.path(node))

    def configure(self, node: Node, **embedded: Any) -> None:
        """Change `storage.embedded` of a node for its next start."""
        before = self.replace_storage(node, {})
        self.replace_storage(node, {"embedded": {**before["embedded"], **embedded}})

    def replace_storage(self, node: Node, storage: dict[str, Any]) -> dict[str, Any]:
        """Replace the storage section of a node's configuration, and return the previous section."""
        file = node.folder / "config.yml"
        config = yaml.safe_load(file.read_text())
        before: dict[str, Any] = config["storage"]
        file.write_text(yaml.safe_dump({**config, "storage": storage}))
        return before

    def keeper(self, node: Node, secret: str = "secret") -> BaoAdminClient:
        """Return an admin client for a node's OpenBao, with the supervisor's role."""
        secret_id = StorageSecret(_SECRETS_BY_NAME[secret]).secret_id("keeper")
        return BaoAdminClient(VaultConfig.for_embedded_storage(self.path(node) / "api.sock", "keeper", secret_id))

    async def servers(self, node: Node, secret: str = "secret") -> Mapping[str, RaftServer]:
        """Return the storage members by host, as a node sees them. The result is empty while it sees no leader."""
        try:
            async with self.keeper(node, secret) as keeper:
                return {server.host: server for server in (await fetch_raft_state(keeper)).servers.values()}
        except (VaultNoResponseError, VaultResponseError):
            return {}

    async def identity(self, node: Node) -> str:
        """Return the identity of the cluster to which a node's storage belongs."""
        async with self.keeper(node) as keeper:
            return (await keeper.fetch_health()).cluster_id

    async def until_whole(self, voters: int = 3, *, within: float = 90.0, secret: str = "secret") -> None:
        """Wait until all running nodes see the same healthy members, of which `voters` vote."""
        running = [node for node in self.nodes if node.program.alive]
        assert running, "no node is running"
        seen: dict[str, Mapping[str, RaftServer]] = {}

        async def all_see_whole_storage() -> bool:
            for node in running:  # each query logs in, which is a write: stop at the first node that disagrees
                seen[node.name] = await self.servers(node, secret)
                servers = seen[node.name].values()
                is_complete = len(servers) == len(running) and sum(server.is_voter for server in servers) == voters
                if not is_complete or not all(server.healthy for server in servers):
                    return False
            return True

        pause = _POLL_INTERVAL_SECONDS
        with trio.move_on_after(within):
            while not await all_see_whole_storage():
                await trio.sleep(pause)
                pause = min(1.3 * pause, _MAX_POLL_INTERVAL_SECONDS)
            return
        logs = "\n".join(f"{node.name}: {node.program.log()[-2000:]}" for node in self.nodes)
        raise AssertionError(f"no whole storage after {within:g} s: {seen}\n{logs}")

    async def wait_for_active_node(self) -> Node:
        """Return the node that leads the storage."""
        with trio.fail_after(60):
            while True:
                for node in self.nodes:
                    with suppress(VaultNoResponseError):
                        async with self.keeper(node) as keeper:
                            if not (await keeper.fetch_health()).standby:
                                return node
                await trio.sleep(_POLL_INTERVAL_SECONDS)

    async def create_alone(self, node: Node) -> None:
        """Make a node that is waiting for its peers create the storage without them."""
        await self.until_said("storage create")
        assert "Would create storage" in await self.command(node, "storage", "create", "--dry-run")
        await self.command(node, "storage", "create")

    async def until_said(self, words: str) -> None:
        """Wait until a node's log contains the text."""
        with trio.fail_after(60):
            while not any(words in node.program.log() for node in self.nodes if node.program.alive):  # noqa: ASYNC110
                await trio.sleep(_POLL_INTERVAL_SECONDS)

    async def until_away(self, node: Node, other: Node) -> None:
        """Wait until a node's storage reports another node as unhealthy."""
        with trio.fail_after(60):
            while True:
                server = (await self.servers(node)).get(other.program.place.address)
                if server and not server.healthy:
                    return
                await trio.sleep(_POLL_INTERVAL_SECONDS)

    async def command(self, node: Node, *words: str, timeout_seconds: float = COMMAND_TIMEOUT_SECONDS) -> str:
        """Run `acme-manager-server …` for a node, and return the output. Raises CommandFailed."""
        flags = [word for word in node.program.argv if word.startswith("--ring.")]
        done = await completed(
            [*words, *flags], folder=node.folder, env={"HOME": str(node.folder)}, timeout_seconds=timeout_seconds
        )
        output = (done.stdout + done.stderr).decode()
        if done.returncode:
            raise CommandFailed(output)
        return output


class CommandFailed(Exception):
    """A command exited with an error. The message is its output."""


def read_start_empty_flag(log: str) -> str:
    """Return the flag that a node which has lost its data has last advised."""
    return str(re.findall(r"--storage\.start-empty=[\w,]+", log)[-1])


def processes_in(folder: Path) -> list[int]:
    """Return the IDs of the processes that work in this folder."""
    pids = []
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (entry / "cwd").readlink() == folder:
                pids.append(int(entry.name))
    return pids


@asynccontextmanager
async def open_embedded_cluster(
    folder: Path,
    *,
    count: int = 3,
    network: Network | None = None,
    issuers: Mapping[str, Mapping[str, Any]] | None = None,
    **node_options: Any,
) -> AsyncIterator[Embedded]:
    """Create nodes without starting them, on a network's hosts if given. Stop them and their storage at the end.

    `node_options` are passed to `new_node`.
    """
    for name, secret in _SECRETS_BY_NAME.items():
        (folder / name).write_bytes(secret)
    places = network.hosts if network else [Place(f"n{number}", f"127.0.0.{number}") for number in range(1, count + 1)]
    port, ring, api = (8200, 7946, 8989) if network else free_ports(3, EVERYWHERE)
    storage = {"embedded": {"path": "storage", "secret_file": str(folder / "secret"), "port": port}}
    cluster = Embedded(folder=folder, nodes=[], port=port)
    try:
        for place in places:
            with place.here():
                flags = ring_flags(place, ring, [other for other in places if other is not place])
                node = new_node(
                    folder,
                    issuers=issuers or _ISSUERS,
                    storage=storage,
                    port=api,
                    name=place.name,
                    flags=flags,
                    **node_options,
                )
            cluster.nodes.append(node)
        async with closing_check.at_exit(partial(read_cluster_api, cluster.nodes)):
            yield cluster
    finally:
        for node in cluster.nodes:
            cluster.power_off(node)


@attrs.define
class Traffic:
    """Creates tokens through random nodes, and records those whose creation was confirmed."""

    nodes: Sequence[Node]
    seed: int = 0
    made: set[str] = attrs.field(factory=set, init=False)
    longest_gap: float = attrs.field(default=0.0, init=False)

    async def run(self) -> None:
        """Create tokens until cancelled."""
        rng, last = random.Random(self.seed), trio.current_time()
        while True:
            with suppress(httpx.HTTPError):
                async with rng.choice(self.nodes).anonymous(**AS_ADMINISTRATOR) as client:
                    answer = await client.post("/api/v1/token", json={"username": "bob", "scope": ["read"]}, timeout=5)
                if answer.is_success:
                    self.made.add(answer.json()["id"])
                    now = trio.current_time()
                    self.longest_gap, last = max(self.longest_gap, now - last), now
            await trio.sleep(_TRAFFIC_PAUSE_SECONDS)
