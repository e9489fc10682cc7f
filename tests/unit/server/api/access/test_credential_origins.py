"""The origin of tokens and install commands, also in records of earlier formats and while versions mix."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import hash_secret
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.stored_data import build_storage_with

CERTIFICATE = {"issuer": "test", "domain": "www.pay.example"}


async def call(api, method, path, body=None, headers=ADMIN):
    response = await api.client.open(f"/api/v1{path}", method=method, json=body, headers=headers)
    return response.status_code, await response.get_json()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("fields", "origin", "granted", "host"),
    [
        ({}, {"role": "administrator"}, ["test"], ""),
        ({"purpose": "host web1"}, {"role": "administrator"}, ["test"], "web1"),
        (
            {"purpose": "CI, made by anna"},
            {"role": "member", "creator": "oidc anna", "sso_user": "anna", "team": "shop"},
            [],
            "",
        ),
        ({"purpose": "made by anna", "created_by": "API key"}, {"role": "administrator", "creator": "API key"}, [], ""),
    ],
)
@pytest.mark.parametrize("new_purpose", ["", "made by bob", "host web2"])
async def test_older_token_is_migrated_before_its_description_changes(fields, origin, granted, host, new_purpose):
    record = {"id": "old", "tokenHash": hash_secret("s"), "username": "shop", "scope": ["read"], "issuers": ["test"]}
    storage = await build_storage_with({"tokens/shop/old": record | fields})
    async with open_api(storage=storage) as api:
        status, _ = await call(api, "PUT", "/token", {"id": "old", "purpose": new_purpose, "keep_secret": True})
        assert status == 200
    stored = (await storage.get("tokens/shop/old")).value["provenance"]
    assert (stored["origin"], stored.get("granted_issuers", []), stored.get("host", "")) == (origin, granted, host)


async def test_token_with_an_unknown_issuer_gets_a_warning():
    async with open_api() as api:
        body = {"username": "shop", "scope": ["read"], "issuers": ["Test", "te*", "tset"]}
        assert (await call(api, "POST", "/token", body))[1]["unknown_issuers"] == ["tset"]


async def test_administrator_cannot_approve_their_own_request_with_a_new_token():
    async with open_api() as api:
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        _, refusal = await call(api, "POST", "/certificate?owner=shop", CERTIFICATE)
        _, token = await call(api, "POST", "/token", {"username": "pay", "scope": ["read", "update"]})
        approve = f"/approvals/{refusal['pending_approvals'][0]}/approve"
        assert (await call(api, "POST", approve, headers={"Authorization": f"Bearer {token['token']}"}))[0] == 409


async def test_install_command_ends_with_the_api_key_that_created_it():
    async with open_api() as api:
        await call(api, "POST", "/certificate?owner=shop", CERTIFICATE)
        _, command = await call(api, "POST", "/enrollments?owner=shop", CERTIFICATE)
        assert (await call(api, "POST", f"/invitation/{command['id']}", headers={}))[0] == 404, "the ID is no secret"
        redeem = "POST", "/invitation/host", {"code": command["enrollment_token"], "host": "web1"}, {}
        settings = api.services.settings
        config = settings.config
        settings.apply_config(attrs.evolve(config, common=attrs.evolve(config.common, api_key_hash=hash_secret("new"))))
        assert (await call(api, *redeem))[0] == 403
        settings.apply_config(config)
        assert (await call(api, *redeem))[0] == 200
        (token,) = api.services.access.tokens.list_tokens()
        assert (token.enrolled_host, token.origin.parent) == ("web1", f"install command {command['id']}")
        assert await call(api, "GET", "/enrollments") == (200, [])
        assert (await call(api, "DELETE", f"/enrollments/{command['id']}"))[0] == 404
