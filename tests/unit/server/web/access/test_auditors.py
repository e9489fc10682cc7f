"""Auditors (read-only administrators) see everything that administrators see, and can change nothing."""

from __future__ import annotations

from collections.abc import Iterator

import attrs
import pytest

from acme_manager.common.config.model import ApiKey
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope, hash_secret
from acme_manager.server.actions.access.permissions import Viewer
from tests.unit.server.api.harness import Api
from tests.unit.server.web.access.isolation import SECRETS, snapshot
from tests.unit.server.web.browser import Browser, administrator
from tests.unit.server.web.marked_data import BOB, find_marker_words, open_planted
from tests.unit.server.web.routes import Role, address_of, fill_placeholders, get_routes, post_routes

pytestmark = [pytest.mark.usefixtures("reused_alert_count"), pytest.mark.exhaustive]

KEY = {"X-API-Key": "looks"}
FORMS = {
    *("cluster-forget", "host-remove", "token-create", "token-replace", "token-revoke"),
    *("token-rotate", "token-limit", "token-extend", "agent-token-create", "acme-client-create", "host-lock-out"),
    *("private-ca", "private-ca-revoke", "root-add", "root-retire"),
    *("operation-new", "operation-abort", "team", "team-remove"),
    *("receiver-edit", "receiver-delete", "user-demote", "host-migrate"),
    *("issuer-edit", "issuer-delete", "dns-credentials-edit", "dns-credentials-delete"),
    *("acme-client-refuse", "acme-clients-clear", "endpoints-lan", "host-move-keys"),
}


def add_auditor_key(api: Api, *, read_only: bool = True) -> None:
    """Configure an API key for an auditor."""
    settings = api.services.settings
    keys = (ApiKey(hash=hash_secret("looks"), purpose="Auditor", read_only=read_only),)
    settings.apply_config(attrs.evolve(settings.config, common=attrs.evolve(settings.common, api_keys=keys)))


async def test_auditor_sees_every_admin_page_without_buttons() -> None:
    async with open_planted() as api:
        add_auditor_key(api)
        await api.services.access.teams.save_team(BOB.place["owner"], Team())
        admin, auditor = await administrator(api), await Browser(api).log_in("looks")
        for path, route in get_routes(api):
            if path == "events" or path.startswith("login"):
                continue
            address = address_of(path, route, BOB.place)
            await api.harness.audit._try_store_pending()  # otherwise, the hash chain can grow between two requests
            page, theirs = await auditor.get(address), await admin.get(address)
            if path in FORMS or (route.who is Role.SCOPED and route.html):
                assert page.status == 403, path
                continue
            assert page.status == theirs.status == 200, path
            shown, all = (find_marker_words(each.text if route.html else each.body) for each in (page, theirs))
            assert shown == all, path
            data, theirs = await auditor.json(address), await admin.json(address)
            assert "json" not in data.headers["Content-Type"] or data.body == theirs.body, path
            if route.html:
                assert {form["action"] for form in page.root.all("form", method="post")} == {"logout"}, path
                leads = {link["href"].partition("?")[0] for link in page.root.all("a") if "href" in link.attributes}
                assert not leads & FORMS, path


async def test_auditor_is_refused_by_every_form() -> None:
    async with open_planted() as api:
        add_auditor_key(api)
        auditor = await Browser(api).log_in("looks")
        token, before = (await auditor.get()).form("logout").values["form_token"], snapshot(api)
        for path, form in post_routes(api):
            if path != "logout":
                page = await auditor.post(path, fill_placeholders(form.fields, BOB.place) | {"form_token": token})
                assert (page.status, "BEGIN" in page.body) == (403, False), path
                assert find_marker_words(page.body) & SECRETS == set()
        assert snapshot(api) == before


def api_routes(api: Api) -> Iterator[tuple[str, str]]:
    """Return the method and URL of every route that accepts an API key, aimed at Bob's data."""
    places = {"token_id": BOB.place["token"], "id": BOB.place["operation"]}
    for rule in api.app.url_map.iter_rules():
        if rule.rule.startswith(("/api/v1/", "/ring")) and not rule.endpoint.startswith(("ui_", "certificates.")):
            path = rule.rule
            for name, value in places.items():
                path = path.replace(f"<{name}>", value)
            if "<" not in path:
                yield from ((method, path) for method in (rule.methods or set()) - {"HEAD", "OPTIONS"})


async def test_auditor_can_read_but_not_write_through_the_api() -> None:
    async with open_planted() as api:
        add_auditor_key(api)
        before, tried = snapshot(api), set[str]()
        for method, path in api_routes(api):
            response = await api.client.open(path, method=method, headers=KEY, json={})
            body = await response.get_data(as_text=True)
            tried.add(method)
            if method == "GET":
                full = await api.client.get(path, headers={"X-API-Key": "admin"})
                assert response.status_code == full.status_code, path
                assert "tokenHash" not in body, path
            elif path == "/api/v1/declarations/check":  # a dry run
                assert response.status_code == 200
            elif path == "/api/v1/impact":  # a dry run, which gets as far as reading the body
                assert "'action' must be" in body
            elif response.status_code != 401:  # routes that accept only tokens or an enrollment token
                assert response.status_code in {400, 403, 404}, (method, path, body)
                message = any(text in body for text in ("must have 24 letters", "code is wrong", "proposal does not"))
                assert response.status_code == 403 or message, (method, path, body)
        assert tried == {"GET", "POST", "PUT", "DELETE"}
        assert snapshot(api) == before


async def test_changing_read_only_flag_ends_the_session() -> None:
    async with open_planted() as api:
        add_auditor_key(api, read_only=False)
        browser = await Browser(api).log_in("looks")
        assert (await browser.get("token-create")).status == 200
        add_auditor_key(api)
        assert (await browser.get("token-create")).goes_to.startswith("login")
        await browser.log_in("looks")
        assert (await browser.get("token-create")).status == 403


def test_auditor_can_use_read_only_post_requests() -> None:
    auditor = Viewer(name="Auditor", auditor=True)
    assert [auditor.has_scope(scope) for scope in (Scope.READ, "read", Scope.UPDATE, "update")] == [
        True,
        True,
        False,
        False,
    ]
