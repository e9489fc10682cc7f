"""The page with a token's EAB credentials: who can open it, and the client commands that it shows."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import pytest

from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.access.token import Scope
from acme_manager.domain.acme_server.client_guides import load_acme_client_guides
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.acme_server.eab_key_id import EabKeyId
from acme_manager.server.acme_server.server import AcmeServer
from acme_manager.server.web import acme_server as pages
from tests.unit.server.acme_server.harness import URL, csr_for, open_acme_test_server
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.web.access.helpers import copyable_texts
from tests.unit.server.web.browser import Form, administrator, owner

DIRECTORY = f"{URL}/acme/directory"


@asynccontextmanager
async def open_shop() -> AsyncIterator[tuple[Api, AcmeServer]]:
    async with open_acme_test_server(serve=False) as acme_site:
        yield (
            Api(harness=acme_site.harness, services=acme_site.harness.services, app=acme_site.http.app),
            acme_site.acme,
        )  # type: ignore[arg-type]


@pytest.mark.exhaustive
async def test_admin_gets_eab_credentials_and_client_commands_with_one_click() -> None:
    async with open_shop() as (api, acme):
        params = TokenParams(username="web", scope=(Scope.CREATE,), domains=("*.shop.example", "shop.example"))
        token, _ = await api.harness.tokens.create_token(params)
        unlimited, _ = await api.harness.tokens.create_token(TokenParams(username="all", scope=(Scope.CREATE,)))
        admin = await administrator(api)
        listed = await admin.get("tokens")
        form = listed.form("acme-key")  # the only form: an unrestricted token has no EAB credentials
        page = await admin.submit(form)
        assert page.status == 200
        key = await acme.master_secret.get_eab_credentials(token, EabKeyId(token.id))
        copied = copyable_texts(page)
        assert copied[:3] == [DIRECTORY, key.kid, key.hmac_key]
        certbot = next(text for text in copied if text.startswith("certbot"))
        assert f"--server {DIRECTORY}" in certbot
        assert f"--eab-kid {key.kid} --eab-hmac-key {key.hmac_key}" in certbot
        assert certbot.endswith("-d www.shop.example")
        for client in load_acme_client_guides():
            assert client.name in page.text
        assert "KID" not in page.text.replace("EAB_KID", "")
        refused = await admin.submit(form, id=unlimited.id)
        assert refused.status == 400
        assert "a list of allowed names" in refused.text


@pytest.mark.exhaustive
async def test_non_admins_get_only_their_own_eab_credentials() -> None:
    async with open_shop() as (api, _):
        other, _ = await api.harness.tokens.create_token(
            TokenParams(username="web", scope=(Scope.CREATE,), domains=("*.shop.example",))
        )
        browser = await owner(api, Scope.CREATE, username="web", domains=("*.shop.example",))
        form = (await browser.get("certificates")).form("acme-key")
        page = await browser.submit(form)
        assert page.status == 200
        assert copyable_texts(page)[1] != other.id
        assert (await browser.submit(form, id=other.id)).status == 403
        reader = await owner(api, Scope.READ, username="web", domains=("*.shop.example",))
        assert not (await reader.get("certificates")).has_form("acme-key")


async def test_no_eab_credentials_without_acme_server() -> None:
    async with open_api() as api:
        mine = api.token(domains=("*.shop.example",))
        response = await api.client.post("/api/v1/token/self/acme-key", headers=mine)
        assert response.status_code == 404
        assert "the ACME server is disabled" in await response.get_data(as_text=True)
        browser = await owner(api, domains=("*.shop.example",))
        assert not (await browser.get("certificates")).has_form("acme-key")


@pytest.mark.exhaustive
async def test_page_lists_clients_that_used_the_eab_credentials() -> None:
    async with open_acme_test_server() as acme_site:
        api = Api(harness=acme_site.harness, services=acme_site.harness.services, app=acme_site.http.app)  # type: ignore[arg-type]
        token, other = await acme_site.token("web"), await acme_site.token("web")
        for client_token, name in ((token, "www.example.com"), (other, "api.example.com")):
            client = acme_site.client()
            await client.register(await acme_site.eab(client_token))
            await client.certificate(name)
        await acme_site.harness.services.activity.fetches.flush()
        admin = await administrator(api)
        form = Form.read((await admin.get("tokens")).root.all("form", action="acme-key")[0])
        listed = (await admin.submit(form, id=token.id)).id("accounts")
        assert [link.text for link in listed.all("a")] == ["www.example.com"]
        assert "now from" in listed.text


@pytest.mark.exhaustive
async def test_token_expiry_alert_explains_the_effect_on_acme_clients() -> None:
    async with open_acme_test_server() as acme_site:
        services, state = acme_site.harness.services, acme_site.harness.state
        token, unlimited = await acme_site.token(duration="3d"), await acme_site.token(domains=())
        client = acme_site.client()
        await client.register(await acme_site.eab(token))
        await client.certificate("www.example.com")
        state.tokens.put(token.id, attrs.evolve(token, updated_at=1))  # the token was created long ago
        alerts = await compute_notified_alerts(services.monitoring.alerts.collector, None)
        assert f"token extend {token.id} --duration never" in alerts[f"token {token.id}"].detail
        api = Api(harness=acme_site.harness, services=services, app=acme_site.http.app)  # type: ignore[arg-type]
        admin = await administrator(api)
        impact = (await admin.get(f"token-revoke?id={token.id}")).id("impact").text
        assert "www.example.com" in impact
        assert "can't renew until it registers again" in impact
        assert "ACME clients" not in (await admin.get(f"token-revoke?id={unlimited.id}")).text


@pytest.mark.exhaustive
async def test_only_latest_clients_are_listed_without_reading_storage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pages, "_MAX_LISTED_ACCOUNTS", 1)
    async with open_acme_test_server() as acme_site:
        token = await acme_site.token()
        for name in ("a.example.com", "b.example.com", "c.example.com"):
            client = acme_site.client()
            await client.register(await acme_site.eab(token))
            await client.certificate(name)
        monkeypatch.delattr(type(acme_site.acme.accounts), "find_by_id")
        api = Api(harness=acme_site.harness, services=acme_site.harness.services, app=acme_site.http.app)  # type: ignore[arg-type]
        admin = await administrator(api)
        listed = (await admin.submit((await admin.get("tokens")).form("acme-key"))).id("accounts")
        assert len(listed.all("a")) == 1
        assert "Not shown: 2 more clients" in listed.text


@pytest.mark.exhaustive
async def test_acme_client_certificates_are_titled_by_domain() -> None:
    refused = False

    async def perhaps_refuse(step: str) -> None:
        if refused:
            raise IssuanceFailed("no")

    async with open_acme_test_server(before=perhaps_refuse) as acme_site:
        client = await acme_site.registered()
        await client.certificate("www.example.com")
        refused = True
        _, order = await client.order("api.example.com")
        await client.post(order["finalize"], {"csr": csr_for("api.example.com")})
        api = Api(harness=acme_site.harness, services=acme_site.harness.services, app=acme_site.http.app)  # type: ignore[arg-type]
        admin = await administrator(api)
        pages = await admin.get(), await admin.get("certificates")
        found = (link for page in pages for link in page.root.all("a") if link["href"].startswith("certificate?"))
        links = {word: link["href"] for link in found for word in link.text.split() if "example.com" in word}
        assert sorted(links) == ["api.example.com", "www.example.com"]
        for domain, address in links.items():
            page = await admin.get(address)
            assert page.root.one("h1").text.split()[0] == domain
            assert page.root.one("title").text.split()[0] == domain
        listed = (await admin.get("certificates")).root.one("th", scope="row")
        title, subtitle = listed.text.split()
        assert title == "www.example.com"
        assert f"name={subtitle}" in links[title]
