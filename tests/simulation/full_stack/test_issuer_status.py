"""All nodes show the same issuer status within seconds of a test or an order."""

from __future__ import annotations

import trio

from acme_manager.common.errors import AcmeDirectoryUnavailable
from tests.simulation.full_stack.cluster import ISSUER, run_scenario
from tests.simulation.full_stack.tokens import ADMIN, create_token

PATH = f"/api/v1/issuers/{ISSUER}"


async def read_common_health(nodes):
    await trio.sleep(6)
    first, *others = [(await node.client.get(PATH, headers=ADMIN)).json()["health"] for node in nodes]
    assert all(health == first for health in others)
    for node in nodes:
        alerts = (await node.client.get("/api/v1/alerts", headers=ADMIN)).json()
        assert any(alert["move_from_issuer"] == ISSUER for alert in alerts) is not first["ok"]
    return first


def test_outage_and_recovery_reach_every_node_and_survive_a_failover():
    failing_steps = set()

    async def fail_step(step):
        if step in failing_steps:
            raise AcmeDirectoryUnavailable("connection refused")

    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        followers = cluster.list_other_nodes(leader)
        client = followers[0].client
        headers = await create_token(leader, "web")
        await client.put("/api/v1/issuers/spare", json={"ca_dir_url": "https://ca.test/spare"}, headers=ADMIN)
        await client.post("/api/v1/certificate", json={"issuer": ISSUER, "domain": "example.com"}, headers=headers)
        leader.server.services.issuers.get(ISSUER)._before = fail_step
        assert (await read_common_health(cluster.nodes))["ok"]

        async def order_and_read_health(domain):
            await client.post("/api/v1/certificate", json={"issuer": ISSUER, "domain": domain}, headers=headers)
            health = await read_common_health(cluster.nodes)
            return health["ok"], "order_failed_at" in health

        failing_steps.add("order")
        assert await order_and_read_health("a.example.com") == (True, True)
        failing_steps.add("check")
        assert await order_and_read_health("b.example.com") == (False, False)
        failing_steps.clear()
        assert await order_and_read_health("c.example.com") == (True, False)

        failing_steps.add("check")
        await client.post(f"{PATH}/test", headers=ADMIN)
        assert not (await read_common_health(cluster.nodes))["ok"]
        cluster.crash(leader)
        await cluster.wait_for_leader(followers)
        assert not (await read_common_health(followers))["ok"]
        failing_steps.clear()
        await client.post(f"{PATH}/test", headers=ADMIN)
        assert (await read_common_health(followers))["ok"]

    run_scenario(scenario, 0, print)
