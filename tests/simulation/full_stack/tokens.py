"""Creates tokens in a simulated cluster."""

from __future__ import annotations

from tests.simulation.full_stack.cluster import API_KEY

ADMIN = {"X-API-Key": API_KEY}


async def create_token(node, owner, scope=("create", "read")):
    body = {"username": owner, "scope": scope}
    response = await node.client.post("/api/v1/token", json=body, headers=ADMIN)
    return {"Authorization": f"Bearer {response.raise_for_status().json()['token']}"}
