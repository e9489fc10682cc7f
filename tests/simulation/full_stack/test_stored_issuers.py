"""A stored issuer applies to all nodes at once, and survives failovers, reloads and restarts."""

from __future__ import annotations

import trio

from tests.simulation.full_stack.cluster import run_scenario
from tests.simulation.full_stack.network import GOSSIP_PORT
from tests.simulation.full_stack.tokens import ADMIN, create_token

CA = {"ca_dir_url": "https://ca.test/directory"}


async def add_issuer(node, name):
    (await node.client.put(f"/api/v1/issuers/{name}", json=CA, headers=ADMIN)).raise_for_status()


async def list_stored_issuers(node):
    issuers = (await node.client.get("/api/v1/issuer-settings", headers=ADMIN)).json()
    return [issuer["name"] for issuer in issuers if issuer["source"] == "storage"]


def test_stored_issuers_are_in_effect_on_every_node():
    async def scenario(cluster):
        leader = await cluster.wait_for_leader()
        followers = cluster.list_other_nodes(leader)
        follower = followers[0]
        headers = await create_token(leader, "web")
        await add_issuer(follower, "first")
        assert await list_stored_issuers(follower) == ["first"]

        with cluster.block(leader, [GOSSIP_PORT]):
            await add_issuer(leader, "unannounced")
            cluster.crash(leader)
        successor = await cluster.wait_for_leader(followers)
        order = {"issuer": "unannounced", "domain": "www.example.com"}
        (await successor.client.post("/api/v1/certificate", json=order, headers=headers)).raise_for_status()
        cluster.start(leader)
        await cluster.wait_until_healthy()

        (follower.folder / ".env").write_text("RELOADED=yes\n")
        await trio.sleep(35)
        assert "RELOADED" in follower.server.services.settings.environ
        for node in cluster.nodes:
            assert await list_stored_issuers(node) == ["first", "unannounced"]

        (await follower.client.delete("/api/v1/issuers/first", headers=ADMIN)).raise_for_status()
        await cluster.restart_from_storage()
        for node in cluster.nodes:
            assert await list_stored_issuers(node) == ["unannounced"]

    run_scenario(scenario, 0, print)
