"""During a network partition, the majority continues and the minority serves reads. Both converge afterwards."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from tests.integration.cluster.api_requests import (
    certificate_request,
    new_token,
    path_of,
    tokens_shown_by,
    until_written,
)
from tests.integration.site import case, eventually
from tests.support.cluster import Cluster, leader_told_by, open_cluster
from tests.support.namespace_hosts import Network, open_hosts
from tests.support.node import Node

pytestmark = pytest.mark.usefixtures("hosts_can_be_made")
HOSTS = ["n1", "n2", "n3"]


async def test_cluster_survives_network_partitions(tmp_path: Path) -> None:
    async with open_hosts(tmp_path, HOSTS) as network, open_cluster(tmp_path, network=network) as cluster:
        for scenario in (
            a_leader_that_is_cut_off_stops_writing_before_the_majority_begins,
            what_was_deleted_meanwhile_stays_deleted_when_a_node_comes_back,
            a_node_that_sends_but_cannot_receive_does_not_disturb_the_others,
            a_slow_and_lossy_network_is_enough_to_write,
        ):
            with case(scenario.__name__):
                await cluster.wait_until_formed()
                await scenario(network, cluster)


async def a_leader_that_is_cut_off_stops_writing_before_the_majority_begins(network: Network, cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    majority = cluster.others(leader)
    async with leader.client() as client:
        created = await client.post("/api/v1/certificate", json=certificate_request("www.example.test"))
        assert created.status_code == 201, created.text
    await network.cut_off(leader.program.place)
    token = await until_written(majority[0])
    refused = await new_token(leader, wait_for_leader=False)
    assert refused.status_code == 503, refused.text
    async with leader.client() as client:
        read = await client.get(path_of("www.example.test"))
        assert read.json() == created.json() or read.json()["type"] == "/problems/state-not-current"
        assert (await client.get("/ready")).json()["parts"]["ring"].startswith("read-only")
    await network.heal()
    await until_written(leader)
    assert token in await tokens_shown_by(leader)
    await cluster.wait_for_leader()


async def what_was_deleted_meanwhile_stays_deleted_when_a_node_comes_back(network: Network, cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    follower, alone = cluster.others(leader)
    token = (await new_token(follower)).json()["id"]
    async with follower.client() as client:
        for domain in ("stays.example.test", "goes.example.test"):
            created = await client.post("/api/v1/certificate", json=certificate_request(domain))
            assert created.status_code == 201, created.text
    await eventually(partial(holds, alone, "goes.example.test", token))
    await network.cut_off(alone.program.place)
    await eventually(lambda: has_no_leader(alone))
    async with (
        follower.client() as client,
        follower.anonymous(**{"X-API-Key": "the administrator's key"}) as administrator,
    ):
        assert (await client.delete(path_of("goes.example.test"))).status_code == 204
        assert (await administrator.delete(f"/api/v1/token/{token}")).status_code == 204
    assert token in await tokens_shown_by(alone)  # it can't know yet
    await network.heal()
    await eventually(lambda: has_leader(alone))
    await eventually(lambda: lacks(alone, "goes.example.test", token))
    for node in cluster.nodes:
        assert await lacks(node, "goes.example.test", token)
        async with node.client() as client:
            assert (await client.get(path_of("stays.example.test"))).status_code == 200
    assert await cluster.bao.read("certificates/alice/pebble/goes.example.test") is None


async def a_node_that_sends_but_cannot_receive_does_not_disturb_the_others(network: Network, cluster: Cluster) -> None:
    leader = await cluster.wait_for_leader()
    deaf, other = cluster.others(leader)
    for place in network.everybody:
        if place is not deaf.program.place:
            await network.one_way(place, deaf.program.place)
    with trio.move_on_after(10):
        while True:
            answer = await new_token(leader)
            assert answer.is_success, answer.text
            await trio.sleep(0.2)
    assert await leader_told_by(other) == leader.name
    await network.heal()
    await until_written(deaf)
    assert await cluster.wait_for_leader() is leader


async def a_slow_and_lossy_network_is_enough_to_write(network: Network, cluster: Cluster) -> None:
    await network.delay(0.1)
    await network.loss(0.1)
    for node in cluster.nodes:
        await until_written(node)


async def holds(node: Node, domain: str, token: str) -> bool:
    async with node.client() as client:
        read = await client.get(path_of(domain))
    return read.status_code == httpx.codes.OK and token in await tokens_shown_by(node)


async def lacks(node: Node, domain: str, token: str) -> bool:
    async with node.client() as client:
        read = await client.get(path_of(domain))
    return read.status_code == httpx.codes.NOT_FOUND and token not in await tokens_shown_by(node)


async def has_leader(node: Node) -> bool:
    return await leader_told_by(node) is not None


async def has_no_leader(node: Node) -> bool:
    return await leader_told_by(node) is None
