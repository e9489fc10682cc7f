"""The Go original's page URLs: browsers are redirected, programs get compatible JSON, and hashes are never returned."""

from __future__ import annotations

from codecs import BOM_UTF8

import attrs
import pytest

from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, certificate_params

BROWSER = {"Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"}
JSON = {"Accept": "application/json"}


async def make(api: Api, *owners: str) -> None:
    for owner in owners:
        await api.harness.certificates.request(attrs.evolve(ALICE, username=owner), certificate_params())


@pytest.mark.exhaustive
@pytest.mark.parametrize("page", ["", "certificates", "tokens", "ratelimits"])
async def test_browsers_get_relative_redirect(page: str) -> None:
    async with open_api() as api:
        response = await api.client.get(f"/{page}", headers=BROWSER)
        assert (response.status_code, response.headers["Location"]) == (303, f"ui/{page}")
        led = await api.client.get(f"/ui/{page}", headers=BROWSER | ADMIN)
        assert led.status_code == 200


@pytest.mark.parametrize("export", ["certificates-csv", "inventory-csv"])
async def test_only_spreadsheet_files_have_byte_order_mark(export: str) -> None:
    async with open_api() as api:
        marked = [
            (await (await api.client.get(f"/ui/{export}", headers=ADMIN | more)).get_data()).startswith(BOM_UTF8)
            for more in (BROWSER, {"Accept": "*/*"}, {})
        ]
        assert marked == [True, False, False]


async def test_certificates_json_is_go_compatible_and_filtered_by_owner() -> None:
    async with open_api() as api:
        await make(api, "alice", "bob")
        everybody = await (await api.client.get("/certificates", headers=JSON | ADMIN)).get_json()
        assert [one["owner"] for one in everybody] == ["alice", "bob"]
        assert everybody[0].keys() >= {"domain", "issuer", "EffectiveDNSChallenge", "EffectiveHTTPChallenge"}
        bearer = api.token(Scope.READ, username="bob")
        own = await (await api.client.get("/certificates", headers=JSON | bearer)).get_json()
        assert own == everybody[1:]


async def test_tokens_json_requires_api_key_and_omits_hashes() -> None:
    async with open_api() as api:
        bearer = api.token(Scope.READ)
        response = await api.client.get("/tokens", headers=JSON | ADMIN)
        record = await response.get_json()
        assert {id: one["username"] for id, one in record.items()} == {"t-alice-read": "alice"}
        assert not any("hash" in name.lower() for one in record.values() for name in one)
        assert (await api.client.get("/tokens", headers=JSON | bearer)).status_code == 403


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", ["/certificates", "/tokens"])
async def test_anonymous_callers_get_a_problem_document(path: str) -> None:
    async with open_api() as api:
        await make(api, "alice")
        for accept in ({}, JSON, {"Accept": "*/*"}):
            response = await api.client.get(path, headers=accept)
            assert (response.status_code, response.content_type) == (401, "application/problem+json")
            assert "alice" not in await response.get_data(as_text=True)
        for headers in ({"X-API-Key": "wrong"}, {"Authorization": "Bearer bm90OnJlYWw="}):
            assert (await api.client.get(path, headers=JSON | headers)).status_code == 401
