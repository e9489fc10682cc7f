"""The token pages: administrators create, rotate and revoke tokens. A secret is shown once, and a hash never."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import attrs
import pytest

from acme_manager.domain.access.token import NEVER_EXPIRES, Scope, Token, hash_secret, token_to_storage_record
from acme_manager.domain.times import format_go_time
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import NOW, MovableClock, token_params
from tests.unit.server.web.access.helpers import configure, secret_of, status_of
from tests.unit.server.web.browser import Browser, administrator, owner

pytestmark = pytest.mark.exhaustive

INVALID_VALUES: Mapping[str, Any] = {
    "username": "team/a",
    "scope": ("read", "create"),
    "duration": "soon",
    "rate_limit_window": "an hour",
    "rate_limit_max_requests": "many",
    "domains": "*.a.example b.example",
    "issuers": "te*",
}


def store_token(api: Api, id: str, expires: str = NEVER_EXPIRES) -> Token:
    """Store a token for an owner of the same name."""
    token = Token(id=id, token_hash=hash_secret(id), username=id, scope=(Scope.READ,), expires=expires)
    api.harness.state.tokens.put(id, token)
    api.harness.storage.seed(f"tokens/{id}/{id}", token_to_storage_record(token))
    return token


async def test_a_new_token_works_and_is_shown_once() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        form = (await admin.get("token-create")).form("token-create")
        assert form.values["scope"] == "read"
        limits = {"scope": ("read", "create"), "domains": "*.a.example, b.example"}
        page = await admin.submit(form, username="web", purpose="Anna, laptop", **limits)
        assert page.status == 200
        assert "be shown again" in page.said
        bearer = secret_of(page)
        assert await status_of(api, bearer) == 200
        (token,) = [token for _, token in api.harness.state.tokens.items()]
        assert (token.username, token.purpose, token.scope) == ("web", "Anna, laptop", (Scope.READ, Scope.CREATE))
        for word, seen in (("laptop", True), ("desktop", False)):
            assert ("Anna, laptop" in (await admin.get(f"tokens?q={word}")).text) is seen
        configure(api, public_read=True)
        assert "Anna" not in (await Browser(api).get("tokens")).body + (await Browser(api).json("tokens")).body
        assert "web" not in (await Browser(api).get("tokens?q=laptop")).id("token-list").text
        assert token.domains == ("*.a.example", "b.example")
        listed, record = await admin.get("tokens"), await admin.json("tokens")
        assert "b.example" in listed.id("token-list").text
        for response in (listed, record):
            assert bearer not in response.body
            assert token.token_hash not in response.body
        assert record.json[token.id]["username"] == "web"
        assert "tokenHash" not in record.json[token.id]


@pytest.mark.parametrize("page", ["token-create", "token-replace?id=web"])
async def test_validation_errors_appear_at_fields_and_input_is_kept(page: str) -> None:
    async with open_api() as api:
        before = store_token(api, "web")
        admin = await administrator(api)
        form = (await admin.get(page)).form(page.partition("?")[0])
        response = await admin.submit(form, **INVALID_VALUES)
        assert response.status == 400
        assert set(response.wrong()) >= {"duration", "rate_limit_window", "rate_limit_max_requests"}
        again = response.form(form.action).values
        assert {name: again[name] for name in INVALID_VALUES} == INVALID_VALUES
        assert [token for _, token in api.harness.state.tokens.items()] == [before]
        api.token(username="second")
        nobody = await admin.submit(form, username="")
        assert (nobody.status, list(nobody.wrong())) == (400, ["username"])


async def test_rotation_keeps_id_and_invalidates_old_secret() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        form = (await admin.get("token-create")).form("token-create")
        old = secret_of(await admin.submit(form, username="web", issuers="te*", rate_limit_max_requests="7"))
        (id,) = [id for id, _ in api.harness.state.tokens.items()]
        form = (await admin.get(f"token-replace?id={id}")).form("token-replace")
        assert (form.values["username"], form.values["issuers"]) == ("web", "te*")
        assert (form.values["duration"], form.values["rate_limit_max_requests"]) == ("90d", "7")
        new = secret_of(await admin.submit(form, keep_secret="", duration="1y"))
        assert [await status_of(api, bearer) for bearer in (old, new)] == [401, 200]
        assert [token for token, _ in api.harness.state.tokens.items()] == [id]
        for address in ("token-replace?id=gone", "token-revoke?id=gone"):
            assert (await admin.get(address)).status == 404


async def test_editing_permissions_keeps_the_secret() -> None:
    async with open_api() as api:
        first, second = await administrator(api), await administrator(api)
        bearer = secret_of(await first.submit((await first.get("token-create")).form("token-create"), username="web"))
        (before,) = api.services.access.tokens.list_tokens()
        forms = [
            (await browser.get(f"token-replace?id={before.id}")).form("token-replace") for browser in (first, second)
        ]
        changes = {"purpose": "shop", "domains": "shop.example", "username": "other", "duration": "9y"}
        assert (await first.submit(forms[0], **changes)).goes_to == "tokens?said=token-changed"
        after = api.services.access.tokens.get_token(before.id)
        assert (after.purpose, after.domains, after.limits_reading) == ("shop", ("shop.example",), True)
        assert (after.username, after.expires, after.renewal) == ("web", before.expires, before.renewal)
        assert await status_of(api, bearer) == 200
        assert (await second.submit(forms[1], keep_secret="on", purpose="")).status == 409, "somebody has changed it"


async def test_token_is_revoked_after_typed_confirmation() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        bearer = secret_of(await admin.submit((await admin.get("token-create")).form("token-create"), username="web"))
        (id,) = [id for id, _ in api.harness.state.tokens.items()]
        form = (await admin.get(f"token-revoke?id={id}")).form("token-revoke")
        refused = await admin.submit(form, typed="wbe")
        assert (refused.status, refused.wrong()) == (400, {"typed": "type 'web' to confirm"})
        assert refused.form("token-revoke").values["id"] == id
        assert await status_of(api, bearer) == 200
        page = await admin.submit(form, typed="web")
        assert page.goes_to == "tokens?said=token-revoked"
        assert "The token has been revoked" in (await admin.follow(page)).said
        assert await status_of(api, bearer) == 401
        assert (await admin.submit(form, typed="web")).status == 404


async def test_owners_cannot_manage_tokens_and_public_is_read_only() -> None:
    async with open_api() as api:
        store_token(api, "web")
        alice = await owner(api, username="alice")
        form_token = (await alice.get()).form("logout").values["form_token"]
        for address in ("tokens", "token?id=web", "token-create", "token-replace?id=web", "token-revoke?id=web"):
            assert (await alice.get(address)).status == 403
            assert (await alice.json(address)).status == 403
        for address in ("token-create", "token-replace", "token-revoke"):
            sent = {"form_token": form_token, "id": "web", "username": "web", "typed": "web"}
            assert (await alice.post(address, sent)).status == 403
        assert sorted(id for id, _ in api.harness.state.tokens.items()) == ["t-alice-", "web"]

        configure(api, public_read=True)
        public = Browser(api)
        page = await public.get("tokens")
        assert "web" in page.id("token-list").text
        assert not [link for link in page.root.one("main").all("a") if link["href"].startswith(("token-", "token?"))]
        assert (await public.get("token-create")).goes_to.startswith("login")


async def test_token_list_shows_status_with_search_and_pagination() -> None:
    async with open_api() as api:
        store_token(api, "never")
        store_token(api, "over", format_go_time(NOW - timedelta(days=1)))
        store_token(api, "soon", format_go_time(NOW + timedelta(days=3)))
        store_token(api, "fine", format_go_time(NOW + timedelta(days=90)))
        store_token(api, "odd", "some day")
        admin = await administrator(api)
        rows = (await admin.get("tokens")).id("token-list").one("tbody").all("tr")
        assert {row["data-token"]: row.one(class_="status").text for row in rows} == {
            "never": "Never expires",
            "over": "Expired",
            "soon": "Expires soon",
            "fine": "Valid",
            "odd": "Unreadable",
        }
        results_page = await admin.submit((await admin.get("tokens")).form("tokens"), q="FINE read")
        assert [row["data-token"] for row in results_page.id("token-list").one("tbody").all("tr")] == ["fine"]
        assert list((await admin.json("tokens?q=fine")).json) == ["fine"]
        assert list((await admin.json("tokens?status=expiring")).json) == ["soon"]
        assert list((await admin.json("tokens?owner=over")).json) == ["over"]
        assert (await admin.json("tokens?type=host")).json == {}
        assert "No matching token" in (await admin.get("tokens?q=nothing")).text
        for number in range(60):
            store_token(api, f"z{number:02}")
        second = (await admin.get("tokens?offset=50")).id("token-list")
        assert second.one("nav", class_="pagination").text == "Previous Page 1 Page 2 51 to 65 of 65"
        for offset in ("9" * 5000, "-1", "x", "%D9%A3"):
            assert (await admin.get(f"tokens?offset={offset}")).status == 200


async def test_empty_token_list_shows_first_steps() -> None:
    async with open_api() as api:
        page = await (await administrator(api)).get("tokens")
        assert "No tokens yet" in page.text
        assert page.root.one("a", class_="primary").text == "New token"


async def test_restricted_token_shows_its_restrictions() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        form = (await admin.get("token-create")).form("token-create")
        page = await admin.submit(form, username="web", domains="*.a.example", issuers="te*")
        assert "Restricted to *.a.example issuer te*" in page.text
        (token,) = api.services.access.tokens.list_tokens()
        assert token.limits_reading
        assert "neither read nor change other certificates" in (await admin.get("token-create")).text


@pytest.mark.usefixtures("full_layout")
async def test_legacy_token_gets_read_restriction_after_confirmation() -> None:
    async with open_api() as api:
        old = Token(id="old", token_hash=hash_secret("s"), username="web", scope=(Scope.READ,), domains=("a.*", "b/"))
        await api.harness.storage.put("tokens/web/old", token_to_storage_record(old), expected=0)
        await api.harness.reconciler.resync()
        admin = await administrator(api)
        page = await admin.get("tokens")
        assert "Can still read all certificates of its owner" in page.text
        assert "and download their private keys" in (await admin.get("token?id=old")).said
        assert "b/ never matches" in page.text
        assert "can still read them" in (await admin.get("token-replace?id=old")).text
        done = await admin.submit(await admin.open_confirmation(page, "token-limit"))
        assert "can now read only" in (await admin.follow(done)).said
        assert "token-limit" not in (await admin.get("tokens")).body
        await api.harness.reconciler.resync()
        assert api.services.access.tokens.get_token("old") == attrs.evolve(old, limits_reading=True)


async def test_token_is_made_renewable_at_creation_or_with_one_click() -> None:
    clock = MovableClock()
    async with open_api(storage=MemoryStorage(clock), clock=clock) as api:
        made, _ = await api.services.access.tokens.create_token(token_params(duration="300d"))
        admin = await administrator(api)
        done = await admin.submit((await admin.get("tokens")).form("token-renewal"))
        assert "holder can now renew it" in (await admin.follow(done)).said
        assert "renewable" in (await admin.get("tokens")).text
        assert not (await admin.get("tokens")).has_form("token-renewal")
        clock.at += timedelta(days=200)
        admin = await administrator(api)
        assert (await admin.get("tokens")).has_form("token-renewal"), "for another year"
        form = (await admin.get(f"token-replace?id={made.id}")).form("token-replace")
        assert form.values["renewable_for"] == "", "the 165 days that are left are fewer than a new secret lasts"
        error_page = await admin.submit(form, keep_secret="", duration="", renewable_for="2y")
        assert "never expires" in error_page.text
        await admin.submit(form, keep_secret="", renewable_for="")
        assert api.services.access.tokens.get_token(made.id).renewal is None
        assert (await admin.get("tokens")).has_form("token-renewal")
        clock.at += timedelta(days=300)
        assert not (await (await administrator(api)).get("tokens")).has_form("token-renewal"), "it has ended"


async def test_second_concurrent_rotation_shows_conflict() -> None:
    async with open_api() as api:
        store_token(api, "web")
        first, second = await administrator(api), await administrator(api)
        forms = [(await browser.get("token-replace?id=web")).form("token-replace") for browser in (first, second)]
        secret = secret_of(await first.submit(forms[0], keep_secret="", duration="1d"))
        reply = await second.submit(forms[1], keep_secret="", duration="2d")
        assert reply.status == 409
        assert "token 'web' was changed by another request" in reply.text
        assert await status_of(api, secret) == 200
        again = await second.submit(reply.form("token-replace"))
        assert [await status_of(api, bearer) for bearer in (secret, secret_of(again))] == [401, 200]


async def test_concurrently_rotated_token_is_not_revoked() -> None:
    async with open_api() as api:
        store_token(api, "web")
        first, second = await administrator(api), await administrator(api)
        form = (await second.get("token-revoke?id=web")).form("token-revoke")
        edit_form = (await first.get("token-replace?id=web")).form("token-replace")
        secret = secret_of(await first.submit(edit_form, keep_secret=""))
        owner = api.services.access.tokens.get_token("web").username
        reply = await second.submit(form, typed=owner)
        assert (reply.status, await status_of(api, secret)) == (409, 200)
        await second.submit(reply.form("token-revoke"), typed=owner)
        assert await status_of(api, secret) == 401


async def test_named_token_is_found_renamed_and_unique() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        form = (await admin.get("token-create")).form("token-create")
        bearer = secret_of(await admin.submit(form, username="web", token_name="ci", issuers=("test", "in*, test")))
        (token,) = api.services.access.tokens.list_tokens()
        assert (token.token_name, token.issuers) == ("ci", ("test", "in*"))
        assert "already a token named 'ci'" in (await admin.submit(form, username="web", token_name="ci")).said
        assert list((await admin.submit(form, username="web", token_name="C I")).wrong()) == ["token_name"]

        link = (await admin.get("tokens")).id("token-list").one("th", scope="row").one("a")
        page = await admin.get(link["href"])
        assert (link.text, page.root.one("h1").text) == ("ci", "ci Valid")
        assert token.token_hash not in page.body + (await admin.json(link["href"])).body

        edit_form = (await admin.get(f"token-replace?id={token.id}")).form("token-replace")
        assert edit_form.values["issuers"] == ("test", "in*")
        await admin.submit(edit_form, token_name="deploy", issuers="")
        renamed = api.services.access.tokens.get_token(token.id)
        assert (renamed.token_name, renamed.issuers) == ("deploy", ())
        assert await status_of(api, bearer) == 200


async def test_named_token_is_revoked_by_typing_its_name() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        await admin.submit((await admin.get("token-create")).form("token-create"), username="web", token_name="ann")
        (token,) = api.services.access.tokens.list_tokens()
        page = await admin.get(f"token-revoke?id={token.id}")
        assert "Type ann to confirm" in page.text
        form = page.form("token-revoke")
        assert (await admin.submit(form, typed="web")).wrong() == {"typed": "type 'ann' to confirm"}
        assert (await admin.submit(form, typed="ann")).goes_to == "tokens?said=token-revoked"


async def test_tokens_of_an_owner_are_sorted_by_name() -> None:
    async with open_api() as api:
        for scope, purpose in ((Scope.CREATE, "Web"), (Scope.READ, "backup"), (Scope.UPDATE, "CI")):
            api.token(scope, purpose=purpose)
        page = await (await administrator(api)).get("tokens")
        assert [cell.text for cell in page.id("token-list").all("th", scope="row")] == ["backup", "CI", "Web"]
