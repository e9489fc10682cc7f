"""An entry says what a request has done, or that the outcome is unknown."""

from __future__ import annotations

import pytest
import trio

from acme_manager.common.errors import StorageUnavailable
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.audit.helpers import BODY, audited, entries, open_audited
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import FixedClock
from tests.unit.server.web.browser import owner


@pytest.mark.parametrize("error", [trio.TooSlowError(), StorageUnavailable("timed out")])
async def test_write_without_a_response_has_an_unknown_outcome(error, monkeypatch, autojump_clock):
    storage = MemoryStorage(FixedClock())
    put = storage.put

    async def put_without_response(key, value, *, expected):
        version = await put(key, value, expected=expected)
        if value.get("username") == "bob":
            raise error
        return version

    async with open_api(storage=storage) as api, audited(api):
        monkeypatch.setattr(storage, "put", put_without_response)
        await api.client.post("/api/v1/token", json={"username": "bob", "scope": ["read"]}, headers=ADMIN)
        (entry,) = await entries(api)
        assert entry["result"] == "Unknown"


@pytest.mark.exhaustive
async def test_search_for_deletions_finds_a_deletion_with_revocation():
    async with open_audited() as api:
        headers = api.token()
        for path in ("", "/renew", "/revoke-earlier", "/renew"):
            await api.client.post(f"/api/v1/certificate{path}", json=BODY, headers=headers)
        await api.client.delete("/api/v1/certificate/test/a.example?revoke=true", headers=headers)
        for query in ("?action=certificate.delete", "?q=deleted"):
            (entry,) = await entries(api, query)
            assert (entry["action"], entry["actor"]) == ("certificate.revoke", "token t-alice-")
            assert entry["event"] == "Revoked and deleted a certificate"


@pytest.mark.exhaustive
async def test_search_for_deletions_finds_a_revocation_in_the_web_ui():
    async with open_audited() as api:
        await api.client.post("/api/v1/certificate", json=BODY | {"name": "web"}, headers=api.token())
        browser = await owner(api)
        page = await browser.get("certificate-revoke?owner=alice&name=web")
        await browser.submit(page.form("certificate-revoke"), confirm="web", reason="superseded")
        await api.settle()
        (entry,) = await entries(api, "?action=certificate.delete")
        assert (entry["event"], entry["object"]) == ("Revoked and deleted a certificate", "alice/web")
