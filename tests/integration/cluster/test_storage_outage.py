"""While Vault is sealed, every node serves reads and rejects writes. The cluster recovers automatically."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import trio

from acme_manager.common.util.concurrency import map_concurrently
from tests.integration.cluster.api_requests import (
    certificate_request,
    new_token,
    path_of,
    tokens_shown_by,
    until_written,
)
from tests.integration.site import case, eventually
from tests.support.cluster import Cluster, open_cluster
from tests.support.node import Node


async def test_a_sealed_vault_stops_writes_and_nothing_else(tmp_path: Path) -> None:
    async with open_cluster(tmp_path, vault={"retry_max": 1}) as cluster:
        for scenario in (
            reads_continue_and_write_errors_give_the_reason,
            a_leader_that_dies_meanwhile_is_followed_when_it_is_back,
        ):
            with case(scenario.__name__):
                await scenario(cluster)


# The leader steps down 9 to 15 s after the seal.
@pytest.mark.parametrize(
    ("outage_seconds", "writes_per_node"),
    [((11, 13), 15), pytest.param((9, 11, 13, 15), 30, marks=pytest.mark.long)],
    ids=str,
)
async def test_writes_keep_succeeding_when_storage_returns_as_the_leader_steps_down(
    tmp_path: Path, outage_seconds: tuple[int, ...], writes_per_node: int
) -> None:
    async with open_cluster(tmp_path) as cluster:
        for sealed_seconds in outage_seconds:
            await cluster.bao.seal()
            await trio.sleep(sealed_seconds)
            await cluster.bao.unseal()
            await until_written(cluster.nodes[0])
            responses = await map_concurrently(new_token, [*cluster.nodes] * writes_per_node, max_concurrency=4)
            assert [response.text for response in responses if not response.is_success] == []


async def reads_continue_and_write_errors_give_the_reason(cluster: Cluster) -> None:
    async with cluster.nodes[0].client() as client:
        public = await client.post("/api/v1/certificate", json=certificate_request("public.example.test"))
        assert public.status_code == 201, public.text
        made = {"issuer": "pebble", "domain": "private.example.test"}
        assert (await client.post("/api/v1/certificate", json=made)).status_code == 201
    for node in cluster.nodes:  # each has a cache of its own
        await eventually(partial(reads, node, "public.example.test"))
    tokens = await tokens_shown_by(cluster.nodes[0])
    await cluster.bao.seal()
    for node in cluster.nodes:
        async with node.client() as client:
            assert (await client.get(path_of("public.example.test"))).json() == public.json()
            assert len((await client.get("/api/v1/certificate/metadata")).json()) == 2
            with_key = await client.get(path_of("private.example.test"))
            assert with_key.status_code == 503, with_key.text
            assert with_key.json()["type"].endswith("/storage-unavailable")
            refused = await client.post("/api/v1/certificate", json=certificate_request("new.example.test"))
            assert refused.status_code == 503, refused.text
            assert refused.json()["type"].endswith("/storage-unavailable")
            detail = refused.json()["detail"]
            assert "Vault is sealed" in detail or "Vault is unavailable" in detail
            assert refused.headers["Retry-After"]
            ready = await client.get("/ready")
            assert ready.status_code == 200
            assert "sealed" in ready.json()["parts"]["storage"]
        assert (await new_token(node)).status_code == 503
        assert await tokens_shown_by(node) == tokens
    assert cluster.to_ca.count("POST /order-plz") == 2
    await cluster.bao.unseal()
    for node in cluster.nodes:
        await until_written(node)
        async with node.client() as client:
            assert (await client.get(path_of("private.example.test"))).json()["private_key"]


async def a_leader_that_dies_meanwhile_is_followed_when_it_is_back(cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    follower, other = cluster.others(leader)
    before = str((await new_token(leader)).json()["id"])
    for node in (follower, other):
        await eventually(partial(shows, node, before))
    await cluster.bao.seal()
    leader.program.kill()
    await eventually(lambda: has_no_leader(follower))
    async with follower.client() as client:
        assert (await client.get("/api/v1/certificate/metadata")).status_code == 200
    await eventually(lambda: refuses_writes_because_of_storage(follower))
    await cluster.bao.unseal()
    after = await until_written(follower)
    assert {before, after} <= await tokens_shown_by(follower)
    assert await cluster.wait_for_leader() in {follower, other}


async def refuses_writes_because_of_storage(node: Node) -> bool:
    refused = await new_token(node, wait_for_leader=False)
    assert refused.status_code == 503
    return bool(refused.json()["type"].endswith("/storage-unavailable"))


async def shows(node: Node, token: str) -> bool:
    return token in await tokens_shown_by(node)


async def reads(node: Node, domain: str) -> bool:
    async with node.client() as client:
        return (await client.get(path_of(domain))).is_success


async def has_no_leader(node: Node) -> bool:
    async with node.anonymous() as client:
        return (await client.get("/ring/leader")).status_code == 503
