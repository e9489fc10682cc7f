"""The whole audit log as a file, or what a search finds in it: nobody takes a part for all of it."""

from __future__ import annotations

import csv
import io
import json

import httpx
import pytest
import trio
from trio.testing import MockClock

from acme_manager.errors import StorageUnavailable
from tests.unit.api.served import open_server
from tests.unit.api.test_audit import audited, entries
from tests.unit.api.world import ADMIN, Api, open_api
from tests.unit.web.browser import administrator, owner

EXPORT = "/api/v1/audit/export"
MOST_IN_THE_MAP = 1000


async def fill(api: Api, count: int) -> None:
    """Make the log longer than the part that every node has."""
    for number in range(count):
        api.world.audit.record_action(
            action="token.create", actor="API key", object=f"{number}", owner=f"o{number % 3}", status=201
        )
        if number % 500 == 499:
            await trio.sleep(30)
    await trio.sleep(30)


async def test_everything_that_matches_is_exported_also_what_is_only_in_storage(autojump_clock: MockClock) -> None:
    async with open_api() as api, audited(api):
        await fill(api, 2500)
        answer = await api.client.get(EXPORT, headers=ADMIN)
        assert answer.headers["Content-Disposition"] == 'attachment; filename="audit.jsonl"'
        found = [json.loads(line) for line in (await answer.get_data(as_text=True)).splitlines()]
        assert [one["object"] for one in found] == [f"{number}" for number in reversed(range(2500))]
        assert found[:1000] == await entries(api, "?limit=1000")
        some = await api.client.get(f"{EXPORT}?format=csv&object=7&action=token", headers=ADMIN)
        rows = list(csv.DictReader(io.StringIO(await some.get_data(as_text=True))))
        assert [one["object"] for one in rows] == [
            f"{number}" for number in reversed(range(2500)) if "7" in f"{number}"
        ]
        document = await (await api.client.get("/swagger/doc.json")).get_json()
        told = document["paths"][EXPORT]["get"]["responses"]["200"]["content"]
        assert {one.headers["Content-Type"].partition(";")[0] for one in (answer, some)} == set(told)
        assert (rows[0]["at"], rows[0]["owner"]) == ("2026-11-24T12:00:00.000Z", f"o{int(rows[0]['object']) % 3}")


async def test_owners_export_their_own_entries_and_nothing_is_a_formula(autojump_clock: MockClock) -> None:
    async with open_api() as api, audited(api):
        for username in ("alice", "bob"):
            api.world.audit.record_action(action="token.create", owner=username, object="x", detail="=1+1", status=201)
        mine = await api.client.get(f"{EXPORT}?format=csv", headers=api.token())
        (row,) = csv.DictReader(io.StringIO(await mine.get_data(as_text=True)))
        assert (row["owner"], row["detail"]) == ("alice", "'=1+1")
        assert (await api.client.get(EXPORT)).status_code == 401
        wrong = await api.client.get(f"{EXPORT}?format=xml", headers=ADMIN)
        assert (await wrong.get_json())["detail"] == "'format' must be one of jsonl, csv"
        assert await (await api.client.head(EXPORT, headers=ADMIN)).get_data() == b""


async def test_the_page_exports_what_it_shows(autojump_clock: MockClock) -> None:
    async with open_api() as api, audited(api):
        await fill(api, 60)
        admin = await administrator(api)
        page = await admin.get("audit?action=token&from=2026-11-24")
        exported = await admin.get(
            next(one["href"] for one in page.root.all("a") if one["href"].startswith("audit-csv"))
        )
        assert len(exported.body.splitlines()) == 62  # the last one has the digest
        alice = await owner(api, username="o1")
        exported = await alice.get("audit-csv?action=token")
        assert len(exported.body.splitlines()) == 21


@pytest.mark.parametrize("version", [{}, {"http1": False, "http2": True}], ids=["HTTP/1.1", "HTTP/2"])
async def test_an_export_that_breaks_off_is_an_error_for_its_client(version: dict[str, bool]) -> None:
    async with open_server() as server, audited(server.api):
        api = server.api
        for number in range(MOST_IN_THE_MAP + 500):
            api.world.audit.record_action(action="token.create", object=f"{number}", status=201)
            if number % 100 == 99:
                await api.world.audit._try_store_pending()
        answered = api.world.audit.search
        seen = 0

        async def break_off(*arguments: object, **more: object) -> object:
            nonlocal seen
            seen += 1
            if seen == 2:
                raise StorageUnavailable("sealed")
            return await answered(*arguments, **more)  # type: ignore[arg-type]

        api.world.audit.search = break_off  # type: ignore[method-assign, assignment]
        async with server.client(**version) as client:
            with pytest.raises(httpx.RemoteProtocolError):
                await client.get(EXPORT, headers=ADMIN)
            assert (await client.get("/health")).status_code == 200
