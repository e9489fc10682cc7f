"""Tests exporting the audit log, whole or filtered. A partial export must never look complete."""

from __future__ import annotations

import csv
import hashlib
import io
import json

import httpx
import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.errors import StorageUnavailable
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.socket_server import open_server
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.web.browser import administrator, owner

EXPORT = "/api/v1/audit/export"
MAX_REPLICATED_ENTRIES = 1000


async def fill(api: Api, count: int) -> None:
    """Record `count` entries, to exceed the part of the log that is replicated to every node."""
    for number in range(count):
        plant_entry(
            api.harness.audit,
            action="token.create",
            actor="API key",
            object=f"{number}",
            owner=f"o{number % 3}",
            status=201,
        )
        if number % 500 == 499:
            await trio.sleep(30)
    await trio.sleep(30)


@pytest.mark.exhaustive
async def test_export_includes_entries_that_are_only_in_storage(autojump_clock: MockClock) -> None:
    async with open_api() as api, audited(api):
        await fill(api, 2500)
        response = await api.client.get(EXPORT, headers=ADMIN)
        assert response.headers["Content-Disposition"] == 'attachment; filename="audit.jsonl"'
        exported = [json.loads(line) for line in (await response.get_data(as_text=True)).splitlines()]
        assert [entry["object"] for entry in exported] == [f"{number}" for number in reversed(range(2500))]
        assert exported[:1000] == await entries(api, "?limit=1000&action=token")
        csv_response = await api.client.get(f"{EXPORT}?format=csv&object=7&action=token", headers=ADMIN)
        rows = list(csv.DictReader(io.StringIO(await csv_response.get_data(as_text=True))))
        assert [row["object"] for row in rows] == [
            f"{number}" for number in reversed(range(2500)) if "7" in f"{number}"
        ]
        document = await (await api.client.get("/swagger/doc.json")).get_json()
        content_types = document["paths"][EXPORT]["get"]["responses"]["200"]["content"]
        assert {export.headers["Content-Type"].partition(";")[0] for export in (response, csv_response)} == set(
            content_types
        )
        assert (rows[0]["at"], rows[0]["owner"]) == ("2026-11-24T12:00:00.000Z", f"o{int(rows[0]['object']) % 3}")


async def test_owners_export_own_entries_with_formulas_escaped(autojump_clock: MockClock) -> None:
    async with open_api() as api, audited(api):
        for username in ("alice", "bob"):
            plant_entry(api.harness.audit, action="token.create", owner=username, object="x", detail="=1+1", status=201)
        own_export = await api.client.get(f"{EXPORT}?format=csv", headers=api.token())
        (row,) = csv.DictReader(io.StringIO(await own_export.get_data(as_text=True)))
        assert (row["owner"], row["detail"]) == ("alice", "'=1+1")
        assert (await api.client.get(EXPORT)).status_code == 401
        rejected = await api.client.get(f"{EXPORT}?format=xml", headers=ADMIN)
        assert (await rejected.get_json())["complaints"][0]["field"] == "format"
        assert await (await api.client.head(EXPORT, headers=ADMIN)).get_data() == b""


@pytest.mark.exhaustive
async def test_ui_export_uses_page_filters(autojump_clock: MockClock) -> None:
    async with open_api() as api, audited(api):
        await fill(api, 60)
        admin = await administrator(api)
        page = await admin.get("audit?action=token&from=2026-11-24")
        exported = await admin.get(
            next(link["href"] for link in page.root.all("a") if link["href"].startswith("audit-csv"))
        )
        assert len(exported.body.splitlines()) == 62  # the last one has the digest
        alice = await owner(api, username="o1")
        exported = await alice.get("audit-csv?action=token")
        assert len(exported.body.splitlines()) == 21


@pytest.mark.exhaustive
@pytest.mark.parametrize("version", [{}, {"http1": False, "http2": True}], ids=["HTTP/1.1", "HTTP/2"])
async def test_interrupted_export_fails_on_client(version: dict[str, bool]) -> None:
    async with open_server() as server, audited(server.api):
        api = server.api
        for number in range(MAX_REPLICATED_ENTRIES + 500):
            plant_entry(api.harness.audit, action="token.create", object=f"{number}", status=201)
            if number % 100 == 99:
                await api.harness.audit._try_store_pending()
        real_search = api.harness.audit.search
        calls = 0

        async def fail_second_search(*arguments: object, **more: object) -> object:
            nonlocal calls
            calls += 1
            if calls == 2:
                raise StorageUnavailable("sealed")
            return await real_search(*arguments, **more)  # type: ignore[arg-type]

        api.harness.audit.search = fail_second_search  # type: ignore[method-assign, assignment]
        async with server.client(**version) as client:
            with pytest.raises(httpx.RemoteProtocolError):
                await client.get(EXPORT, headers=ADMIN)
            assert (await client.get("/health")).status_code == 200


async def test_export_is_recorded_with_the_checksum_of_its_file() -> None:
    async with open_api() as api, audited(api):
        file = await (await api.client.get(f"{EXPORT}?format=csv", headers=ADMIN)).get_data()
        await api.client.head(EXPORT, headers=ADMIN)
        await api.client.get(EXPORT, headers=api.token())

        (entry,) = await entries(api, "?action=audit.export")
        assert entry["actor"]
        assert entry["detail"].endswith(hashlib.sha256(file).hexdigest())
