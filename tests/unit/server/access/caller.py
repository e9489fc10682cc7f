"""An API client for the principals of the access tests."""

from __future__ import annotations

import json

import trio.testing

from tests.unit.server.access.principals import ADMINISTRATOR, Principal


class Caller:
    """Sends API requests as a principal, and checks their status."""

    def __init__(self, scene, principal=ADMINISTRATOR):
        self.scene = scene
        self.principal = principal

    async def send(self, method, path, body=None, status=200):
        path = path if path.startswith(("/api/", "/ui/")) else f"/api/v1{path}"
        client = self.scene.acme_test_server.http.app.test_client(use_cookies=False)
        headers = await self.scene.credentials(self.principal, path) | {"Accept": "application/json"}
        response = await client.open(path, method=method, headers=headers, data=json.dumps(body) if body else b"")
        content = await response.get_data(as_text=False)
        await trio.testing.wait_all_tasks_blocked()
        assert response.status_code == status, (method, path, content)
        if self.principal in ADMINISTRATOR | Principal.AUDITOR:
            assert b"PRIVATE KEY" not in content, (method, path)
        return response

    async def json(self, method, path, body=None, status=200):
        return await (await self.send(method, path, body, status)).get_json()

    async def get(self, path, status=200):
        return await self.json("GET", path, status=status)

    async def get_text(self, path):
        return await (await self.send("GET", path)).get_data(as_text=True)

    async def list_field(self, path, field):
        return [entry[field] for entry in await self.get(path)]
