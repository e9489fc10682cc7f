"""A person's request for a new secret ends the token's ACME accounts, unless the person chooses to keep them."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.access.token import Scope
from tests.unit.server.acme_server.harness import Client, open_acme_test_server
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.services.harness import MovableClock, token_params
from tests.unit.server.web.browser import administrator


async def can_order(client: Client) -> bool:
    response, _ = await client.order("www.example.com")
    return response.status_code == 201


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "path", "keep_secret", "keeps_accounts"),
    [
        ("POST", "/{id}/rotate", False, False),
        ("POST", "/{id}/rotate?end_acme_accounts=false", False, True),
        ("PUT", "", False, False),
        ("PUT", "?end_acme_accounts=false", False, True),
        ("PUT", "", True, True),
        ("PUT", "?end_acme_accounts=true", True, False),
    ],
)
async def test_new_secret_from_the_api(method: str, path: str, keep_secret: bool, keeps_accounts: bool) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        (token,) = server.harness.tokens.list_tokens()
        body = {"id": token.id, "keep_secret": keep_secret} if method == "PUT" else None
        url = f"/api/v1/token{path.format(id=token.id)}"
        assert (await server.http.open(url, method=method, json=body, headers=ADMIN)).status_code == 200
        assert await can_order(client) is keeps_accounts
        await client.register(await server.eab(server.harness.tokens.get_token(token.id)))
        assert await can_order(client)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("action", "changes", "keeps_accounts"),
    [
        ("token-rotate", {}, False),
        ("token-rotate", {"end_acme_accounts": ()}, True),
        ("token-replace", {"keep_secret": ""}, False),
        ("token-replace", {}, True),
    ],
)
async def test_new_secret_from_a_form(action: str, changes: dict[str, str], keeps_accounts: bool) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        (token,) = server.harness.tokens.list_tokens()
        admin = await administrator(Api(harness=server.harness, services=server.harness.services, app=server.http.app))
        page = await admin.get(f"{action}?id={token.id}")
        assert f"ends 1 ACME account: {client.account.rpartition('/')[2]}" in page.text
        assert (await admin.submit(page.form(action), **changes)).status < 400
        assert await can_order(client) is keeps_accounts


async def test_automatic_rotation_keeps_the_accounts() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        scopes = (Scope.CREATE, Scope.READ)
        params = token_params(username="alice", scope=scopes, domains=("*.example.com",), machine="agent", duration="")
        token, bearer = await server.harness.tokens.create_token(params)
        client = server.client()
        await client.register(await server.eab(token))
        clock.at += timedelta(days=60)
        _, next_bearer = await server.harness.tokens.renew_token(bearer)
        assert next_bearer != bearer
        assert await can_order(client)
