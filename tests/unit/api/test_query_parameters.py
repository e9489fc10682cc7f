"""No write ignores a query parameter that asks for a preview, and no destructive write ignores any."""

from __future__ import annotations

import re

from acme_manager.api.openapi import get_route_description
from tests.unit.api.world import ADMIN, open_api
from tests.unit.services.world import ALICE, certificate_params

# Independent of the routes' own declarations: what the path says about a route.
DESTRUCTIVE_PATH = re.compile(
    r"revoke|revocations$|retire|replace|rotate|lock-out|offboard|withdraw|transfer|move|abort"
)


def list_writes(api):
    for rule in api.app.url_map.iter_rules():
        if get_route_description(api.app.view_functions[rule.endpoint]):
            for method in rule.methods - {"GET", "HEAD", "OPTIONS"}:
                yield method, re.sub(r"<[^>]+>", "x", rule.rule)


async def is_refused(api, method, url):
    response = await api.client.open(url, method=method, json={}, headers=ADMIN)
    return response.status_code == 400 and "nothing was changed, because" in await response.get_data(as_text=True)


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


async def test_parameters_that_change_no_meaning_are_accepted():
    async with open_api() as api:
        certificate = (await api.world.certificates.request(ALICE, certificate_params())).certificate
        path = f"/api/v1/certificate/{certificate.issuer}/{certificate.domain}?owner=alice"
        assert not await is_refused(api, "POST", "/api/v1/certificate/renew?owner=alice&unknown=1")
        assert await is_refused(api, "POST", "/api/v1/operations/revoke?owner=shop")
        assert await is_refused(api, "DELETE", f"{path}&owner=bob")
        assert await is_refused(api, "DELETE", f"{path}&issuer=other")
        response = await api.client.delete(f"{path}&owner=alice&issuer={certificate.issuer}", headers=ADMIN)
        assert response.status_code == 204
