"""Lasting access that no listed host uses is shown with its last use, and can be revoked from there."""

from datetime import timedelta

import pytest

from acme_manager.server.services.activity.fetches import USAGE
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import NOW, MovableClock, token_params
from tests.unit.server.web.access.helpers import status_of
from tests.unit.server.web.access.sso import member
from tests.unit.server.web.browser import administrator, owner

pytestmark = pytest.mark.exhaustive


async def list_tokens(api, route="tokens-without-host"):
    return await (await api.client.get(f"/api/v1/hosts/{route}", headers=ADMIN)).get_json()


async def send_report(api, bearer, host):
    report = {"host": host, "version": "1", "certificates": []}
    await api.client.post("/api/v1/certificate/report", json=report, headers={"Authorization": f"Bearer {bearer}"})


async def test_removed_host_is_shown_with_its_last_use_after_a_year_and_a_restart():
    async with open_api() as api:
        token, bearer = await api.harness.tokens.create_token(token_params(machine="agent", duration=""))
        await send_report(api, bearer, "web-1")
        assert await list_tokens(api) == []
        admin = await administrator(api)
        confirmation = await admin.get(f"hosts-dismiss?owner={token.username}&host=web-1")
        assert token.id in confirmation.id("kept-tokens").one("a")["href"]
        page = await admin.follow(await admin.submit(confirmation.form("hosts-dismiss")))
        assert "keeps its access" in page.said
        await api.services.activity.fetches.store_pending()

    clock = MovableClock()
    clock.at += timedelta(days=400)
    async with open_api(storage=api.harness.storage, clock=clock) as api:
        await api.harness.base.collections.open(USAGE).delete_expired()
        assert api.services.activity.fetches.last_token_use(token.id) is None, "previews count only recent uses"
        (listed,) = await list_tokens(api)
        assert listed["last_used_at"].startswith(str(NOW.date()))
        admin = await administrator(api)
        page = await admin.get("hosts")
        assert f"Last used: {NOW.date()} · Expires: Never" in page.id("unreported-machines").text
        await admin.submit(await admin.open_confirmation(page, "token-revoke"), typed=token.username)
        assert await status_of(api, bearer) == 401
        assert await list_tokens(api) == []


async def test_token_that_a_listed_host_has_stopped_using_is_shown():
    async with open_api() as api:
        params = token_params(machine="agent", duration="")
        old, old_bearer = await api.harness.tokens.create_token(params)
        _, new_bearer = await api.harness.tokens.create_token(params)
        await send_report(api, old_bearer, "web-1")
        await send_report(api, new_bearer, "web-1")
        assert [token["id"] for token in await list_tokens(api)] == [old.id]
        await send_report(api, old_bearer, "web-2")
        assert await list_tokens(api) == []


async def test_lasting_tokens_of_scripts_are_shown_only_to_those_who_manage_them():
    async with member() as site:
        tokens = site.api.services.access.tokens
        lasting, _ = await tokens.create_token(token_params(username="shop", duration=""))
        await tokens.create_token(token_params(username="shop", duration="90d"))
        await tokens.create_token(token_params(username="other", duration="", machine="agent"))
        assert len(await list_tokens(site.api)) == 2
        assert await list_tokens(site.api, "unreported") == []
        page = await site.browser.get("hosts")
        assert not page.id("unreported").text
        rows = (await site.browser.get(page.id("lasting-tokens").one("a")["href"])).root.one("tbody").all("tr")
        assert [row["data-token"] for row in rows] == [lasting.id]
        holder = await owner(site.api, username="shop")
        assert not (await holder.get("hosts")).id("lasting-tokens").text
        await site.api.services.activity.fetches.flush()
        assert site.api.services.activity.fetches.last_token_activity("t-shop-"), "the web UI counts as a use"


async def test_acme_requests_count_as_use_but_not_as_an_api_client():
    async with open_acme_test_server(serve=False, clock=MovableClock()) as server:
        fetches = server.harness.services.activity.fetches
        clock = server.harness.base.clock
        client = await server.registered(duration="100d")
        (token,) = server.harness.tokens.list_tokens()

        async def request_on(day):
            await fetches.flush()
            clock.at = NOW + timedelta(days=day)
            await client.post(client.account)
            await fetches.flush()
            assert fetches.last_token_use(token.id) is None
            return (fetches.last_token_activity(token.id) - NOW).days

        assert await request_on(60) == 60
        assert await request_on(120) == 60, "a refused request is no use"
