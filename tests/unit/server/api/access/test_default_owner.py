"""An administrator names an owner only if there are several owners."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate
from tests.unit.server.api.harness import ADMIN, Api, open_api

CERTIFICATE = {"domain": "example.com", "issuer": "test"}
CREATIONS = {
    "certificate": CERTIFICATE,
    "csrs": {"domain": "bought.example.com"},
    "endpoints": {"address": "shop.example.com"},
    "token": {"scope": ["read"]},
}


async def post(api: Api, path: str, body: object) -> tuple[int, Any]:
    response = await api.client.post(f"/api/v1/{path}", headers=ADMIN, json=body)
    return response.status_code, await response.get_json()


async def get_default_owner(api: Api, headers: dict[str, str] = ADMIN) -> str:
    response = await api.client.get("/api/v1/whoami", headers=headers)
    return (await response.get_json())["default_owner"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("owner", ["default", "shop"])
async def test_omitted_owner_is_default_or_only_owner(owner: str) -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(Certificate(owner=SERVER_OWNER, issuer="test", domain="acme.example.com"))
        if owner != "default":
            api.token(Scope.READ, username=owner)
        assert await get_default_owner(api) == owner
        for path, body in CREATIONS.items():
            _, created = await post(api, path, body)
            assert owner in {created.get("owner"), created.get("username"), created.get("id", "").split("/")[0]}, (
                created
            )
        assert (await post(api, "certificate/check", CERTIFICATE))[0] == 200
        found = await api.client.get("/api/v1/certificate/test/example.com", headers=ADMIN)
        assert (await found.get_json())["owner"] == owner


async def test_several_owners_are_listed_instead_of_guessed() -> None:
    async with open_api() as api:
        token = api.token(Scope.READ, username="shop")
        await post(api, "endpoints", {"address": "mail.example.com", "owner": "mail"})
        assert await get_default_owner(api) == ""
        assert await get_default_owner(api, token) == "shop"
        for path, body in CREATIONS.items():
            status, problem = await post(api, path, body)
            assert status == 400
            assert "one of mail, shop" in problem["error"]


async def test_misplaced_owner_does_not_select_default_owner() -> None:
    async with open_api() as api:
        for path in ("certificate", "token"):
            status, problem = await post(api, path, {**CREATIONS[path], "owner": "shop"})
            assert status == 400
            assert "unknown fields were ignored: owner" in problem["error"]
        assert (await post(api, "certificate?ownr=shop", CERTIFICATE))[0] == 400


async def test_starting_node_has_no_default_owner() -> None:
    async with open_api() as api:
        api.harness.state.loaded = trio.Event()
        assert await get_default_owner(api) == ""
        assert (await post(api, "certificate/check", CERTIFICATE))[0] == 503
