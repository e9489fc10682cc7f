"""What team members and report tokens can do with tokens, and who is recorded as a token's creator."""

import re

import pytest

from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import Scope
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import token_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.access.helpers import secret_of, status_of
from tests.unit.server.web.access.sso import GROUP, member
from tests.unit.server.web.browser import Browser, administrator

pytestmark = pytest.mark.exhaustive


async def submit(browser, page, token=None, **fields):
    shown = await browser.get(f"{page}?id={token.id}" if token else page)
    return await browser.submit(shown.form(page), **fields)


async def enroll(desk, host):
    """Create an install command as the team member, use it, and return the host's token."""
    desk.api.harness.state.publish_certificate(certificate("shop.example", "shop"))
    form = (await desk.browser.get("host-add?certificate=shop/le/shop.example")).form("host-add")
    code = re.search(r"/install/([\w.~-]+)", (await desk.browser.submit(form)).text)[1]
    joined = await desk.api.client.post("/api/v1/invitation/host", json={"code": code, "host": host})
    return desk.api.services.access.tokens.authenticate((await joined.get_json())["token"])


async def test_an_enrolled_host_token_names_who_created_the_install_command():
    async with member() as site, audited(site.api):
        await site.api.services.access.tokens.create_token(
            token_params(username="shop", duration="30d"), origin=CredentialOrigin.for_member("bob", "shop")
        )
        token = await enroll(site, "laptop")
        assert (token.purpose, token.created_by) == ("host laptop", "oidc alice")
        logged = {(entry["action"], entry.get("actor"), entry.get("object")) for entry in await entries(site.api)}
        assert ("token.create", "oidc alice", token.id) in logged
        for query in ("created_by=oidc+alice", "q=alice", "type=host"):
            row = (await site.browser.get(f"tokens?{query}")).id("token-list").one("tbody").one("tr")
            assert (row["data-token"], "oidc alice" in row.text) == (token.id, True)
        await submit(site.browser, "token-rotate", token)
        assert site.api.services.access.tokens.get_token(token.id).purpose == "host laptop"


async def test_a_member_rotates_only_tokens_that_expire_and_becomes_their_creator():
    async with member() as site:
        tokens = site.api.services.access.tokens
        eternal, bearer = await tokens.create_token(token_params(username="shop"))
        assert (await submit(site.browser, "token-rotate", eternal)).status == 400
        assert await status_of(site.api, bearer) == 200

        before, old = await tokens.create_token(token_params(username="shop", duration="9d", purpose="CI, made by bob"))
        new = secret_of(await submit(site.browser, "token-rotate", before))
        assert [await status_of(site.api, secret) for secret in (old, new)] == [401, 200]
        after = tokens.get_token(before.id)
        assert (after.expires, after.purpose, after.created_by) == (before.expires, "CI, made by alice", "oidc alice")


async def test_a_member_neither_sets_nor_removes_a_rate_limit():
    async with member() as site:
        form = (await site.browser.get("token-create")).form("token-create")
        assert "rate_limit_max_requests" not in form.values
        assert (await site.browser.post("token-create", form.with_({"rate_limit_window": "1s"}))).status == 400
        limited = token_params(username="shop", duration="9d", renewable_for="30d", rate_limit_max_requests=1)
        before, _ = await site.api.services.access.tokens.create_token(limited)
        assert (await submit(site.browser, "token-replace", before)).status == 200
        after = site.api.services.access.tokens.get_token(before.id)
        assert (after.rate_limit_max_requests, after.renewal.until) == (1, before.renewal.until)


async def test_a_report_token_submits_discovered_certificates_and_nothing_else():
    async with open_api() as api:
        headers, client = api.token(Scope.REPORT), api.client
        assert (await client.post("/api/v1/discovery", json={"by": "nmap"}, headers=headers)).status_code == 204
        for path in ("token/self", "certificate/metadata", "events"):  # an agent needs these in order to run
            assert (await client.get(f"/api/v1/{path}", headers=headers)).status_code == 200
        for path in ("/api/v1/issuers", "/api/v1/audit", "/ui/cluster", "/ui/dns", "/ui/hosts", "/certificates"):
            assert (await client.get(path, headers=headers)).status_code == 403, path
        report = await client.post("/api/v1/certificate/report", json={"host": "made-up"}, headers=headers)
        assert (report.status_code, api.services.hosts.reports.all_reports()) == (403, {})

        login = await submit(Browser(api), "login", secret=headers["Authorization"].removeprefix("Bearer "))
        assert "only the scope 'report'" in login.text
        listed = (await (await administrator(api)).get("tokens")).text
        assert ("No access to certificates" in listed, "still read" in listed) == (True, False)


async def test_no_new_secret_outlasts_the_maximum_token_lifetime_of_its_team():
    async with member() as site:
        api, tokens = site.api, site.api.services.access.tokens
        older, _ = await tokens.create_token(token_params(username="shop", duration="1y"))
        foreign, _ = await tokens.create_token(token_params(username="blog"))

        async def as_administrator(method, path, **body):
            return (await api.client.open(f"/api/v1/{path}", method=method, json=body, headers=ADMIN)).status_code

        assert await as_administrator("PUT", "team/shop", groups=[GROUP], max_token_days=30) == 204
        assert await as_administrator("PUT", "team/shop", groups=[GROUP]) == 204, "the limit stays"

        assert "at most 30 days" in (await submit(site.browser, "token-create", duration="100y")).wrong()["duration"]
        renewable = await submit(site.browser, "token-create", duration="1d", renewable_for="31d")
        assert list(renewable.wrong()) == ["renewable_for"]
        assert (await submit(site.browser, "token-create")).status == 200, "the form suggests an allowed lifetime"
        assert (await submit(site.browser, "token-rotate", older)).status == 400
        assert (await submit(site.browser, "token-replace", older, duration="200d")).status == 400
        assert await as_administrator("POST", "token", username="shop", scope=["read"]) == 400
        assert await as_administrator("PUT", "token", id=foreign.id, username="shop") == 400
        assert await as_administrator("POST", f"token/{older.id}/rotate") == 200

        host = await enroll(site, "laptop")
        assert (host.duration, host.renewal) == ("30d", None)
        assert await as_administrator("PUT", f"token/{host.id}/renewal", renewable_for="1y") == 400
        page = await site.browser.get(f"tokens?q={host.id}")
        assert "Allow renewal for 30 days" in page.text
        await site.browser.submit(page.form("token-renewal"))
        assert tokens.get_token(host.id).expires == host.expires


async def test_a_member_neither_sets_nor_removes_a_token_name():
    async with member() as site:
        form = (await site.browser.get("token-create")).form("token-create")
        assert "token_name" not in form.values
        assert (await site.browser.submit(form, token_name="ci")).status == 400
        token, _ = await site.api.services.access.tokens.create_token(
            token_params(username="shop", duration="9d", token_name="ci")
        )
        assert (await submit(site.browser, "token-replace", token, token_name="")).status == 200
        assert site.api.services.access.tokens.get_token(token.id).token_name == "ci"
