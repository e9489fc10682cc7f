"""Request helpers shared by the cluster tests."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import httpx
import trio

from tests.integration.site import csr_for
from tests.support.cluster import Cluster
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.program import WAIT_TIMEOUT_SECONDS

STAMP = "X-Acme-Manager-Stamp"
SHORT_DEADLINE = {"X-Acme-Manager-Deadline": "0.5"}  # so that a node without a leader does not hold the request
_PAUSE = 0.1


def certificate_request(domain: str, issuer: str = "pebble", **more: Any) -> dict[str, Any]:
    """Return a request for a certificate whose key the caller holds, so that every node may cache the certificate."""
    return {"issuer": issuer, "domain": domain, "csr": csr_for(domain), **more}


def path_of(domain: str, issuer: str = "pebble") -> str:
    """Return the API path of a certificate."""
    return f"/api/v1/certificate/{issuer}/{domain}"


async def new_token(node: Node, username: str = "bob", *, wait_for_leader: bool = True) -> httpx.Response:
    """Ask for a token: a write that needs storage and no CA."""
    async with node.anonymous(**AS_ADMINISTRATOR, **({} if wait_for_leader else SHORT_DEADLINE)) as client:
        return await client.post(
            "/api/v1/token", json={"username": username, "scope": ["read"]}, timeout=WAIT_TIMEOUT_SECONDS
        )


async def tokens_shown_by(node: Node) -> set[str]:
    """The ids of all tokens that a node has in its copy."""
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        answer = (await client.get("/api/v1/token", timeout=WAIT_TIMEOUT_SECONDS)).raise_for_status()
    return {entry["id"] for entry in answer.json()}


async def is_noted(node: Node, action: str, by: str = "acme-manager-server storage") -> bool:
    """Return True if the audit log has a successful action, by the server or by a command run on a host."""
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        entries = (await client.get("/api/v1/audit", params={"action": action})).raise_for_status().json()["entries"]
    return any(by in entry["actor"] and "error" not in entry for entry in entries)


async def metadata(node: Node) -> list[dict[str, Any]]:
    """All certificates that a node has in its copy."""
    async with node.client() as client:
        return list((await client.get("/api/v1/certificate/metadata")).raise_for_status().json())


async def no_order_is_left(cluster: Cluster) -> bool:
    """Return True if storage has no order record."""
    return await cluster.bao.keys("certificates/.acme-manager/orders") == []


async def until_written(node: Node, within: float = WAIT_TIMEOUT_SECONDS) -> str:
    """Ask a node for a token until it gives one, and return the token's id. Raises trio.TooSlowError."""
    with trio.fail_after(within):
        while True:
            try:
                answer = await new_token(node)
                if answer.is_success:
                    return str(answer.json()["id"])
            except httpx.TransportError:
                pass
            await trio.sleep(_PAUSE)


async def written_with_one_retry(nodes: Collection[Node], max_retry_delay: float = 1.0) -> httpx.Response:
    """Ask a node for a token, and if that fails another one, once, as a client behind a balancer does."""
    first, *others = nodes
    try:
        answer = await _balanced(nodes)
        if answer.status_code != httpx.codes.SERVICE_UNAVAILABLE:
            return answer
        await trio.sleep(min(max_retry_delay, float(answer.headers["Retry-After"])))
    except httpx.TransportError:
        pass
    return await _balanced([*others, first])


async def _balanced(nodes: Collection[Node]) -> httpx.Response:
    """Send a request to the first node that accepts the connection, as a load balancer does."""
    *before, last = nodes
    for node in before:
        try:
            return await new_token(node)
        except httpx.ConnectError:
            continue
    return await new_token(last)
