"""The audit log's filters find an entry by what its columns show, and by what is stored."""

from __future__ import annotations

import csv
import io
from urllib.parse import urlencode

import pytest

from acme_manager.common.errors import OUTCOME_UNKNOWN_ADVICE
from acme_manager.domain.access.token import Scope
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.web.browser import administrator, owner

TOKEN_ID = "t-alice-update"
ENTRIES = (
    {"action": "token.update", "actor": "API key", "purpose": "ben", "object": TOKEN_ID, "status": 303},
    {"action": "certificate.delete", "actor": "token t-1", "purpose": "nightly", "object": "alice/web", "status": 403},
    {"action": "operation.pause", "actor": "oidc anna", "object": "7", "status": 202},
    {"action": "problem.begin", "actor": "system", "detail": "The CA is unavailable"},
    {"action": "login.refused", "actor": "", "status": 401},
)


@pytest.mark.exhaustive
async def test_filters_match_what_the_columns_show() -> None:
    async with open_api() as api, audited(api):
        api.token(Scope.UPDATE, purpose="deploy job")
        for fields in ENTRIES:
            plant_entry(api.harness.audit, owner="alice", **fields)
        await api.settle()
        for actor, count in (
            ("BEN", 1),
            ("API key (ben)", 1),
            ("API", 1),
            ("night", 1),
            ("token t-1", 1),
            ("system", 1),
            ("eve", 0),
        ):
            assert len(await entries(api, f"?{urlencode({'actor': actor})}")) == count, actor

        admin = await administrator(api)
        for row in (await admin.get("audit?q=alice")).root.one("tbody").all("tr"):
            event = row.one("summary").text
            _time, target, result, actor = (cell.text for cell in row.all("td"))
            for text in (event, target, result, actor):
                query = urlencode({"q": text, "actor": actor, "object": target})
                exported, _verification = csv.DictReader(io.StringIO((await admin.get(f"audit-csv?{query}")).body))
                assert (exported["event"], exported["result"], exported["actor_name"]) == (event, result, actor)

        without_token_names = await owner(api, Scope.READ)
        assert (await without_token_names.json("audit?object=deploy")).json["entries"] == []
        assert len((await admin.json("audit?object=deploy")).json["entries"]) == 1


async def test_request_without_response_from_the_leader_is_not_shown_as_failed() -> None:
    lost_response = f"'node2' stopped being the leader before it responded. {OUTCOME_UNKNOWN_ADVICE}"
    async with open_api() as api, audited(api):
        for actor, error in (("oidc anna", lost_response), ("oidc ben", "storage is sealed")):
            api.harness.audit.record_action(actor=actor, action="token.rotate", subject=None, status=503, error=error)
        results = {entry["actor_name"]: entry["result"] for entry in await entries(api)}
        assert results == {"anna": "Unknown", "ben": "Failed"}


async def test_history_page_and_export_follow_a_rename() -> None:
    async with open_api() as api, audited(api):
        for action, key, detail in (
            ("certificate.request", "alice/old", ""),
            ("certificate.request", "alice/new-2", ""),
            ("certificate.rename", "alice/new", "before alice/old"),
        ):
            plant_entry(api.harness.audit, action=action, object=key, detail=detail, status=200)
        admin = await administrator(api)
        assert len((await admin.get("audit?history=alice/new")).root.one("tbody").all("tr")) == 2
        *rows, _verification = csv.DictReader(io.StringIO((await admin.get("audit-csv?history=alice/new")).body))
        assert [row["object"] for row in rows] == ["alice/new", "alice/old"]


@pytest.mark.exhaustive
async def test_export_link_keeps_the_exact_period_of_the_page() -> None:
    async with open_api() as api, audited(api):
        api.harness.audit.record_action(action="token.create", subject=None, actor="system")
        admin = await administrator(api)
        for period in ("since=2100-01-01T00:00:00Z&until=", "since=&until=2000-01-01T00:00:00Z"):
            page = await admin.get(f"audit?{period}")
            assert "No matching entries" in page.text
            export = next(link["href"] for link in page.root.all("a") if link["href"].startswith("audit-csv"))
            rows = csv.DictReader(io.StringIO((await admin.get(export)).body))
            assert [row["action"] for row in rows] == ["audit.verify"]


async def test_request_whose_client_disconnected_is_not_shown_as_rejected() -> None:
    async with open_api() as api, audited(api):
        for actor, status in (("oidc anna", 499), ("oidc ben", 409)):
            api.harness.audit.record_action(actor=actor, action="token.rotate", subject=None, status=status)
        results = {entry["actor_name"]: entry["result"] for entry in await entries(api)}
        assert results == {"anna": "Unknown", "ben": "Rejected"}
