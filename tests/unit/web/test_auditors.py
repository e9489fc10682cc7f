"""Administrators who may only look see what the others see, and change nothing, wherever they try."""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from acme_manager.config.model import ApiKey
from acme_manager.domain.token import Scope, hash_secret
from acme_manager.web.viewer import Viewer
from tests.unit.api.world import Api
from tests.unit.web.browser import Browser, administrator
from tests.unit.web.planting import BOB, open_planted, words
from tests.unit.web.routes import Who, address_of, filled, gets, posts
from tests.unit.web.test_isolation import SECRETS, snapshot

KEY = {"X-API-Key": "looks"}
FORMS = {
    *("cluster-forget", "host-remove", "token-create", "token-replace", "token-revoke"),
    *("token-rotate", "host-lock-out"),
    *("private-ca", "root-retire"),
    *("operation-new", "operation-abort", "team", "team-remove"),
}


def admit(api: Api, *, read_only: bool = True) -> None:
    """Give an auditor a key."""
    settings = api.services.settings
    keys = (ApiKey(hash=hash_secret("looks"), purpose="Auditor", read_only=read_only),)
    settings.apply_config(attrs.evolve(settings.config, common=attrs.evolve(settings.common, api_keys=keys)))


async def test_they_see_every_page_of_administrators_without_a_button() -> None:
    async with open_planted() as api:
        admit(api)
        admin, auditor = await administrator(api), await Browser(api).log_in("looks")
        for path, one in gets(api):
            if path == "events" or path.startswith("login"):
                continue
            address = address_of(path, one, BOB.place)
            page, theirs = await auditor.get(address), await admin.get(address)
            if path in FORMS or (one.who is Who.SCOPED and one.html):
                assert page.status == 403, path
                continue
            assert page.status == theirs.status == 200, path
            shown, all = (words(each.text if one.html else each.body) for each in (page, theirs))
            missing = {BOB.mark("domain")} if path == "dns" else set()  # in lines to enter in config.yml
            assert all - missing <= shown <= all, path
            data, theirs = await auditor.json(address), await admin.json(address)
            assert "json" not in data.headers["Content-Type"] or data.body == theirs.body, path
            if one.html:
                assert {form["action"] for form in page.root.all("form", method="post")} == {"logout"}, path
                leads = {link["href"].partition("?")[0] for link in page.root.all("a") if "href" in link.attributes}
                assert not leads & FORMS, path


async def test_every_form_of_theirs_is_refused() -> None:
    async with open_planted() as api:
        admit(api)
        auditor = await Browser(api).log_in("looks")
        token, before = (await auditor.get()).form("logout").values["form_token"], snapshot(api)
        for path, form in posts(api):
            if path != "logout":
                page = await auditor.post(path, filled(form.fields, BOB.place) | {"form_token": token})
                assert (page.status, "BEGIN" in page.body) == (403, False), path
                assert words(page.body) & SECRETS == set()
        assert snapshot(api) == before


def api_routes(api: Api) -> Iterator[tuple[str, str]]:
    """Method and address of every route that takes an API key, about something of Bob's."""
    places = {"token_id": BOB.place["token"], "id": BOB.place["operation"]}
    for rule in api.app.url_map.iter_rules():
        if rule.rule.startswith(("/api/v1/", "/ring")) and not rule.endpoint.startswith(("ui_", "certificates.")):
            path = rule.rule
            for name, value in places.items():
                path = path.replace(f"<{name}>", value)
            if "<" not in path:
                yield from ((method, path) for method in (rule.methods or set()) - {"HEAD", "OPTIONS"})


async def test_the_api_shows_them_what_it_shows_administrators_and_does_nothing_for_them() -> None:
    async with open_planted() as api:
        admit(api)
        before, tried = snapshot(api), set[str]()
        for method, path in api_routes(api):
            answer = await api.client.open(path, method=method, headers=KEY, json={})
            body = await answer.get_data(as_text=True)
            tried.add(method)
            if method == "GET":
                full = await api.client.get(path, headers={"X-API-Key": "admin"})
                assert answer.status_code == full.status_code, path
                assert "tokenHash" not in body, path
            elif answer.status_code != 401:  # what takes only tokens, or a code
                assert answer.status_code in {400, 403, 404}, (method, path, body)
                told = "the code must have 24 letters" in body or "code is wrong" in body
                assert answer.status_code == 403 or told, (method, path, body)
        assert tried == {"GET", "POST", "PUT", "DELETE"}
        assert snapshot(api) == before


async def test_whoever_may_do_more_or_less_than_before_has_to_log_in_again() -> None:
    async with open_planted() as api:
        admit(api, read_only=False)
        browser = await Browser(api).log_in("looks")
        assert (await browser.get("token-create")).status == 200
        admit(api)
        assert (await browser.get("token-create")).goes_to.startswith("login")
        await browser.log_in("looks")
        assert (await browser.get("token-create")).status == 403


def test_they_may_read_however_a_page_asks() -> None:
    auditor = Viewer(name="Auditor", auditor=True)
    assert [auditor.has_scope(scope) for scope in (Scope.READ, "read", Scope.UPDATE, "update")] == [
        True,
        True,
        False,
        False,
    ]
