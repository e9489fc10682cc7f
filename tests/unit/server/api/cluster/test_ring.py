from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

import pytest

from acme_manager.common.errors import ClusterNotReady, Conflict, NoQuorum, WrongStorage
from acme_manager.server.services.runtime.readiness import (
    NodeHealthChecker,
    check_cluster_readiness,
    describe_cluster_health,
)
from tests.fakes.single_node import SingleNode
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import Follower, open_server
from tests.unit.server.services.harness import ALICE, NOW

JSON = {"Accept": "application/json"}


class ThreeNodeCluster(SingleNode):
    """A cluster with a leader, a follower and a dead node."""

    def __init__(self) -> None:
        super().__init__("node-1")
        self.forgotten: list[str] = []

    def describe_members(self) -> list[dict[str, Any]]:
        beat = datetime(2026, 11, 24, 11, 59, 58, tzinfo=UTC)
        common = {"version": "1.0", "heartbeat": beat, "voter": True}
        return [
            {"name": "node-1", "state": "ACTIVE", "address": "10.0.0.1:7946", "tokens": [0, 7], "health": 0, **common},
            {"name": "node-2", "state": "ACTIVE", "url": "https://10.0.0.2:8989", "tokens": [9], **common},
            {"name": "<b>node-3", "state": "UNHEALTHY", "heartbeat": None, "voter": False},
        ]

    def forget_member(self, name: str) -> None:
        if name == "node-2":
            raise Conflict("'node-2' is alive")
        self.forgotten.append(name)


async def test_ring_returns_json_when_accepted() -> None:
    async with open_api(replaced={"cluster": ThreeNodeCluster()}) as api:
        response = await api.client.get("/ring", headers=JSON)
        record = await response.get_json()
        assert list(record) == ["shards", "now"]
        assert datetime.fromisoformat(record["now"]) == NOW
        assert record["shards"][0] == {
            "id": "node-1", "state": "ACTIVE", "address": "10.0.0.1:7946", "tokens": [0, 7], "health": 0,
            "version": "1.0", "timestamp": "2026-11-24T11:59:58Z", "voter": True, "leader": True,
        }  # fmt: skip
        assert record["shards"][2] == {"id": "<b>node-3", "state": "UNHEALTHY", "voter": False, "leader": False}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("accept", "status"),
    [
        ("text/html,application/xhtml+xml,*/*;q=0.8", 303),
        ("text/html, application/json", 200),  # JSON comes first, as in the Go original
        ("*/*", 200),  # curl
        (None, 200),
    ],
)
async def test_ring_redirects_only_browsers_to_ui(accept: str | None, status: int) -> None:
    async with open_api(replaced={"cluster": ThreeNodeCluster()}) as api:
        response = await api.client.get("/ring", headers={"Accept": accept} if accept else {})
        assert response.status_code == status
        if status == 303:
            assert response.headers["Location"] == "ui/cluster"
        else:
            assert [shard["id"] for shard in (await response.get_json())["shards"]] == ["node-1", "node-2", "<b>node-3"]


@pytest.mark.parametrize(("leader", "ready"), [("http://10.0.0.2:8989", False), (None, True)])
async def test_node_with_mismatched_storage_is_ready_only_without_better_node(leader: str | None, ready: bool) -> None:
    cluster = Follower(leader)
    cluster.storage.error = WrongStorage("the storage of this node, A, is not the cluster's, B")
    assert (await check_cluster_readiness(cluster) is None) is ready
    assert describe_cluster_health(cluster)["ring"].startswith(f"read-only: {cluster.storage.error}. Give the node")


async def test_missing_leader_is_reported_with_reason() -> None:
    reason = NoQuorum("1 of 3 voters in reach")
    async with open_api(replaced={"cluster": Follower(write_error=reason)}) as api:
        shards = (await (await api.client.get("/ring", headers=JSON)).get_json())["shards"]
        assert not any(shard["leader"] for shard in shards)
        response = await api.client.get("/ring/leader")
        assert (response.status_code, (await response.get_json())["detail"]) == (503, str(reason))
        assert "Retry-After" in response.headers


async def test_every_node_names_the_leader() -> None:
    for cluster, leader in ((SingleNode("node-1"), "node-1"), (Follower("http://127.0.0.1:1"), "node-b")):
        async with open_api(replaced={"cluster": cluster}) as api:
            assert await (await api.client.get("/ring/leader")).get_json() == {"name": leader}


async def test_the_memberlist_has_everything_but_secrets() -> None:
    async with open_api() as api:
        api.harness.state.tokens.publish(ALICE.id, ALICE)
        record = await (await api.client.get("/memberlist")).get_json()
        assert record["members"] == [{"name": "alone", "state": "ACTIVE"}]
        assert record["statistics"]["entries"] == len(list(api.harness.cluster.items("")))
        for path in ("/memberlist", "/ring"):
            text = await (await api.client.get(path, headers=JSON)).get_data(as_text=True)
            assert ALICE.token_hash not in text
            assert ALICE.id not in text


async def test_dead_member_can_be_forgotten() -> None:
    async with open_api(replaced={"cluster": (cluster := ThreeNodeCluster())}) as api:
        response = await api.client.post("/ring", form={"forget": "<b>node-3"}, headers=ADMIN)
        assert (response.status_code, response.headers["Location"], cluster.forgotten) == (302, "#", ["<b>node-3"])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("form", "headers", "status", "words"),
    [
        ({"forget": "node-3"}, {}, 401, "X-API-Key Header is missing or empty"),
        ({"forget": "node-3"}, {"X-API-Key": "wrong"}, 401, "API Key not valid"),
        ({"forget": "node-2"}, ADMIN, 409, "'node-2' is alive"),
        ({"forget": ""}, ADMIN, 400, "the form field 'forget' must be the ID of the node"),
        ({}, ADMIN, 400, "the form field 'forget' must be the ID of the node"),
    ],
)
async def test_invalid_forget_request_is_rejected(
    form: dict[str, str], headers: dict[str, str], status: int, words: str
) -> None:
    async with open_api(replaced={"cluster": (cluster := ThreeNodeCluster())}) as api:
        response = await api.client.post("/ring", form=form, headers=headers)
        assert response.status_code == status
        assert words in (await response.get_json())["detail"]
        assert cluster.forgotten == []


async def test_forgetting_unknown_member_returns_not_found() -> None:
    async with open_api() as api:
        response = await api.client.post("/ring", form={"forget": "node-9"}, headers=ADMIN)
        assert (response.status_code, (await response.get_json())["type"]) == (404, "/problems/not-found")


async def test_only_leader_forgets_member() -> None:
    async with (
        open_server(replaced={"cluster": (leader := ThreeNodeCluster())}) as second,
        open_server(replaced={"cluster": Follower(second.url)}) as first,
        first.client() as client,
    ):
        response = await client.post("/ring", data={"forget": "node-3"}, headers=ADMIN)
        assert (response.status_code, response.headers["Location"], leader.forgotten) == (302, "#", ["node-3"])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("cluster", "status", "words"),
    [
        (SingleNode(), 200, "ok"),
        (Follower("http://127.0.0.1:1"), 200, "ok"),
        (Follower(write_error=NoQuorum("1 of 3 voters in reach")), 200, "read-only: 1 of 3 voters in reach"),
        (Follower(), 200, "read-only: no node leads yet"),
        (Follower(write_error=ClusterNotReady("nobody found yet")), 503, "nobody found yet"),
    ],
)
async def test_node_is_ready_while_it_can_serve_reads(cluster: SingleNode, status: int, words: str) -> None:
    async def check() -> str | None:
        return await check_cluster_readiness(cluster)

    async def more() -> Mapping[str, str | None]:
        return describe_cluster_health(cluster)

    health = NodeHealthChecker({"ring": check}, [more])
    async with open_api(replaced={"cluster": cluster, "health.checker": health}) as api:
        response = await api.client.get("/ready")
        assert response.status_code == status
        assert words == (await response.get_json())["parts"]["ring"]


@pytest.mark.exhaustive
async def test_openapi_documents_both_ring_responses() -> None:
    async with open_api() as api:
        record = await (await api.client.get("/swagger/doc.json")).get_json()
        answers = record["paths"]["/ring"]["get"]["responses"]
        assert set(answers["200"]["content"]) == {"application/json"}
        assert "content" not in answers["303"]
        forget = record["paths"]["/ring"]["post"]
        assert list(forget["requestBody"]["content"]) == ["application/x-www-form-urlencoded"]
        assert forget["security"] == [{"apiKey": []}]
        for method, path in (("post", "/certificate"), ("delete", "/certificate/{name}"), ("post", "/token")):
            words = json.dumps(record["paths"][f"/api/v1{path}"][method]["responses"]["503"])
            assert "Quorum lost: a majority of the nodes is unreachable" in words
