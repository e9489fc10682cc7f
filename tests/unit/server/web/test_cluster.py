"""The cluster page on a three-node cluster with a dead node, and forgetting that node."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, cast

import pytest

from acme_manager.common.errors import Conflict, NoQuorum, NotFound
from acme_manager.domain.access.token import Scope
from acme_manager.server.embedded_storage.decisions import CLUSTER_COMPONENT, RaftServer, describe_down_voters
from acme_manager.server.services.activity.node_status import NodeStatusExchange
from acme_manager.server.services.leader.differences import StorageResyncResult
from acme_manager.server.services.node_checks.isolation import IsolationMonitor
from acme_manager.server.services.runtime.readiness import HealthResults
from acme_manager.server.services.settings import Settings
from tests.fakes.single_node import SingleNode
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.alerts.viewers import compute_viewed_alerts
from tests.unit.server.web.browser import Browser, administrator, owner


class ThreeNodeCluster(SingleNode):
    """A cluster with a leader, a dead node and a voter that was never seen. The last two can be forgotten."""

    def __init__(self) -> None:
        super().__init__("node-1")
        self.forgotten: list[str] = []

    def describe_members(self) -> list[dict[str, Any]]:
        found = [
            {"name": "node-1", "state": "ACTIVE", "status": "alive", "address": "10.0.0.1:7946", "health": 0},
            {
                "name": "node-2",
                "state": "Unhealthy",
                "status": "dead",
                "address": "10.0.0.2:7946",
                "heartbeat": NOW - timedelta(minutes=5),
            },
        ]
        return [member for member in found if member["name"] not in self.forgotten]

    def get_statistics(self) -> dict[str, Any]:
        voters = [name for name in ("node-1", "node-2", "node-3") if name not in self.forgotten]
        return {"voters": voters, "leader_term": 7, "leader_since": "2026-11-24T11:00:00+00:00"}

    def forget_member(self, name: str) -> None:
        if name == "node-1":
            raise Conflict("the member 'node-1' is alive; stop it first, and wait until it is down")
        if name not in {"node-2", "node-3"}:
            raise NotFound(f"there is no member '{name}' to forget")
        self.forgotten.append(name)


class Stopped(ThreeNodeCluster):
    def describe_members(self) -> list[dict[str, Any]]:
        return [
            member | {"status": "left"} if member["name"] == "node-2" else member
            for member in super().describe_members()
        ]


class Leaderless(ThreeNodeCluster):
    def is_leader(self) -> bool:
        return False

    def get_leader_name(self) -> None:
        return None

    def get_leader_url(self) -> None:
        return None

    def explain_why_not_writable(self) -> NoQuorum:
        return NoQuorum("1 of 3 voters in reach")


class Two(SingleNode):
    def describe_members(self) -> list[dict[str, Any]]:
        return [{"name": name, "state": "ACTIVE"} for name in ("node-1", "node-2")]


@pytest.mark.exhaustive
async def test_page_shows_members_leader_and_missing_nodes() -> None:
    async with open_api(replaced={"cluster": ThreeNodeCluster()}) as api:
        page = await (await administrator(api)).get("cluster")
        diagram = page.root.one("svg", class_="cluster-diagram")
        assert diagram["role"] == "img"
        assert (
            "node-1 is the leader; 1 of 3 voters are up and 2 are needed; node-2 is dead; node-3 is missing"
            in (diagram["aria-label"])
        )
        rows = [row.text for row in page.id("cluster-status").one("tbody").all("tr")]
        assert "node-1 leader" in rows[0]
        assert rows[1].startswith("node-2 Dead")
        assert "5 minutes ago" in rows[1]
        assert rows[2] == "node-3 Missing Remove… node-3"
        links = {link["href"] for link in page.root.all("a") if "forget" in link["href"]}
        assert links == {"cluster-forget?name=node-2", "cluster-forget?name=node-3"}


async def test_without_quorum_page_explains_impact_and_hides_actions() -> None:
    async with open_api(replaced={"cluster": Leaderless()}) as api:
        page, home = [await Browser(api).get(name, **{"X-API-Key": "admin"}) for name in ("cluster", "")]
        assert "The cluster is read-only at the moment 1 of 3 voters in reach." in page.said
        assert not [link for link in page.root.all("a") if link["href"].startswith("cluster-forget")]
        assert "No contact with node-2" in home.text
        assert "1 alert needs attention" in home.text, "the missing nodes are listed below the lost quorum"


async def test_dead_node_raises_no_second_alert_from_embedded_storage() -> None:
    servers = list[RaftServer]()

    async def look() -> HealthResults:
        return {CLUSTER_COMPONENT: describe_down_voters(servers, 0)}

    async with open_api(replaced={"cluster": ThreeNodeCluster()}) as api:
        for host, more in (("10.0.0.2", []), ("10.0.0.3", ["Embedded storage on this node needs attention (cluster)"])):
            servers.append(RaftServer(id=host, address=f"{host}:7949", status="voter", healthy=False))
            await api.services.health.dependencies.run_probe(look)
            alerts = await compute_viewed_alerts(api.services)
            titles = [alert.title for alert in alerts if alert.key != "voters"]
            assert titles == ["No contact with node-2", *more]
            assert ("Embedded storage reports: 1 more failure stops writes." in alerts[0].detail) is not bool(more)


async def test_follower_is_not_writable_while_it_cannot_reach_the_leader() -> None:
    async def failing_probe() -> HealthResults:
        return {"forwarding": "no response"}

    cluster = Follower("http://127.0.0.1:1")
    async with open_api(replaced={"cluster": cluster, "health.isolation": IsolationMonitor(cluster)}) as api:

        async def read_status() -> Any:
            return await (await api.client.get("/api/v1/cluster", headers={"X-API-Key": "admin"})).get_json()

        for is_writable in (True, False):  # a single failure is normal during a failover
            await api.services.health.isolation.run_forwarding_probe(failing_probe)
            assert (await read_status())["writable"] is is_writable
        assert "can't forward writes to the leader 'node-b'" in (await read_status())["write_error"]
        cluster.leader_name = "node-c"
        assert (await read_status())["writable"]


async def test_without_quorum_every_page_warns_that_changes_are_impossible() -> None:
    async with open_api(replaced={"cluster": Leaderless()}) as api:
        admin = Browser(api)
        for name in ("certificates", "certificate-request", "tokens"):
            page = await admin.get(name, **{"X-API-Key": "admin"})
            assert "read-only at the moment 1 of 3 voters in reach." in page.id("banner").text
            assert "data-live" in page.id("banner").attributes


async def test_owner_sees_members_and_leader_but_no_node_internals() -> None:
    async with open_api(replaced={"cluster": ThreeNodeCluster()}) as api:
        alice = await owner(api, Scope.READ)
        page = await alice.get("cluster")
        assert page.root.all("svg", class_="cluster-diagram")
        for part in ("workers", "warnings", "health", "diagnostics"):
            assert not page.root.all(id=part)
        assert not page.has_form("cluster-resync")
        forbidden = await alice.get("cluster-forget?name=node-2")
        assert (forbidden.status, forbidden.text.lower().count("only administrators may")) == (403, 1)
        record = (await alice.json("cluster")).json
        assert set(record) == {"shards", "now", "statistics"}
        admin = (await (await administrator(api)).json("cluster")).json
        assert set(admin) == {*record, "rates", "workers", "parts", "configurations", "warned"}


@pytest.mark.exhaustive
async def test_member_is_forgotten_after_typed_confirmation() -> None:
    async with open_api(replaced={"cluster": (cluster := ThreeNodeCluster())}) as api:
        admin = await administrator(api)
        page = await admin.get("cluster-forget?name=node-2")
        assert (
            "needs 2 of its 3 voters, and 1 is up. Without node-2, the cluster needs 2 of 2, as many as before."
            in page.text
        )
        again = await admin.submit(page.form("cluster-forget"), typed="node-1")
        assert (again.status, again.wrong()) == (400, {"typed": "type 'node-2' to confirm"})
        assert cluster.forgotten == []
        done = await admin.submit(again.form("cluster-forget"), typed="node-2")
        assert cluster.forgotten == ["node-2"]
        assert "has been removed from the cluster" in (await admin.follow(done)).said


async def test_stopped_member_can_be_forgotten_immediately() -> None:
    async with open_api(replaced={"cluster": Stopped()}) as api:
        page = await (await administrator(api)).get("cluster-forget?name=node-2")
        assert "counts as a voter, although it has left" in page.text


async def test_live_or_unknown_member_cannot_be_forgotten() -> None:
    async with open_api(replaced={"cluster": (cluster := ThreeNodeCluster())}) as api:
        admin = await administrator(api)
        assert (await admin.get("cluster-forget?name=node-1")).status == 409
        assert (await admin.get("cluster-forget?name=node-9")).status == 404
        form = (await admin.get("cluster-forget?name=node-2")).form("cluster-forget")
        refused = await admin.submit(form, name="node-1", typed="node-1")
        assert (refused.status, cluster.forgotten) == (409, [])
        assert "'node-1' is alive" in refused.said


async def test_resync_shows_corrections() -> None:
    async def resync() -> StorageResyncResult:
        return StorageResyncResult(
            certificates=3, tokens=1, certificates_changed=["alice/test/a.example"], seconds=0.25
        )

    async with open_api(replaced={"resync": resync}) as api:
        admin = await administrator(api)
        page = await admin.submit((await admin.get("cluster")).form("cluster-resync"))
        assert "Differences were found" in page.said
        assert "alice/test/a.example" in page.text


class MixedConfigCluster(NodeStatusExchange):
    """A cluster in which two nodes have different `config.yml` files."""

    config_digest = "b" * 12

    def config_digest_of_member(self, member: str) -> str:
        return {"node-1": self.config_digest, "node-2": "a" * 12}.get(member, "")


async def test_a_node_whose_configuration_differs_is_marked() -> None:
    cluster = Two("node-1")
    watch = MixedConfigCluster(cluster, cast("Settings", None))
    async with open_api(replaced={"cluster": cluster, "activity.node_status": watch}) as api:
        page = await (await administrator(api)).get("cluster")
        rows = [row.text for row in page.id("cluster-status").one("tbody").all("tr")]
        assert "Differs" not in rows[0]
        assert "aaaaaaaaaaaa Differs" in rows[1]
