"""A cluster with many certificates: every node knows all of them, also one that comes late."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pytest

from tests.integration.site import eventually
from tests.support.cluster import open_cluster, stop_gracefully
from tests.support.faults import Hold, fault_proxy
from tests.support.node import Node, node
from tests.support.servers.openbao import openbao
from tests.support.stored_certificates import OWNERS, StoredCertificates, fill

_OWNER = 7
ISSUER = {"letsencrypt": {"ca_dir_url": "http://127.0.0.1:9/dir"}}  # nothing listens there: the test does not need it


@pytest.mark.parametrize("count", [60, pytest.param(200, marks=pytest.mark.long)])
async def test_all_nodes_list_same_certificates_and_late_node_has_them_before_ready(tmp_path: Path, count: int) -> None:
    async with open_cluster(tmp_path, start=False) as cluster:
        await fill(cluster.bao, count)
        stock, (first, second, late) = StoredCertificates(), cluster.nodes
        expected = [stock.secret(number).certificate for number in range(_OWNER, count, OWNERS)]
        await cluster.start(first, second)
        first.token = second.token = late.token = await first.new_token(expected[0].owner)
        listing = await listed(first)
        assert [(entry["domain"], entry["serial"]) for entry in listing] == [
            (entry.domain, entry.serial) for entry in expected
        ]
        await eventually(partial(opens, second))
        assert await listed(second) == listing
        assert await certificates_on(first) == await certificates_on(second) == count

        await cluster.start(late)  # a node gets the generated gossip key only from storage, and then keeps a copy
        await stop_gracefully(late)
        await cluster.bao.seal()  # so that the node can get them only from its peers
        await cluster.start(late)
        assert await certificates_on(late) == count
        assert await listed(late) == listing


async def test_owner_is_served_before_full_load_after_cluster_restart(tmp_path: Path) -> None:
    async with (
        openbao(tmp_path) as bao,
        fault_proxy(bao.url) as proxy,
        node(tmp_path, bao=attrs.evolve(bao, url=proxy.url), issuers=ISSUER) as first,
    ):
        first.token = await first.new_token("team-00")
        await stop_gracefully(first)
        await fill(bao, 40, owners=2)
        others = Hold()
        proxy.plan(others, on="GET .*/team-01/", times=math.inf)
        first.program.start()
        await first.answering(ready=False)
        await eventually(partial(opens, first))
        async with first.anonymous() as client:
            assert (await client.get("/ready")).status_code == 503
        others.release.set()
        await first.answering()
        assert len(await listed(first)) == 20


async def listed(node: Node) -> list[dict[str, Any]]:
    async with node.client() as client:
        answer = (await client.get("/api/v1/certificate/metadata")).raise_for_status()
    return sorted(answer.json(), key=lambda certificate: str(certificate["domain"]))


async def opens(node: Node) -> bool:
    """Return True if a node accepts its token."""
    async with node.client() as client:
        return (await client.get("/api/v1/certificate/metadata")).is_success


async def certificates_on(node: Node) -> int:
    """Return the number of certificates in a node's replica of the map."""
    async with node.anonymous(Accept="application/json") as client:
        answer = (await client.get("/memberlist")).raise_for_status()
    return int(answer.json()["statistics"]["map"]["keys"]["certificate"])
