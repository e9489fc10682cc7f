"""Storage of the last format without UIDs opens whole, both while older nodes run and after the upgrade."""

from __future__ import annotations

import json
import re
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from acme_manager.domain.audit.entries import TYPED_FIELDS
from acme_manager.domain.certificates.certificate import CertificateId
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.issuers.issuer_settings import CA, send
from tests.unit.server.services.harness import FixedClock

FORMAT_27 = json.loads((Path(__file__).parents[3] / "data" / "format-27.json").read_text())
HOST_TOKEN_ID = FORMAT_27["host_token_id"]
HOST_TOKEN = {"Authorization": f"Bearer {FORMAT_27['host_bearer']}"}
CI_TOKEN = {"Authorization": f"Bearer {FORMAT_27['bearer']}"}
FIELDS_OF_FORMAT_28 = {"uid", "issuer_uids", "bindings", "has_read_only_bindings", *TYPED_FIELDS} - {"reason"}


@asynccontextmanager
async def open_old_data():
    storage = MemoryStorage(FixedClock())
    for path, versions in FORMAT_27["storage"].items():
        for version in versions:
            storage.seed(path, version["value"])
            if version["deleted"]:
                await storage.delete(path)
    async with open_api(storage=storage) as api:
        await api.services.access.identities.record_config()
        yield api


async def can_host_read(api, name):
    return (await api.client.get(f"/api/v1/certificate/{name}", headers=HOST_TOKEN)).status_code == 200


async def test_grants_usage_and_history_are_read():
    async with open_old_data() as api:
        (download,) = api.services.activity.fetches.latest_fetches(CertificateId.from_key("shop/www"))
        assert download.by == f"token {HOST_TOKEN_ID}"
        assert await can_host_read(api, "www")
        body = {"issuer": "ca", "domain": "ci.example.com"}
        assert (await api.client.post("/api/v1/certificate", json=body, headers=CI_TOKEN)).status_code == 201
        plan = await send(api, "POST /hosts/lock-out", 200, {"owner": "shop", "host": "web1", "preview": True})
        assert [token["id"] for token in plan["tokens"]] == [HOST_TOKEN_ID]
        assert (await send(api, "GET /audit/verify", 200))["ok"]
        (deletion,) = (await send(api, "GET /audit?action=certificate.delete", 200))["entries"]
        assert deletion["object"] == "shop/www"


@pytest.mark.exhaustive
async def test_fields_of_format_28_are_added_by_changes():
    async with open_old_data() as api:
        await send(api, "POST /certificate/rename", 200, {"id": "shop/www", "new_id": "shop/front"})
        await send(api, "POST /certificate/restore?owner=shop", 200, {"name": "www"})
        await send(api, "DELETE /issuers/ca?force=true", 204)
        await send(api, "PUT /issuers/ca", 201, CA | {"restricted": True})
        await send(api, "PUT /team/pay", 204, {"issuers": ["ca"]})
        await send(api, "POST /token", 201, {"username": "pay", "scope": ["read"], "issuers": ["ca"]})
        await send(api, "POST /certificate?owner=shop", 201, {"issuer": "test", "domain": "new.example.com"})
        await api.harness.base.collections.flush()

        assert not await can_host_read(api, "www")
        assert await can_host_read(api, "front")
        storage = api.harness.storage
        paths = [*await storage.list(api.harness.base.certificate_prefix), *await storage.list("tokens")]
        stored_text = json.dumps([(await storage.get(path)).value for path in paths])
        new_fields = FIELDS_OF_FORMAT_28.intersection(re.findall(r'(\w+)\\*":', stored_text))
        assert new_fields >= {"uid", "issuer_uids", "bindings", "object_uid"}


async def test_host_token_can_be_read_edited_and_sent_back():
    async with open_old_data() as api:
        for change, keeps_access in (({"purpose": "web"}, True), ({"domains": ["other.example.com"]}, False)):
            token = await send(api, f"GET /token/{HOST_TOKEN_ID}", 200)
            await send(api, "PUT /token", 200, token | change | {"id": HOST_TOKEN_ID, "keep_secret": True})
            assert await can_host_read(api, "www") == keeps_access
