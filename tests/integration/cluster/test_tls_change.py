"""A running cluster changes from HTTP to HTTPS, and then changes its key, while clients keep working."""

from __future__ import annotations

import base64
import re
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import httpx
import pytest
import trio
import yaml

from acme_manager.agent.server.pinning import build_pinned_tls_context
from acme_manager.domain.cluster.server_identity import ServerIdentity
from tests.integration.site import eventually
from tests.support.cluster import Cluster, members_told_by, open_cluster
from tests.support.network_location import trusting
from tests.support.node import AS_ADMINISTRATOR, Node

SECRET, ANOTHER = bytes(range(32)), bytes(32)
TLS = {"secret": base64.b64encode(SECRET).decode()}
PAUSE = 0.5  # seconds between two changes of a client: the nodes need the processor, too
KEYS = {"ring_keys": [base64.b64encode(bytes(32)).decode()]}


def configure(node: Node, tls: dict[str, Any]) -> None:
    """Change the file of a node, which it reads again within a moment."""
    path = node.folder / "config.yml"
    new = path.with_suffix(".new")
    new.write_text(yaml.safe_dump({**yaml.safe_load(path.read_text()), "tls": tls}))
    new.replace(path)


@attrs.define
class Clients:
    """One client per node, which repeatedly writes and reads back the result."""

    urls: dict[str, str]
    pins: tuple[str, ...] = attrs.field(default=(), init=False)  # of the only servers that they trust, if there are any
    done: Counter[str] = attrs.field(factory=Counter, init=False)
    failed: list[str] = attrs.field(factory=list, init=False)
    over: bool = attrs.field(default=False, init=False)

    async def call(self, node: Node, *, keep_alive: bool) -> None:
        """With `keep_alive`, use the same connection for as long as the server allows it."""
        while not self.over:
            tls = build_pinned_tls_context(self.pins) if self.pins else trusting()
            async with httpx.AsyncClient(verify=tls, trust_env=False, timeout=60) as client:
                url = self.urls[node.name]
                while url == self.urls[node.name] and not self.over:
                    await self._change(client, url, node.name)
                    await trio.sleep(PAUSE)
                    if not keep_alive:
                        break

    async def _change(self, client: httpx.AsyncClient, url: str, name: str) -> None:
        body = {"username": name, "scope": ["read"]}
        try:
            made = await client.post(f"{url}/api/v1/token", json=body, headers=AS_ADMINISTRATOR)
            bearer = {"Authorization": f"Bearer {made.json().get('token')}"}
            read = await client.get(f"{url}/api/v1/certificate/metadata", headers=bearer)
            self.failed += [response.text for response in (made, read) if not response.is_success]
        except httpx.HTTPError as error:
            self.failed.append(repr(error))
        self.done[url] += 1

    async def go_on(self, *urls: str) -> None:
        """Return when some more have been served at each of these."""
        target_counts = {url: self.done[url] + 3 for url in urls}

        async def served() -> bool:
            return all(self.done[url] >= number for url, number in target_counts.items())

        await eventually(served)


async def member_urls_reported_by(node: Node) -> set[str]:
    return {str(member["url"]) for member in (await members_told_by(node)).values()}


@pytest.mark.parametrize(
    "common",
    [pytest.param(KEYS, id="a ring with a key"), pytest.param({}, id="a ring without one")],
)
async def test_no_request_fails_while_a_cluster_changes_to_https(tmp_path: Path, common: dict[str, Any]) -> None:
    async with (
        open_cluster(tmp_path, common=common, flags=("--check-config-interval=400ms",)) as cluster,
        trio.open_nursery() as nursery,
    ):
        plain = {node.name: node.url for node in cluster.nodes}
        secure = {name: url.replace("http:", "https:") for name, url in plain.items()}
        clients = Clients(dict(plain))
        for node in cluster.nodes:
            for keep_alive in (True, False):
                nursery.start_soon(partial(clients.call, node, keep_alive=keep_alive))
        await clients.go_on(*plain.values())

        leader = await cluster.wait_for_leader()
        for node in (leader, *cluster.others(leader)):  # nodes without TLS forward to a leader with TLS
            configure(node, {**TLS, "allow_plain_http": True})
            await eventually(partial(speaks, secure[node.name]))
            await clients.go_on(*clients.urls.values())
            clients.urls[node.name] = secure[node.name]
            await clients.go_on(*clients.urls.values())
        assert clients.failed == []
        await finish(cluster, clients, secure)
        if common:  # otherwise nodes know each other by the secret
            await change_key(cluster, clients)
        clients.over = True
    assert clients.failed == []


async def finish(cluster: Cluster, clients: Clients, secure: dict[str, str]) -> None:
    """Serve nothing without TLS any more."""
    for node in cluster.nodes:
        node.url = secure[node.name]
        async with node.anonymous() as client:
            match = re.search(
                r"^acme_manager_plain_http_callers (\S+)$", (await client.get("/metrics")).text, re.MULTILINE
            )
        assert match, "people can see who still has to be moved"
        assert float(match[1]) > 0
        configure(node, TLS)
    for node in cluster.nodes:

        async def strict(node: Node = node) -> bool:
            async with httpx.AsyncClient(verify=trusting(), trust_env=False) as client:
                answer = await client.get(f"{node.url.replace('https:', 'http:')}/health")
            return answer.status_code == 400 and await member_urls_reported_by(node) == set(secure.values())

        await eventually(strict)
    await clients.go_on(*secure.values())


async def change_key(cluster: Cluster, clients: Clients) -> None:
    """Replace the secret on one node after the other, while clients have both keys."""
    clients.pins = tuple(ServerIdentity(secret).pin for secret in (SECRET, ANOTHER))
    for node in cluster.nodes:
        configure(node, {"secret": base64.b64encode(ANOTHER).decode()})
        await eventually(partial(log_contains, node, f'tls_key="{ServerIdentity(ANOTHER).pin}"'))
        await clients.go_on(*clients.urls.values())


async def log_contains(node: Node, text: str) -> bool:
    """Return True if a node's log contains the text."""
    return text in node.program.log()


async def speaks(url: str) -> bool:
    """Return True if a server accepts TLS."""
    async with httpx.AsyncClient(verify=trusting(), trust_env=False) as client:
        try:
            return (await client.get(f"{url}/health")).is_success
        except httpx.TransportError:
            return False
