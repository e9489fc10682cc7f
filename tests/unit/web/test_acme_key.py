"""A token's ACME key: one click away for those who may have it, with lines that work as they are."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import pytest

from acme_manager.acme_server.server import AcmeServer
from acme_manager.domain.client_guides import load_acme_client_guides
from acme_manager.domain.request import TokenParams
from acme_manager.domain.token import Scope
from acme_manager.errors import IssuanceFailed
from acme_manager.web import acme_clients as pages
from tests.unit.acme_server.world import URL, csr_for, open_house
from tests.unit.api.world import Api, open_api
from tests.unit.web.browser import Form, Page, administrator, owner

DIRECTORY = f"{URL}/acme/directory"


@asynccontextmanager
async def open_shop() -> AsyncIterator[tuple[Api, AcmeServer]]:
    async with open_house(serve=False) as house:
        yield Api(world=house.world, services=house.world.services, app=house.http.app), house.acme  # type: ignore[arg-type]


def to_copy(page: Page) -> list[str]:
    return [one["data-copy"] for one in page.root.all("button") if "data-copy" in one.attributes]


async def test_an_administrator_gets_the_key_of_a_token_and_finished_lines_with_one_click() -> None:
    async with open_shop() as (api, acme):
        params = TokenParams(username="web", scope=(Scope.CREATE,), domains=("*.shop.example", "shop.example"))
        token, _ = await api.world.tokens.create_token(params)
        unlimited, _ = await api.world.tokens.create_token(TokenParams(username="all", scope=(Scope.CREATE,)))
        admin = await administrator(api)
        listed = await admin.get("tokens")
        form = listed.form("acme-key")  # the only one: a token for all names has no key
        page = await admin.submit(form)
        assert page.status == 200
        key = await acme.master_secret.get_eab_credentials(token)
        copied = to_copy(page)
        assert copied[:3] == [DIRECTORY, key.kid, key.hmac_key]
        certbot = next(one for one in copied if one.startswith("certbot"))
        assert f"--server {DIRECTORY}" in certbot
        assert f"--eab-kid {key.kid} --eab-hmac-key {key.hmac_key}" in certbot
        assert certbot.endswith("-d www.shop.example")
        for client in load_acme_client_guides():
            assert client.name in page.text
        assert "KID" not in page.text.replace("EAB_KID", "")
        refused = await admin.submit(form, id=unlimited.id)
        assert refused.status == 400
        assert "a list of allowed names" in refused.text


async def test_others_get_that_of_their_own_token_only() -> None:
    async with open_shop() as (api, _):
        other, _ = await api.world.tokens.create_token(
            TokenParams(username="web", scope=(Scope.CREATE,), domains=("*.shop.example",))
        )
        browser = await owner(api, Scope.CREATE, username="web", domains=("*.shop.example",))
        form = (await browser.get("certificates")).form("acme-key")
        page = await browser.submit(form)
        assert page.status == 200
        assert to_copy(page)[1] != other.id
        assert (await browser.submit(form, id=other.id)).status == 403
        reader = await owner(api, Scope.READ, username="web", domains=("*.shop.example",))
        assert not (await reader.get("certificates")).has_form("acme-key")


async def test_without_an_acme_server_there_is_no_key() -> None:
    async with open_api() as api:
        mine = api.token(domains=("*.shop.example",))
        answer = await api.client.post("/api/v1/token/self/acme-key", headers=mine)
        assert answer.status_code == 404
        assert "the ACME server is disabled" in await answer.get_data(as_text=True)
        browser = await owner(api, domains=("*.shop.example",))
        assert not (await browser.get("certificates")).has_form("acme-key")


async def test_the_page_lists_the_clients_that_have_used_the_key() -> None:
    async with open_house() as house:
        api = Api(world=house.world, services=house.world.services, app=house.http.app)  # type: ignore[arg-type]
        token, other = await house.token("web"), await house.token("web")
        for one, name in ((token, "www.example.com"), (other, "api.example.com")):
            client = house.client()
            await client.register(await house.eab(one))
            await client.certificate(name)
        await house.world.services.fetches.flush()
        admin = await administrator(api)
        form = Form.read((await admin.get("tokens")).root.all("form", action="acme-key")[0])
        listed = (await admin.submit(form, id=token.id)).id("users")
        assert [link.text for link in listed.all("a")] == ["www.example.com"]
        assert "now from" in listed.text


async def test_whoever_has_a_token_of_acme_clients_hears_what_its_end_means_for_them() -> None:
    async with open_house() as house:
        services, state = house.world.services, house.world.state
        with services.catalogue.watch_state(), services.reports.subscribed():
            token, unlimited = await house.token(duration="3d"), await house.token(domains=())
            client = house.client()
            await client.register(await house.eab(token))
            await client.certificate("www.example.com")
            state.tokens.put(token.id, attrs.evolve(token, updated_at=1))  # it was made long ago
            found = services.alerts.compute_alerts(await services.alerts.take_snapshot(), None)
            assert "ACME clients keep their accounts" in found[f"token {token.id}"].detail
            api = Api(world=house.world, services=services, app=house.http.app)  # type: ignore[arg-type]
            admin = await administrator(api)
            told = "renew until they register again. www.example.com"
            assert told in (await admin.get(f"token-revoke?id={token.id}")).text
            assert "ACME clients" not in (await admin.get(f"token-revoke?id={unlimited.id}")).text


async def test_of_very_many_clients_the_latest_are_shown_and_storage_is_not_asked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pages, "_MAX_LISTED_ACCOUNTS", 1)
    async with open_house() as house:
        token = await house.token()
        for name in ("a.example.com", "b.example.com", "c.example.com"):
            client = house.client()
            await client.register(await house.eab(token))
            await client.certificate(name)
        monkeypatch.delattr(type(house.acme.accounts), "find_by_id")
        api = Api(world=house.world, services=house.world.services, app=house.http.app)  # type: ignore[arg-type]
        admin = await administrator(api)
        listed = (await admin.submit((await admin.get("tokens")).form("acme-key"))).id("users")
        assert len(listed.all("a")) == 1
        assert "Not shown: 2 more clients" in listed.text


async def test_pages_call_the_certificates_of_clients_by_their_domain() -> None:
    refused = False

    async def perhaps_refuse(step: str) -> None:
        if refused:
            raise IssuanceFailed("no")

    async with open_house(before=perhaps_refuse) as house:
        with house.world.services.catalogue.watch_state():
            client = await house.registered()
            await client.certificate("www.example.com")
            refused = True
            _, order = await client.order("api.example.com")
            await client.post(order["finalize"], {"csr": csr_for("api.example.com")})
            api = Api(world=house.world, services=house.world.services, app=house.http.app)  # type: ignore[arg-type]
            admin = await administrator(api)
            pages = await admin.get(), await admin.get("certificates")
            found = (one for page in pages for one in page.root.all("a") if one["href"].startswith("certificate?"))
            links = {one.text: one["href"] for one in found}
            assert sorted(links) == ["api.example.com", "www.example.com"]
            for domain, address in links.items():
                page = await admin.get(address)
                assert page.root.one("h1").text.split()[0] == domain
                assert page.root.one("title").text.split()[0] == domain
            listed = (await admin.get("certificates")).root.one("th", scope="row")
            title, subtitle = listed.text.split()
            assert title == "www.example.com"
            assert f"name={subtitle}" in links[title]
