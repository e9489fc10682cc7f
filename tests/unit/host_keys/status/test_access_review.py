"""Who may have a host key, according to an access review."""

from __future__ import annotations

import pytest

from tests.unit.host_keys.status.site import SHOP
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import read_json

pytestmark = pytest.mark.exhaustive


async def list_keys(site, subject):
    review = await site.get(f"access-review?{subject}")
    return review["downloadable_keys"]["ids"], review["own_keys"]["ids"]


async def test_host_key_is_listed_for_its_token_and_its_team_but_not_for_an_editor(site):
    async with audited(site.api):
        request = {"username": "alice", "scope": ["read", "update"]}
        editor = await read_json(await site.api.client.post("/api/v1/token", json=request, headers=ADMIN), 201)
        edit = {"issuer": "test", "domain": SHOP, "labels": "env=prod"}
        headers = {"Authorization": f"Bearer {editor['token']}"}
        await read_json(await site.api.client.put("/api/v1/certificate", json=edit, headers=headers), 200)
        certificate = site.world.certificate
        assert await list_keys(site, f"token={editor['id']}") == ([], [])
        for subject in (f"token={certificate.key_token}", "team=alice"):
            assert await list_keys(site, subject) == ([certificate.key], [])
