"""Storage of the last format without the access change log opens whole, and takes the writes of the new format."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.stored_data import build_storage_with

pytestmark = pytest.mark.exhaustive

FORMAT_18 = json.loads((Path(__file__).parents[3] / "data" / "format-18.json").read_text())
TOKEN = {"Authorization": f"Bearer {FORMAT_18['bearer']}"}
REVOKED_TOKEN = {"Authorization": f"Bearer {FORMAT_18['revoked_bearer']}"}


async def call(api, method, path, body=None, *, headers=ADMIN, status=200):
    response = await api.client.open(f"/api/v1{path}", method=method, json=body, headers=headers)
    assert response.status_code == status, await response.get_data()
    return await response.get_json()


async def test_records_of_format_18_are_read_changed_and_deleted():
    storage = await build_storage_with(FORMAT_18["storage"])
    async with open_api(storage=storage) as api:
        certificate = await call(api, "GET", "/certificate/test/www.shop.example", headers=TOKEN)
        assert "PRIVATE KEY" in certificate["private_key"]
        await call(api, "GET", "/certificate/metadata", headers=REVOKED_TOKEN, status=401)
        (token,) = await call(api, "GET", "/token")
        assert (token["token_name"], token["domains"]) == ("deploy", ["*.example"])
        (approval,) = await call(api, "GET", "/approvals")
        assert approval["name"] == "pending.pay.example"
        plan = await call(api, "POST", "/hosts/lock-out", {"owner": "shop", "host": "web1", "preview": True})
        assert [used["id"] for used in plan["tokens"]] == [token["id"]]

        await call(api, "PUT", "/receivers/chat", {"min_severity": "critical"})
        await call(api, "PUT", "/team/pay", {"max_certificates": 5}, status=204)
        await call(api, "DELETE", f"/token/{token['id']}", status=204)

    async with open_api(storage=storage) as api:
        await call(api, "GET", "/certificate/metadata", headers=TOKEN, status=401)
        team = await call(api, "GET", "/team/pay")
        assert (team["protected_names"], team["max_certificates"]) == (["*.pay.example"], 5)
        receiver = await call(api, "GET", "/receivers/chat")
        assert (receiver["type"], receiver["min_severity"]) == ("webhook", "critical")
