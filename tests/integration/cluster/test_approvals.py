"""Approval requests on a real cluster, with an agent as the requester."""

from __future__ import annotations

import signal

from tests.integration.site import eventually
from tests.support.agent import agent_of
from tests.support.cluster import open_cluster
from tests.support.node import AS_ADMINISTRATOR

NAME = "pay.example.test"


async def test_agents_request_survives_leader_change_and_restart_and_is_issued_after_approval(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        leader = await cluster.wait_until_formed()
        follower = cluster.others(leader)[0]

        async def call(method, path, **options):
            async with follower.anonymous(**AS_ADMINISTRATOR) as admin:
                return await admin.request(method, f"/api/v1/{path}", **options)

        async def pending():
            response = await call("GET", "approvals?status=pending")
            return response.json() if response.is_success else []

        async def approve():
            (request,) = await pending()
            return (await call("POST", f"approvals/{request['id']}/approve")).is_success

        (await call("PUT", "team/pay", json={"protected_names": [NAME]})).raise_for_status()
        agent = agent_of(tmp_path, follower.url, await follower.new_token("shop"))
        agent.configure({"domain": NAME, "issuer": "pebble"})
        assert f"pending approval: {NAME} is protected by the team 'pay'" in repr(await agent.once())
        await eventually(pending)

        await leader.program.stop(signal.SIGKILL)
        await cluster.wait_for_leader()
        assert len(await pending()) == 1
        for node in cluster.others(leader):
            await node.program.stop(signal.SIGKILL)
        await cluster.start()
        await eventually(pending)

        await eventually(approve)
        await agent.once()
        assert list(agent.certificates.rglob(f"{NAME}.crt"))
