"""A fleet is replaced, and the old certificates revoked, while the leader dies halfway."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import httpx
import trio

from tests.integration.cluster.api_requests import metadata, no_order_is_left
from tests.integration.cluster.clients import OWNER
from tests.integration.cluster.observers import OrderBook
from tests.integration.site import eventually
from tests.support.cluster import ZONE, open_cluster
from tests.support.node import AS_ADMINISTRATOR, Node

FLEET = 20
LONG = 180.0  # seconds, on a busy machine
MAX_CONCURRENT_REQUESTS = 8  # requests; more wedge Pebble
OPERATIONS = "/api/v1/operations"
METADATA = "/api/v1/certificate/metadata"


async def test_a_fleet_is_replaced_once_and_its_old_certificates_revoked_though_the_leader_dies_halfway(
    tmp_path: Path,
) -> None:
    async with open_cluster(tmp_path) as cluster:
        book = OrderBook(cluster.to_ca, cluster.to_bao)
        await make(cluster.nodes[0])
        leader = await cluster.wait_for_leader()
        follower, other = cluster.others(leader)
        await eventually(partial(shows_all, follower))
        old = await metadata(follower)
        async with follower.anonymous(**AS_ADMINISTRATOR) as client:
            begun = await client.post(f"{OPERATIONS}/replace", json={"owners": [OWNER], "revoke": True})
        assert (begun.status_code, begun.headers["Location"]) == (202, f"{OPERATIONS}/1")
        assert begun.json()["total"] == FLEET
        await eventually(partial(halfway, other), within=LONG)
        leader.program.kill()
        await eventually(partial(is_done, follower), within=LONG)
        await eventually(partial(is_done, other))
        await eventually(partial(no_order_is_left, cluster))
        # The last change of the dead leader may have reached only one of the others, which passes it on a little later.
        await eventually(partial(shows_all_replaced, follower), within=LONG)
        new = await metadata(follower)
        assert not {certificate["serial"] for certificate in old} & {certificate["serial"] for certificate in new}
        # Orders that the leader had placed when it died, and not yet written down, come to nothing.
        recorded = [order for order in book.orders if order.recorded]
        assert len(recorded) == 2 * FLEET
        assert {await cluster.ca.status(int(certificate["serial"], 16)) for certificate in old} == {"Revoked"}
        assert {await cluster.ca.status(int(certificate["serial"], 16)) for certificate in new} == {"Valid"}


async def make(node: Node) -> None:
    limit = trio.CapacityLimiter(MAX_CONCURRENT_REQUESTS)

    async def create_certificate(client: httpx.AsyncClient, number: int) -> None:
        async with limit:
            body = {"issuer": "pebble", "domain": f"f{number}.{ZONE}"}
            answer = await client.post("/api/v1/certificate", json=body)
        assert answer.status_code == 201, answer.text

    async with node.client() as client, trio.open_nursery() as nursery:
        for number in range(FLEET):
            nursery.start_soon(create_certificate, client, number)


async def shows_all(node: Node) -> bool:
    return len(await metadata(node)) == FLEET


async def shows_all_replaced(node: Node) -> bool:
    return [entry.get("renewal_count") for entry in await metadata(node)] == [1] * FLEET


async def operation(node: Node) -> dict[str, Any]:
    """Return the bulk operation as a node reports it; empty if the node's replica does not have it yet."""
    async with node.anonymous(**AS_ADMINISTRATOR) as client:
        answer = await client.get(f"{OPERATIONS}/1")
    return {} if answer.status_code == 404 else dict(answer.raise_for_status().json())


async def halfway(node: Node) -> bool:
    return bool((await operation(node)).get("done", 0) >= FLEET / 2)


async def is_done(node: Node) -> bool:
    return bool((await operation(node)).get("state") == "done")
