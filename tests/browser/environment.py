"""The environment of the browser tests.

It has a three-node cluster with its dependencies, an identity provider, and a proxy that adds a path prefix.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import yaml

from tests.support.cluster import Cluster, open_cluster
from tests.support.node import Node
from tests.support.program import LOOPBACK, steady_port
from tests.support.servers.nginx import nginx
from tests.support.servers.oidc import Provider, oidc_provider

PREFIX = "/acme"
_GUARDED = "/guarded"
PASSWORD = {"username": "staff", "password": "staff"}
_GUARD = """
    add_header WWW-Authenticate 'Basic realm="Company"' always;
    if ($http_authorization != "Basic c3RhZmY6c3RhZmY=") { return 401; }
"""
EVERYTHING = ["create", "read", "update", "delete"]

# Each request goes to a random node, like a load balancer without sticky sessions.
_BELOW = """
location {prefix}/ {{
    {guard}
    set $node {first};
    {rules}
    rewrite ^{prefix}(/.*)$ $1 break;
    proxy_http_version 1.1;
    proxy_set_header Host $http_host;
    proxy_set_header X-Forwarded-For $remote_addr;
    proxy_set_header X-Forwarded-Proto http;
    proxy_pass http://$node;
}}
"""


@attrs.frozen(kw_only=True, eq=False)
class Stage:
    """The running environment. `url` is a follower, so that writes are forwarded to the leader.

    `below` is the proxy, and `guarded` is the same proxy with basic authentication. The issuers are `pebble` (dns-01)
    and `web` (http-01), both for names below `example.test`.
    """

    cluster: Cluster
    provider: Provider
    leader: Node
    below: str
    guarded: str

    @property
    def node(self) -> Node:
        """The node at `url`."""
        return next(node for node in self.cluster.nodes if node is not self.leader)

    @property
    def url(self) -> str:
        return self.node.url


@asynccontextmanager
async def open_stage(folder: Path, prepare: Callable[[Cluster], Awaitable[None]] | None = None) -> AsyncIterator[Stage]:
    """Start the environment. `prepare` is called before the nodes start."""
    async with (
        oidc_provider(folder) as provider,
        open_cluster(folder, start=False) as cluster,
        nginx(folder, {LOOPBACK: below_a_path(cluster.nodes) + below_a_path(cluster.nodes, _GUARDED, _GUARD)}) as port,
    ):
        below = f"http://{LOOPBACK}:{port}{PREFIX}"
        for node in cluster.nodes:
            _configure(node, provider, below)
        if prepare is not None:
            await prepare(cluster)
        await cluster.start()
        leader = await cluster.wait_until_formed()
        token = await leader.new_token()
        for node in cluster.nodes:
            node.token = token
        guarded = f"http://{LOOPBACK}:{port}{_GUARDED}"
        yield Stage(cluster=cluster, provider=provider, leader=leader, below=below, guarded=guarded)


def below_a_path(nodes: Sequence[Node], prefix: str = PREFIX, guard: str = "") -> str:
    """Return the nginx configuration that serves all nodes below one path, choosing a node at random."""
    first, *others = [node.url.removeprefix("http://") for node in nodes]
    share = 16 // len(nodes)
    digits = "0123456789abcdef"
    rules = "\n".join(
        f"if ($request_id ~ '^[{digits[share * at : share * (at + 1)]}]') {{ set $node {node}; }}"
        for at, node in enumerate(others, 1)
    )
    return _BELOW.format(prefix=prefix, guard=guard, first=first, rules=rules)


def _configure(node: Node, provider: Provider, external_url: str) -> None:
    path = node.folder / "config.yml"
    config = yaml.safe_load(path.read_text())
    config["tls"] = {"allow_plain_http": True, **config.get("tls", {})}  # the proxy has no TLS
    config["ui"] = {
        "external_url": external_url,
        "oidc": {
            "issuer_url": provider.issuer,
            "client_id": "acme-manager",
            "client_secret": "of-the-client",
            "admin_groups": ["admins"],
            "owners": [{"group": "web-team", "owner": "web", "scope": EVERYTHING}],
            "label": "the staff directory",
        },
    }
    port = steady_port("acme server")
    listen = f"{node.program.place.address}:{port}"
    config["acme_server"] = {"url": f"https://acme.example.test:{port}", "listen_address": listen}
    path.write_text(yaml.safe_dump(config))
