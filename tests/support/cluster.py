"""A cluster of real nodes with CA, storage and DNS, on loopback addresses or in network namespaces."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import httpx
import trio

from tests.support import closing_check
from tests.support.faults import FaultProxy, fault_proxy
from tests.support.namespace_hosts import Network
from tests.support.network_location import Place
from tests.support.node import Node, new_node, read_cluster_api
from tests.support.program import WAIT_TIMEOUT_SECONDS, steady_port
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.openbao import OpenBao, openbao
from tests.support.servers.pebble import Pebble, pebble

ZONE = "example.test"
SHORT_LEASE = "--ring.leader-lease=3s"  # for tests that wait for many failovers
_POLL_INTERVAL_SECONDS = 0.5  # each poll takes CPU time that the nodes need for the election
_REQUEST_TIMEOUT_SECONDS = 10.0  # on a busy machine
_JSON = {"Accept": "application/json"}


@attrs.frozen(kw_only=True)
class Cluster:
    """The nodes and their shared servers. Nodes reach CA and storage through proxies that can inject faults.

    `n2.example.test` resolves to the node n2, where the CA validates http-01. The issuer `pebble` uses dns-01, `web`
    uses http-01.
    """

    nodes: Sequence[Node]
    bao: OpenBao
    ca: Pebble
    dns: DnsServer
    to_ca: FaultProxy
    to_bao: FaultProxy

    @property
    def names(self) -> list[str]:
        """Return the nodes' instance IDs."""
        return [node.name for node in self.nodes]

    def others(self, *nodes: Node) -> list[Node]:
        """Return all nodes except the given ones."""
        return [node for node in self.nodes if node not in nodes]

    async def leader(self, among: Collection[Node] = ()) -> Node | None:
        """Return the leader if all running nodes (or those in `among`) agree on one of themselves."""
        running = [node for node in among or self.nodes if node.program.alive]
        reported: set[str | None] = set()

        async def ask(node: Node) -> None:
            reported.add(await leader_told_by(node))

        async with trio.open_nursery() as nursery:
            for node in running:
                nursery.start_soon(ask, node)
        return next((node for node in running if reported == {node.name}), None)

    async def wait_for_leader(self, among: Collection[Node] = (), *, within: float = WAIT_TIMEOUT_SECONDS) -> Node:
        """Wait until all running nodes, or the given ones, agree on a leader. Raises trio.TooSlowError."""
        with trio.fail_after(within):
            while (leader := await self.leader(among)) is None:  # noqa: ASYNC110 nodes set no events of ours
                await trio.sleep(_POLL_INTERVAL_SECONDS)
        return leader

    async def wait_until_formed(self, *, within: float = WAIT_TIMEOUT_SECONDS) -> Node:
        """Wait until the nodes agree on a leader and all are voters, and return the leader.

        Raises trio.TooSlowError.
        """
        with trio.fail_after(within):
            while True:
                leader = await self.wait_for_leader()
                views = [await members_told_by(node) for node in self.nodes if node.program.alive]
                if all(name in members and members[name]["voter"] for members in views for name in self.names):
                    return leader
                await trio.sleep(_POLL_INTERVAL_SECONDS)

    async def start(self, *nodes: Node, ready: bool = True) -> None:
        """Start nodes (by default all) concurrently, and wait until they respond."""
        async with trio.open_nursery() as nursery:
            for node in nodes or self.nodes:
                node.program.start()
                nursery.start_soon(lambda started: started.answering(ready=ready), node)


async def leader_told_by(node: Node) -> str | None:
    """Return the leader's name as a node reports it; None if the node knows no leader or does not respond."""
    try:
        async with node.anonymous() as client:
            answer = await client.get("/ring/leader", timeout=_REQUEST_TIMEOUT_SECONDS)
    except httpx.TransportError:
        return None
    return str(answer.json()["name"]) if answer.is_success else None


async def members_told_by(node: Node) -> dict[str, dict[str, Any]]:
    """Return the members that a node lists on `/ring`, by ID."""
    async with node.anonymous(**_JSON) as client:
        answer = (await client.get("/ring", timeout=_REQUEST_TIMEOUT_SECONDS)).raise_for_status()
    return {str(shard["id"]): dict(shard) for shard in answer.json()["shards"]}


@asynccontextmanager
async def open_cluster(
    folder: Path,
    *,
    count: int = 3,
    network: Network | None = None,
    flags: tuple[str, ...] = (),
    validity: int = 90 * 86400,
    tls_port: int | None = None,
    start: bool = True,
    issuer: Mapping[str, Any] | None = None,
    acme: tuple[str, int] | None = None,
    **options: Any,
) -> AsyncIterator[Cluster]:
    """Start a cluster with its servers. With a network, the nodes run on its hosts.

    `flags` apply to all nodes. `validity` is the certificate lifetime in seconds. The CA validates tls-alpn-01 on
    `tls_port`. `issuer` holds extra settings for all issuers. `acme` is the external URL and the port of the nodes'
    ACME servers. `options` are passed to `new_node`. If `start` is false, no node is started and none has a token.
    """
    places = network.hosts if network else [Place(f"n{number}", f"127.0.0.{number}") for number in range(1, count + 1)]
    api_port, ring_port = (8989, 7946) if network else (steady_port("api"), steady_port("ring"))
    records = {ZONE: ["* A " + places[0].address, *(f"{place.name} A {place.address}" for place in places)]}
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(folder, {ZONE: "zonesub TXT"}, records=records))
        bao = await enter(openbao(folder))
        ca = await enter(pebble(folder, dns=dns.at, http_port=api_port, tls_port=tls_port, validity=validity))
        to_ca = await enter(fault_proxy(ca.directory.removesuffix("/dir")))
        to_bao = await enter(fault_proxy(bao.url))
        shared = {
            "ca_dir_url": f"{to_ca.url}/dir",
            "ca_bundle": str(ca.ca_pem),
            "overall_request_limit": 1000,  # effectively unlimited
            "max_orders": 8,  # with more, Pebble can hang
            **(issuer or {}),
        }
        issuers: Mapping[str, Mapping[str, Any]] = {
            "pebble": {**shared, "dns_challenge": "rfc2136"},
            "web": {**shared, "http_challenge": "kvring"},
        }
        settings = {
            "bao": attrs.evolve(bao, url=to_bao.url),
            "issuers": issuers,
            "dns": dns,
            "port": api_port,
            **options,
        }
        if network:  # the clients are on another host
            settings["sections"] = {"tls": {"allow_plain_http": True}, **options.get("sections", {})}
        nodes = []
        for place in places:
            with place.here():
                ours = (*ring_flags(place, ring_port, [other for other in places if other is not place]), *flags)
                if acme:
                    where = {"url": acme[0], "listen_address": f"{place.address}:{acme[1]}"}
                    acme_server = {**where, "certificate_issuer": "web"}
                    settings["sections"] = {**settings.get("sections", {}), "acme_server": acme_server}
                nodes.append(new_node(folder, name=place.name, flags=ours, **settings))
            stack.callback(nodes[-1].program.kill)
        cluster = Cluster(nodes=nodes, bao=bao, ca=ca, dns=dns, to_ca=to_ca, to_bao=to_bao)
        if start:
            await cluster.start()
            leader = await cluster.wait_until_formed()
            token = await leader.new_token()
            for node in nodes:
                node.token = token
        async with closing_check.at_exit(partial(read_cluster_api, cluster.nodes)):
            yield cluster


def ring_flags(place: Place, port: int, others: Sequence[Place]) -> tuple[str, ...]:
    """Return the flags that make a node join a ring with these other nodes."""
    return (
        f"--ring.instance-id={place.name}",
        f"--ring.instance-addr={place.address}",
        f"--ring.instance-port={port}",
        f"--ring.join-members={','.join(f'{other.address}:{port}' for other in others)}",
    )


async def stop_gracefully(node: Node) -> float:
    """Stop a node as systemd does, and return the seconds taken. Raises AssertionError unless it exits with 0."""
    began = trio.current_time()
    await node.program.stop()
    assert node.program.returncode == 0, node.program.log()[-3000:]
    return trio.current_time() - began
