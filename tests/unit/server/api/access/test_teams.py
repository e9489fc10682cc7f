"""`/api/v1/team`: field names, omitted fields, and deletion."""

from __future__ import annotations

import json

import msgspec
import pytest

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.access.team import Team
from acme_manager.server.services.access.teams.store import TEAMS
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import token_params

SHOP = "/api/v1/team/shop"
SETTINGS = {
    "protected_names": ["shop.example"],
    "approved_names": ["a.pay.example"],
    "max_certificates": 3,
    "max_orders_per_week": 5,
}


async def put(api, body):
    return (await api.client.put(SHOP, json=body, headers=ADMIN)).status_code


async def test_stored_field_names_are_not_part_of_the_api():
    stored = {"guards": ["shop.example"], "agreed": ["a.pay.example"], "most_certificates": 3, "orders_a_week": 5}
    async with open_api() as api:
        assert await put(api, SETTINGS) == 204
        assert json.loads(msgspec.json.encode(api.services.access.teams.get_team("shop"))).items() >= stored.items()
        (team,) = await (await api.client.get("/api/v1/team", headers=ADMIN)).get_json()
        assert team.items() >= SETTINGS.items()
        assert team.keys().isdisjoint(stored)
        for field, value in stored.items():
            assert await put(api, {field: value}) == 400
        problem = await (await api.client.put(SHOP, json={"max_certificates": -1}, headers=ADMIN)).get_json()
        assert [error["field"] for error in problem["complaints"]] == ["max_certificates"]


async def test_nobody_gains_rights_from_omitted_fields():
    async with open_api() as api:
        await put(api, SETTINGS | {"names": ["*.shop.example"], "issuers": ["test"], "groups": ["shop-team"]})
        assert await put(api, {"contact": "shop@example", "names": None}) == 204
        assert api.services.access.teams.get_team("shop") == Team(
            names=("*.shop.example",),
            issuers=("test",),
            max_certificates=3,
            max_orders_per_week=5,
            protected_names=("shop.example",),
            contact="shop@example",
        )
        await put(
            api, {"names": [], "issuers": [], "protected_names": [], "max_certificates": 0, "max_orders_per_week": 0}
        )
        assert api.services.access.teams.get_team("shop") == Team()


async def test_unknown_issuer_is_refused_unless_the_team_already_has_it():
    async with open_api() as api:
        assert await put(api, {"issuers": ["tset"]}) == 400
        assert await put(api, {"issuers": ["te*"]}) == 204
        await api.harness.base.collections.open(TEAMS).edit("shop", lambda _: Team(issuers=("retired",)))
        assert await put(api, {"issuers": ["retired", "test"]}) == 204


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("query", "status", "token_owners"),
    [
        ("", 204, ["blog", "shop"]),
        ("?revoke_tokens=true", 204, ["blog"]),
        ("?revoke_tokens=perhaps", 400, ["blog", "shop"]),
        ("?revoke_tokens", 400, ["blog", "shop"]),
        ("?revoke_token=true", 400, ["blog", "shop"]),
    ],
)
async def test_deletion_revokes_tokens_only_on_request(query, status, token_owners):
    async with open_api() as api, audited(api):
        await put(api, SETTINGS)
        for owner in ("shop", "blog"):
            await api.services.access.tokens.create_token(token_params(username=owner))
        assert (await api.client.delete(SHOP + query, headers=ADMIN)).status_code == status
        assert sorted(token.username for token in api.services.access.tokens.list_tokens()) == token_owners
        assert ("shop" in api.services.access.teams.list_teams()) == (status == 400)
        revocations = [entry for entry in await entries(api) if entry["action"] == "token.revoke"]
        assert len(revocations) == 2 - len(token_owners)


async def test_interrupted_deletion_keeps_the_limits_and_can_be_repeated(monkeypatch):
    async with open_api() as api:
        await put(api, SETTINGS)
        tokens = api.services.access.tokens
        for _ in range(2):
            await tokens.create_token(token_params(username="shop"))
        revoke = tokens.revoke_token

        async def fail_on_last_token(token_id, **options):
            if len(tokens.list_tokens()) == 1:
                raise StorageUnavailable("sealed")
            await revoke(token_id, **options)

        with monkeypatch.context() as patch:
            patch.setattr(tokens, "revoke_token", fail_on_last_token)
            assert (await api.client.delete(f"{SHOP}?revoke_tokens=true", headers=ADMIN)).status_code == 503
        assert api.services.access.teams.get_team("shop").max_certificates == 3
        assert (await api.client.delete(f"{SHOP}?revoke_tokens=true", headers=ADMIN)).status_code == 204
        assert (tokens.list_tokens(), api.services.access.teams.list_teams()) == ([], {})
