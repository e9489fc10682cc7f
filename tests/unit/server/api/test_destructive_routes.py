"""Every destructive route has a preview and ignores no input, and no write ignores a request for a preview."""

from __future__ import annotations

import re
from urllib.parse import urlencode

import attrs
import pytest

from acme_manager.server.http_server.openapi import OWN_PREVIEW, format_route_pattern, get_route_description
from tests.unit.server.access.harness import open_scene
from tests.unit.server.access.principals import Principal
from tests.unit.server.access.routes import NO_BODY, ROUTES, fill_placeholders
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import ALICE, certificate_params

# Independent of the routes' own declarations: what the path says about a route.
DESTRUCTIVE_PATH = re.compile(
    r"revoke|revocations$|retire|replace|rotate|lock-out|offboard|withdraw|transfer|move|abort"
)
API_WRITES = [
    route
    for route in ROUTES
    if " /api/" in route.rule
    and route.is_write
    and Principal.ADMINISTRATOR in route.allowed
    and (route.json is not NO_BODY or route.method == "DELETE" or DESTRUCTIVE_PATH.search(route.rule))
]


def list_writes(api):
    for rule in api.app.url_map.iter_rules():
        if get_route_description(api.app.view_functions[rule.endpoint]):
            for method in rule.methods - {"GET", "HEAD", "OPTIONS"}:
                yield method, re.sub(r"<[^>]+>", "x", rule.rule)


async def is_refused(api, method, url, body=None):
    response = await api.client.open(url, method=method, json=body or {}, headers=ADMIN)
    return response.status_code == 400 and "nothing was changed, because" in await response.get_data(as_text=True)


@pytest.mark.exhaustive
async def test_every_write_refuses_a_preview_and_every_destructive_write_an_unknown_parameter():
    async with open_api() as api:
        writes = list(list_writes(api))
        destructive = [(method, path) for method, path in writes if method == "DELETE" or DESTRUCTIVE_PATH.search(path)]
        assert len(destructive) > 20
        for method, path in writes:
            for query in ("preview=true", "dry_run", "dryRun=All"):
                assert await is_refused(api, method, f"{path}?{query}"), (method, path, query)
        for method, path in destructive:
            assert await is_refused(api, method, f"{path}?onwer=shop"), (method, path)


async def test_every_destructive_route_names_a_preview_that_exists_and_changes_nothing():
    async with open_api() as api:
        descriptions = {
            f"{method} {format_route_pattern(rule.rule)}": get_route_description(api.app.view_functions[rule.endpoint])
            for rule in api.app.url_map.iter_rules()
            for method in rule.methods - {"HEAD", "OPTIONS"}
        }
    for route, description in descriptions.items():
        is_destructive = route.startswith("DELETE") or (not route.startswith("GET") and DESTRUCTIVE_PATH.search(route))
        if description is None or not (is_destructive or description.preview):
            continue
        assert description.preview, f"{route} has no preview"
        if description.preview == OWN_PREVIEW:
            assert "preview" in attrs.fields_dict(description.body), route
        else:
            preview_route = description.preview.partition("?")[0]
            assert descriptions[preview_route].is_dry_run or preview_route.startswith("GET"), route


@pytest.mark.exhaustive
@pytest.mark.parametrize("given", dict.fromkeys(route.given for route in API_WRITES))
async def test_a_valid_write_with_a_field_that_it_would_ignore_changes_nothing(given, tmp_path):
    """The access matrix has a valid request for every route. An ignored field would let that request succeed.

    These requests change nothing, so all routes with the same precondition share a node.
    """
    async with open_scene(tmp_path, given) as scene:
        for route in API_WRITES:
            if route.given is given:
                await check_unknown_fields_are_refused(scene, route)


async def check_unknown_fields_are_refused(scene, route):
    is_destructive = route.method == "DELETE" or DESTRUCTIVE_PATH.search(route.rule)
    before = scene.snapshot()
    for field in ("dry_run", "only_owner") if is_destructive else ("dry_run",):
        body = {**({} if route.json is NO_BODY else route.json), field: "blog"}
        path = route.path or route.rule.partition(" ")[2]
        url = f"{fill_placeholders(path, scene.values)}?{urlencode(fill_placeholders(route.query, scene.values))}"
        response = await scene.send(
            Principal.ADMINISTRATOR, route.method, url, "json", fill_placeholders(body, scene.values)
        )
        assert response.status == 400, (route.rule, response.text)
        assert field in response.text or "takes no request body" in response.text, route.rule
    assert scene.snapshot() == before, route.rule


@pytest.mark.exhaustive
async def test_parameters_that_change_no_meaning_are_accepted():
    async with open_api() as api:
        certificate = (await api.harness.certificates.request(ALICE, certificate_params())).certificate
        path = f"/api/v1/certificate/{certificate.issuer}/{certificate.domain}?owner=alice"
        assert not await is_refused(api, "POST", "/api/v1/certificate/renew?owner=alice&unknown=1")
        assert await is_refused(api, "POST", "/api/v1/operations/revoke?owner=shop")
        assert await is_refused(api, "DELETE", f"{path}&owner=bob")
        assert await is_refused(api, "DELETE", f"{path}&issuer=other")
        response = await api.client.delete(f"{path}&owner=alice&issuer={certificate.issuer}", headers=ADMIN)
        assert response.status_code == 204
