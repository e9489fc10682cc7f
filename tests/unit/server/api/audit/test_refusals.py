"""A refused request's entry says what the caller wanted, however early the refusal and whichever node refuses."""

from __future__ import annotations

import pytest
import trio

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.throttle import AuditRepeatThrottle
from tests.unit.server.api.audit.helpers import BODY, audited, entries, open_audited
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.search.helpers import call


@pytest.mark.exhaustive
async def test_refusals_of_a_read_only_key_have_owner_and_object() -> None:
    keys = (
        ApiKey(hash=hash_secret("admin"), purpose="Anna"),
        ApiKey(hash=hash_secret("auditor"), purpose="Ben", read_only=True),
    )
    async with open_api(common=CommonConfig(api_keys=keys)) as api, audited(api):
        await call(api, "POST", "certificate", api.token(), json=BODY | {"name": "web"})
        for method, path, body, action, target in (
            ("DELETE", "certificate/web?owner=alice", None, "certificate.delete", "alice/web"),
            ("DELETE", "certificate/other?owner=alice", None, "certificate.delete", "alice/other"),
            ("DELETE", "certificate/web?owner=alice&revoke=true", None, "certificate.revoke", "alice/web"),
            ("POST", "certificates/pkcs12?owner=alice", {"name": "web"}, "key.download", "alice/web"),
            ("POST", "certificate?owner=alice", BODY, "certificate.request", "alice/test/a.example"),
            ("POST", "certificate/rename", {"id": "alice/web"}, "certificate.rename", "alice/web"),
            ("PUT", "token", {"id": "t-alice-"}, "token.replace", "t-alice-"),
        ):
            await api.client.open(f"/api/v1/{path}", method=method, json=body, headers={"X-API-Key": "auditor"})
            entry = (await entries(api, "?owner=alice"))[0]
            assert (entry["action"], entry["object"], entry["result"]) == (action, target, "Denied")
        assert await entries(api, "?owner=ali") == []


async def test_denied_request_is_found_by_each_requested_name() -> None:
    async with open_audited() as api:
        body = BODY | {"name": "web", "san": "b.example"}
        await api.client.post("/api/v1/certificate?owner=bob", json=body, headers=api.token())
        (entry,) = await entries(api, "?q=b.example")
        assert (entry["owner"], entry["object"], entry["names"]) == ("alice", "bob/web", "a.example b.example")


@pytest.mark.exhaustive
@pytest.mark.parametrize("leads", [True, False])
async def test_every_node_records_denied_reads_once(leads: bool, autojump_clock: object) -> None:
    async with open_audited() as api, run_in_background(api.harness.audit.run_outbox_and_throttle):
        token = api.token()
        api.harness.cluster.leading = leads
        for headers in (token, token, {"X-API-Key": "wrong"}):
            await api.client.get("/api/v1/certificate/web?owner=bob", headers=headers)
        api.harness.cluster.leading = True
        await trio.sleep(60)
        assert [entry["object"] for entry in await entries(api, "?action=access.denied")] == ["bob/web"]
        assert len(await entries(api, "?action=api_key.refused")) == 1


def test_invented_targets_cannot_flood_the_log() -> None:
    throttle = AuditRepeatThrottle()
    refusals = [AuditRecord(at=0, actor="token 1", object=str(number), status=403) for number in range(1000)]
    assert sum(map(throttle.admit_or_count, refusals)) == 101
    assert [summary.count for summary in throttle.pop_due_summaries(60_000)] == [899]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "leads", "action"),
    [("POST", True, "token.create"), ("GET", True, "access.denied"), ("GET", False, "access.denied")],
)
async def test_token_on_an_admin_route_is_named(method: str, leads: bool, action: str, autojump_clock: object) -> None:
    async with open_audited() as api, run_in_background(api.harness.audit.run_outbox_and_throttle):
        token = api.token()
        api.harness.cluster.leading = leads
        response = await api.client.open("/api/v1/token", method=method, headers=token)
        assert response.status_code == 401
        api.harness.cluster.leading = True
        await trio.sleep(60)
        (entry,) = await entries(api)
        assert (entry["action"], entry["actor"], entry["result"]) == (action, "token t-alice-", "Denied")


@pytest.mark.parametrize(("owner", "expected_entries"), [("alice", 101), ("", 1)])
def test_targets_of_a_known_invalid_token_are_recorded_up_to_a_limit(owner: str, expected_entries: int) -> None:
    throttle = AuditRepeatThrottle()
    refusals = 2 * [
        AuditRecord(at=0, actor="invalid token 1", owner=owner, detail=f"GET /{number}", status=401)
        for number in range(200)
    ]
    assert sum(map(throttle.admit_or_count, refusals)) == expected_entries
    assert sum(summary.count for summary in throttle.pop_due_summaries(3_600_000)) == 400 - expected_entries
