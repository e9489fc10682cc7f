"""Tenant isolation: owners can't read or change other owners' data on any route, and public access is read-only."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlencode

import pytest

from acme_manager.domain.access.token import Scope, hash_secret
from tests.unit.server.web.access.helpers import configure
from tests.unit.server.web.access.isolation import (
    NONEXISTENT_NAMES,
    SECRETS,
    dump_response,
    normalize_response,
    snapshot,
)
from tests.unit.server.web.browser import Browser, administrator, owner
from tests.unit.server.web.marked_data import ALICE, BOB, find_marker_words, open_planted
from tests.unit.server.web.routes import (
    ELSEWHERE,
    GETS,
    POSTS,
    Role,
    address_of,
    fill_placeholders,
    get_routes,
    page_routes,
    post_routes,
)

pytestmark = [pytest.mark.usefixtures("reused_alert_count"), pytest.mark.exhaustive]

PLANTED = """
    domain name san label value serial profile challenge lost issuer number failure explanation reason problem record
    proof provider server words refusal wanted host why check fetcher program auditobject auditactor auditerror
    credential zone glob token issued
"""
# These values are visible to administrators only.
PRIVATE = {
    "zqcontact",
    "zqkid",
    "zqpath",
    "zqchecksum",
    "zqvariable",
    "zqstarter",
    *SECRETS,
}

# Variations of the URLs of detail pages, and queries for lists.
TURNED = ({"owner": "{owner}"}, {"name": "{name}"}, {"name": "../{owner}/{name}"}, {"domain": "{domain}"})
ASKED = (
    {"owner": "{owner}"},
    {"id": "{token}"},
    {"q": "{name}"},
    {"q": "{owner} {domain}"},
    {"label": "{label}"},
    {"issuer": "{issuer}"},
    {"profile": "{profile}", "challenge": "dns: {challenge}"},
    {"object": "{object}"},
    {"actor": "{actor}"},
)
# Queries that reveal more data: every column, every sort order, and JSON.
VARIANTS = (
    "columns=owner,san,serial,labels,challenge,profile,encryption,hosts,domain&limit=200",
    "sort=-owner",
    "sort=owner&owner=",
    "condition=failing&condition=request_failed&condition=no_issuer&reported=yes",
    "weakness=&expiring=9999",
    "action=certificate&from=2026-11-24&to=2026-11-24",
)


def places(things: Mapping[str, str]) -> dict[str, str]:
    mark = "zq" if things["owner"].startswith("zq") else "mine"
    more = {
        "label": f"{mark}label",
        "issuer": f"{mark}issuer",
        "profile": f"{mark}profile",
        "challenge": f"{mark}challenge",
    }
    return {**things, **more, "object": f"{mark}auditobject", "actor": f"{mark}auditactor"}


async def test_every_ui_route_is_in_the_route_table() -> None:
    async with open_planted() as api:
        there = {(method, endpoint) for method, _path, endpoint in page_routes(api)}
        assert there == {("GET", route) for route in GETS} | {("POST", route) for route in POSTS}
        assert {rule.endpoint for rule in api.app.url_map.iter_rules()} >= ELSEWHERE


async def test_admins_see_all_markers_except_secrets() -> None:
    """Without this, the tests that other users can't see the markers would prove nothing."""
    async with open_planted() as api:
        admin, seen = await administrator(api), ""
        for path, route in get_routes(api):
            if not path.startswith(("events", "login")):
                for ask in (admin.get, admin.json):
                    seen += (await ask(address_of(path, route, BOB.place))).body
        seen += (await admin.get(f"certificates?{VARIANTS[0]}")).body
        planted = set(map(BOB.mark, PLANTED.split()))
        assert planted - find_marker_words(seen) == set()
        assert find_marker_words(seen) & SECRETS == set()
        assert hash_secret("zqhidden") not in seen
        assert "PRIVATE KEY" not in seen


async def test_owner_sees_no_data_of_other_owners_with_any_query(take_turns) -> None:
    async with open_planted() as api:
        alice, theirs = await owner(api), places(BOB.place)
        for path, route in get_routes(api):
            if path == "events":
                continue  # tests/unit/server/web/rendering/test_live.py
            own = fill_placeholders(route.query, places(ALICE.place))
            turned = () if route.who is Role.ADMIN else TURNED if route.about_one else ASKED
            queries = [urlencode(own | fill_placeholders(texts, theirs)) for texts in (route.query, *turned)]
            json_queries = [queries[0]]
            if turned is ASKED:
                queries += VARIANTS
                json_queries += take_turns(VARIANTS)
            for ask, asked in ((alice.get, queries), (alice.json, json_queries)):
                for query in asked:
                    page = await ask(f"{path}?{query}")
                    leaked = find_marker_words(dump_response(page)) - find_marker_words(query)
                    assert not leaked, (path, query, page.status, leaked)
                    assert page.status < 500, (path, query)
                    assert route.who is not Role.ADMIN or page.status == 403, (path, query)


async def test_other_owners_objects_are_indistinguishable_from_missing_ones() -> None:
    async with open_planted() as api:
        alice = await owner(api)
        for path, route in get_routes(api):
            if not route.query or path.startswith("login"):
                continue
            for ask in (alice.get, alice.json):
                found = [
                    await ask(address_of(path, route, placeholders)) for placeholders in (BOB.place, NONEXISTENT_NAMES)
                ]
                assert normalize_response(found[0], BOB.place) == normalize_response(found[1], NONEXISTENT_NAMES), path
                if route.about_one:
                    assert found[0].status == 404, path


async def test_owner_cannot_change_data_of_other_owners() -> None:
    async with open_planted() as api:
        alice = await owner(api)
        token = (await alice.get()).form("logout").values["form_token"]
        before = snapshot(api)
        for path, form in post_routes(api):
            if path in {"logout", "login-owner", "findings-add"}:  # the form is not about an existing object
                continue
            for placeholders in (BOB.place, NONEXISTENT_NAMES) if form.fields else (BOB.place,):
                fields = fill_placeholders(form.fields, placeholders)
                page = await alice.post(path, fields | {"form_token": token})
                assert page.status == (403 if form.who is Role.ADMIN else 404), (path, page.status)
                assert find_marker_words(dump_response(page)) <= find_marker_words(urlencode(fields)), path
        assert snapshot(api) == before


async def test_missing_scope_hides_button_and_is_refused() -> None:
    async with open_planted() as api:
        reader = await owner(api, Scope.READ)
        token = (await reader.get()).form("logout").values["form_token"]
        before = snapshot(api)
        allowed = {"certificate-copy", "certificate-key", "certificate-pkcs12", "findings-add", "logout"}
        for path, route in get_routes(api):
            page = await reader.get(address_of(path, route, ALICE.place)) if path != "events" else None
            if page is None or not route.html or page.status != 200 or path.startswith("login"):
                continue
            offered = {form["action"] for form in page.root.all("form", method="post")}
            assert offered <= allowed, (path, offered)
        for path, form in post_routes(api):
            if path not in allowed:
                page = await reader.post(path, fill_placeholders(form.fields, ALICE.place) | {"form_token": token})
                assert page.status == 403, path
        idle = await owner(api, Scope.DELETE)
        token = (await idle.get()).form("logout").values["form_token"]
        for path in ("certificate-key", "certificate-pkcs12"):
            form = dict(post_routes(api))[path]
            page = await idle.post(path, fill_placeholders(form.fields, ALICE.place) | {"form_token": token})
            assert (page.status, "BEGIN" in page.body) == (403, False)
        assert snapshot(api) == before


async def test_admins_never_get_private_keys() -> None:
    async with open_planted() as api:
        admin = await administrator(api)
        token = (await admin.get()).form("logout").values["form_token"]
        for path in ("certificate-key", "certificate-pkcs12"):
            form = dict(post_routes(api))[path]
            page = await admin.post(path, fill_placeholders(form.fields, BOB.place) | {"form_token": token})
            assert (page.status, "BEGIN" in page.body) == (403, False)


async def test_public_access_is_limited_to_viewing_certificates() -> None:
    async with open_planted() as api:
        configure(api, public_read=True)
        stranger, before = Browser(api), snapshot(api)
        hidden = PRIVATE | {
            BOB.mark(word) for word in ("fetcher", "program", "auditobject", "auditactor", "auditerror")
        }
        for path, route in get_routes(api):
            if path == "events" or path.startswith("login"):
                continue
            for address in dict.fromkeys(address_of(path, route, data.place) for data in (ALICE, BOB)):
                for ask in (stranger.get, stranger.json):
                    page = await ask(address)
                    refused = route.who in {Role.OWNER, Role.SCOPED, Role.ADMIN}
                    assert (page.status in {303, 401, 403}) == refused, (path, page.status)
                    assert "BEGIN CERTIFICATE" not in page.body
                    assert "ouraccount" not in page.body, path
                    assert find_marker_words(dump_response(page)) & hidden - find_marker_words(path) == set(), path
                    assert not page.root.all("form", method="post"), path
        for path, form in post_routes(api):
            page = await stranger.post(path, fill_placeholders(form.fields, BOB.place) | {"form_token": "x"})
            assert page.status == 401, path
        for path in ("audit", "findings"):
            assert '"log in first"' in (await stranger.json(path)).body, "an administrator's key is not needed"
        assert snapshot(api) == before


async def test_anonymous_users_reach_only_the_login() -> None:
    async with open_planted() as api:
        stranger = Browser(api)
        for path, route in get_routes(api):
            address = address_of(path, route, BOB.place)
            if route.who is Role.STRANGER:
                assert (await stranger.get(address)).status < 500
                continue
            page = await stranger.get(address)
            assert page.goes_to.startswith("login"), path
            assert find_marker_words(page.goes_to) <= find_marker_words(address)
            assert (await stranger.json(address)).status == 401, path
        for path, form in post_routes(api):
            assert (await stranger.post(path, fill_placeholders(form.fields, BOB.place))).status == 401, path
