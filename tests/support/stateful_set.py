"""Real nodes that behave like the pods of a StatefulSet, on loopback addresses.

Each start of a pod has a new address. Every pod has its own /etc/hosts, so that its view of DNS can lag behind.
"""

from __future__ import annotations

import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from subprocess import CompletedProcess

import attrs
import httpx
import trio

from tests.support.embedded_cluster import Embedded
from tests.support.fork_server import HOSTS_FILE, completed
from tests.support.network_location import Place
from tests.support.node import AS_ADMINISTRATOR, Node, new_node
from tests.support.priority import get_node_niceness, set_session_niceness
from tests.support.program import EVERYWHERE, PATH, free_ports
from tests.support.servers.kubernetes_api import SERVICE, STATEFUL_SET, KubernetesApi, kubernetes_api

_ISSUERS = {"none": {"ca_dir_url": "https://127.0.0.1:1/dir", "http_challenge": "kvring"}}
_READY_TIMEOUT_SECONDS = 180.0
_GRACE_PERIOD_SECONDS = 75.0
_POLL_SECONDS = 1.0


@attrs.define(kw_only=True)
class Pods:
    """The pods, by ordinal. `endpoints` are the ordinals that receive traffic, as in a Service."""

    api: KubernetesApi
    storage: Embedded
    ring_port: int
    api_port: int
    nodes: dict[int, Node] = attrs.field(factory=dict)
    endpoints: set[int] = attrs.field(factory=set)
    confirmed_writes: list[str] = attrs.field(factory=list)
    failed_requests: list[str] = attrs.field(factory=list)
    _addresses: dict[int, str] = attrs.field(factory=dict)
    _unused_addresses: Iterator[str] = attrs.field(factory=lambda: (f"127.0.2.{number}" for number in count(1)))

    def volume(self, ordinal: int) -> Path:
        """Return the storage folder of a pod, which outlives the pod."""
        return self.storage.folder / f"volume-{ordinal}"

    def delete_volume(self, ordinal: int) -> None:
        """Delete the data of a pod that does not run."""
        shutil.rmtree(self.volume(ordinal))

    def create_node(self, name: str, address: str, volume: Path) -> Node:
        """Return a node with the common configuration, which is not started yet."""
        hosts_file = self._get_hosts_file(name)
        kubernetes = {"service": SERVICE, "service_account_path": str(self.api.service_account_path)}
        embedded = {
            "path": str(volume),
            "secret_file": str(self.storage.folder / "secret"),
            "port": self.storage.port,
            "kubernetes": kubernetes,
        }
        flags = (
            f"--ring.instance-id={name}",
            f"--ring.instance-addr={address}",
            f"--ring.instance-port={self.ring_port}",
            f"--ring.join-members={SERVICE}:{self.ring_port}",
            "--server.shutdown-delay=1s",
        )
        with Place(name, address).here():
            node = new_node(
                self.storage.folder,
                issuers=_ISSUERS,
                storage={"embedded": embedded},
                port=self.api_port,
                name=name,
                flags=flags,
            )
        (node.folder / "storage").symlink_to(volume)
        node.program.env = {**node.program.env, **self.api.environment, HOSTS_FILE: str(hosts_file)}
        self._write_hosts_file(name)
        return node

    def start(self, *ordinals: int, update_dns: bool = True) -> None:
        """Start pods on new addresses. Without `update_dns`, the other pods keep resolving the old addresses."""
        self._addresses |= {ordinal: next(self._unused_addresses) for ordinal in ordinals}
        for ordinal in ordinals:
            node = self.create_node(f"{STATEFUL_SET}-{ordinal}", self._addresses[ordinal], self.volume(ordinal))
            self.nodes[ordinal] = node
            self.storage.nodes.append(node)
            node.program.start()
        if update_dns:
            self.update_dns()

    async def run_job(self, *words: str, volume: Path | None = None, stdin: bytes = b"") -> CompletedProcess[bytes]:
        """Run a command in a pod that is no member, without ring flags or an API server."""
        node = self.create_node("job", next(self._unused_addresses), volume or self.storage.folder / "job-volume")
        environment = {name: value for name, value in node.program.env.items() if name not in self.api.environment}
        return await completed(words, folder=node.folder, env={"PATH": PATH, **environment}, stdin=stdin)

    def update_dns(self) -> None:
        """Let all pods resolve the current addresses."""
        for node in self.nodes.values():
            self._write_hosts_file(node.name)

    def _get_hosts_file(self, name: str) -> Path:
        return self.storage.folder / f"hosts-{name}"

    def _write_hosts_file(self, name: str) -> None:
        lines = ["127.0.0.1 localhost"]
        for ordinal, address in self._addresses.items():
            lines += [f"{address} {STATEFUL_SET}-{ordinal}.{SERVICE}", f"{address} {SERVICE}"]
        self._get_hosts_file(name).write_text("\n".join(lines) + "\n")

    async def get_rollout_status(self, ordinal: int) -> str:
        """Return `ok` if the rollout probe passes, and otherwise the response or the error."""
        try:
            async with self.nodes[ordinal].anonymous() as client:
                response = await client.get("/ready/rollout")
        except httpx.TransportError as error:
            return repr(error)
        return "ok" if response.is_success else response.text

    async def wait_until_ready(self, *ordinals: int) -> None:
        """Wait until these pods pass the rollout probe, and send traffic to them from then on."""
        for ordinal in ordinals:
            deadline = trio.current_time() + _READY_TIMEOUT_SECONDS
            while (status := await self.get_rollout_status(ordinal)) != "ok":
                assert trio.current_time() < deadline, f"{status}\n{self.nodes[ordinal].program.log()[-4000:]}"
                await trio.sleep(_POLL_SECONDS)
            # OpenBao runs in a session of its own, which does not inherit the priority of the node's session.
            for pid in self.storage.openbao(self.nodes[ordinal]):
                set_session_niceness(pid, get_node_niceness())
            self.endpoints.add(ordinal)

    async def terminate(self, *ordinals: int) -> None:
        """Stop pods gracefully and concurrently."""
        self.endpoints -= set(ordinals)
        async with trio.open_nursery() as nursery:
            for ordinal in ordinals:
                nursery.start_soon(self.nodes[ordinal].program.stop, signal.SIGTERM, _GRACE_PERIOD_SECONDS)
        for ordinal in ordinals:
            program = self.nodes.pop(ordinal).program
            assert program.returncode == 0, program.log()[-4000:]
            del self._addresses[ordinal]

    async def scale(self, replicas: int) -> None:
        """Change the number of replicas, and start or stop pods accordingly."""
        self.api.spec["replicas"] = replicas
        await self.terminate(*(ordinal for ordinal in self.nodes if ordinal >= replicas))
        new_ordinals = [ordinal for ordinal in range(replicas) if ordinal not in self.nodes]
        self.start(*new_ordinals)
        await self.wait_until_ready(*new_ordinals)

    async def send_traffic(self, pause_seconds: float) -> None:
        """Create a token and read it through each endpoint in turn, and record the results. Never returns."""
        for turn in count():
            await trio.sleep(pause_seconds)
            node = self.nodes[sorted(self.endpoints)[turn % len(self.endpoints)]]
            try:
                async with node.anonymous(**AS_ADMINISTRATOR) as client:
                    response = await client.post("/api/v1/token", json={"username": "bob", "scope": ["read"]})
                    if response.is_success:
                        self.confirmed_writes.append(response.json()["id"])
                        with suppress(httpx.ConnectError):  # the pod has stopped after a write that it held
                            response = await client.get(f"/api/v1/token/{self.confirmed_writes[-1]}")
                if not response.is_success:
                    self.failed_requests.append(f"{node.name}: {response.text}")
            except httpx.TransportError as error:
                self.failed_requests.append(f"{node.name}: {error!r}")


@asynccontextmanager
async def open_pods(folder: Path) -> AsyncIterator[Pods]:
    """Provide a StatefulSet whose pods are not started yet, and end all pods with their storage."""
    (folder / "secret").write_bytes(b"a secret of thirty-two bytes ...")
    storage_port, ring_port, api_port = free_ports(3, EVERYWHERE)
    storage = Embedded(folder=folder, nodes=[], port=storage_port)
    with kubernetes_api(folder) as api:
        try:
            yield Pods(api=api, storage=storage, ring_port=ring_port, api_port=api_port)
        finally:
            for node in storage.nodes:
                storage.power_off(node)
