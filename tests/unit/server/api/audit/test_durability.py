"""A change has exactly one entry, even if the next leader gets nothing but storage from its predecessor."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.errors import (
    OUTCOME_UNKNOWN_ADVICE,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    RevocationFailed,
    StorageUnavailable,
)
from acme_manager.common.storage import keys
from acme_manager.server.services.audit.change import AuditedChange
from acme_manager.server.services.backup.restore_record import record_restore
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.audit.helpers import BODY, audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.features.imports.buyer import open_buyer
from tests.unit.server.services.harness import NOW, FixedClock
from tests.unit.server.web.browser import administrator, owner

WRITE_AHEAD = keys.AUDIT_WRITE_AHEAD.build_path("certificates")


class RecordingStorage(MemoryStorage):
    """Storage that keeps a copy of itself after each write, as a crash would leave it."""

    def __init__(self) -> None:
        super().__init__(FixedClock())
        self.copies: list[tuple[str, MemoryStorage]] = []
        self.failing_path = ""

    async def put(self, key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if key == self.failing_path:
            raise StorageUnavailable("timed out")
        version = await super().put(key, value, expected=expected)
        remains = MemoryStorage(FixedClock())
        remains._histories = copy.deepcopy(self._histories)
        self.copies.append((key, remains))
        return version


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("POST", "token", {"username": "bob", "scope": ["read"]}),
        ("POST", "token/{token}/rotate", {}),
        ("DELETE", "token/{token}", None),
        ("PUT", "certificate?owner=alice", BODY | {"labels": "a=b"}),
        ("POST", "certificate/renew?owner=alice", BODY),
        ("DELETE", "certificate/test/a.example?owner=alice", None),
    ],
)
async def test_change_has_one_entry_after_a_crash_at_any_write(method: str, path: str, body: object) -> None:
    storage = RecordingStorage()
    async with open_api(storage=storage) as api:
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        created = await api.client.post("/api/v1/token", json={"username": "ci", "scope": ["read"]}, headers=ADMIN)
        url = "/api/v1/" + path.format(token=(await created.get_json())["id"])
        storage.copies.clear()
        options = {} if body is None else {"json": body}
        response = await api.client.open(url, method=method, headers=ADMIN | {"X-Request-ID": "the-change"}, **options)
        assert response.status_code < 300
    for written_path, remains in storage.copies:
        if written_path != keys.ACCESS_CHANGES.build_path("certificates"):  # precedes the change
            async with open_api(storage=remains) as successor:
                await successor.settle()
                async with audited(successor):
                    (entry,) = await entries(successor, "?q=the-change")
                    assert entry["actor"] == "API key"
    assert "error" not in entry, "the result is stored before the response"


@pytest.mark.exhaustive
@pytest.mark.parametrize("successor_has_final_entry", [False, True])
async def test_returned_key_is_recorded_once_after_a_failover(
    successor_has_final_entry: bool, autojump_clock: MockClock
) -> None:
    storage = RecordingStorage()
    async with open_api(storage=storage) as api:
        response = await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        serial = (await response.get_json())["serial"]
        _, remains = storage.copies[-1]
        async with audited(api):
            final_entries = api.harness.audit.recent_entries_for_action("certificate.request")
    async with open_api(storage=storage if successor_has_final_entry else remains) as successor, audited(successor):
        for _ in range(2):  # the former leader returns, and repeats its delivery
            await successor.harness.audit.outbox.inbox.submit_batch(final_entries, redelivered=True)
            await trio.sleep(60)
        for action in ("key.read", "certificate.issue"):
            found = await entries(successor, f"?action={action}")
            assert [(entry["actor"], entry["serial"]) for entry in found] == [("token t-alice-", serial)], action


async def test_change_is_refused_if_its_intent_cannot_be_stored() -> None:
    storage = RecordingStorage()
    async with open_api(storage=storage) as api:
        storage.failing_path = WRITE_AHEAD
        response = await api.client.post("/api/v1/token", json={"username": "ci", "scope": ["read"]}, headers=ADMIN)
        assert (response.status_code, await storage.list("tokens")) == (503, [])


async def test_issuing_takes_one_write_for_the_audit_log() -> None:
    storage = RecordingStorage()
    async with open_api(storage=storage) as api:
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        assert [path for path, _ in storage.copies if "audit" in path] == [WRITE_AHEAD]


@pytest.mark.exhaustive
async def test_issuing_in_the_web_ui_takes_one_write_for_the_audit_log() -> None:
    storage = RecordingStorage()
    async with open_api(storage=storage) as api:
        browser = await owner(api)
        for page, form, fields in (
            ("certificate-request", "certificate-request", BODY),
            ("certificate?owner=alice&issuer=test&domain=a.example", "certificate-renew", {}),
        ):
            storage.copies.clear()
            await browser.submit((await browser.get(page)).form(form), **fields)
            await api.settle()
            paths = [path for path, _ in storage.copies]
            assert (paths.count("certificates/alice/test/a.example"), paths.count(WRITE_AHEAD)) == (1, 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("method", "suffix"), [("POST", "/rotate"), ("DELETE", "")])
async def test_next_leader_finds_the_outcome_of_a_token_change(method: str, suffix: str) -> None:
    storage = RecordingStorage()
    async with open_api(storage=storage) as api:
        created = await api.client.post("/api/v1/token", json={"username": "ci", "scope": ["read"]}, headers=ADMIN)
        token = await created.get_json()
        storage.copies.clear()
        headers = ADMIN | {"X-Request-ID": "the-change"}
        await api.client.open(f"/api/v1/token/{token['id']}{suffix}", method=method, headers=headers)
    outcomes = set()
    for _, remains in storage.copies:
        async with open_api(storage=remains) as successor, audited(successor):
            old_secret = {"Authorization": f"Bearer {token['token']}"}
            response = await successor.client.get("/api/v1/audit", headers=old_secret)
            for entry in await entries(successor, "?q=the-change"):
                outcomes.add((entry["result"], response.status_code))
                assert "tokens/" not in str(entry)
    assert outcomes == {("Failed", 200), ("Success", 401)}


@pytest.mark.exhaustive
async def test_interrupted_revocation_is_reported_until_it_has_its_entry() -> None:
    storage = RecordingStorage()
    async with open_api(storage=storage) as api:
        issued = await (await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())).get_json()
        await api.client.delete("/api/v1/certificate/test/a.example?revoke=true", headers=api.token())
    (remains,) = [
        remains
        for path, remains in storage.copies
        if path == WRITE_AHEAD and ((await remains.get(path)).value or {})["revocations"]
    ]
    async with open_api(storage=remains, ca=api.harness.ca, load=False) as waiting:
        assert (await waiting.harness.audit.verify_hash_chain()).unconfirmed_revocations == (issued["serial"],)
    async with open_api(storage=remains, ca=api.harness.ca) as successor, audited(successor):
        await successor.services.revocation.actions.run_once()
        (entry,) = await entries(successor, f"?action=certificate.revoke&q={issued['serial']}")
        result = await (await successor.client.get("/api/v1/audit/verify", headers=ADMIN)).get_json()
        assert (entry["actor"], result["unconfirmed_revocations"]) == ("token t-alice-", [])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("errors", "is_unconfirmed"),
    [
        ([IssuanceFailed("unauthorized")], False),
        ([IssuerRateLimited("too many requests")], False),
        ([RevocationFailed("an offline root has signed the certificate")], False),
        ([IssuerUnavailable("no response")], True),
        ([IssuerUnavailable("no response"), IssuanceFailed("unauthorized")], True),
    ],
)
async def test_only_a_revocation_with_an_unknown_outcome_is_unconfirmed(errors, is_unconfirmed) -> None:
    pending_errors = list(errors)

    async def fail_revocation(step: str) -> None:
        if step == "revoke":
            raise pending_errors.pop(0)

    async with open_api(ca=MemoryCa(fail_revocation)) as api:
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        for _ in errors:
            await api.client.delete("/api/v1/certificate/test/a.example?revoke=true", headers=api.token())
        assert pending_errors == []
        assert bool((await api.harness.audit.verify_hash_chain()).unconfirmed_revocations) == is_unconfirmed


async def test_refused_revocation_of_an_imported_certificate_is_not_unconfirmed() -> None:
    async with open_buyer() as buyer:
        await buyer.buy()
        await buyer.send("DELETE", "certificate/shop?revoke=true", 400)
        assert (await buyer.admin.send("GET", "audit/verify"))["unconfirmed_revocations"] == []


@pytest.mark.exhaustive
async def test_entries_name_each_issued_and_revoked_certificate() -> None:
    async with open_api() as api, audited(api):
        headers = api.token(purpose="pipeline")
        serials = []
        for path in ("/api/v1/certificate", "/api/v1/certificate/renew"):
            response = await api.client.post(path, json=BODY, headers=headers)
            serials.append((await response.get_json())["serial"])
        await api.client.delete("/api/v1/certificate/test/a.example?revoke=true&reason=keyCompromise", headers=headers)
        for serial, prefix in zip(serials, ("", "with deletion; "), strict=True):
            (issued,) = await entries(api, f"?action=certificate.issue&q={serial}")
            (revoked,) = await entries(api, f"?action=certificate.revoke&q={serial}")
            assert revoked["detail"] == f"{prefix}serial: {serial}; issuer: test; reason: keyCompromise"
            for entry in (issued, revoked):
                assert (entry["serial"], entry["names"], entry["purpose"]) == (serial, "a.example", "pipeline")
        assert len(await entries(api)) == 4


@pytest.mark.exhaustive
async def test_restore_is_reported_as_a_gap() -> None:
    async with open_api() as api, audited(api):
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
    await record_restore(api.harness.storage, "certificates", "tokens", NOW + timedelta(days=1))
    async with open_api(storage=api.harness.storage) as restored, audited(restored):
        result = await (await restored.client.get("/api/v1/audit/verify", headers=ADMIN)).get_json()
        assert result["gaps"] == [
            {"since": "2026-11-24T12:00:00Z", "until": "2026-11-25T12:00:00Z", "cause": "storage was restored"}
        ]
        page = await (await administrator(restored)).get("audit-verify")
        assert "2026-11-24T12:00:00Z to 2026-11-25T12:00:00Z" in page.text
        assert "intact" not in page.text
        browser = await administrator(restored)
        assert "Has gaps" in (await browser.get("readiness")).text
        assert "audit log,gaps,1" in (await browser.get("readiness-csv")).body
        assert "unaltered, but with gaps" in (await browser.get("audit-csv")).body
        report = await (await restored.client.get("/api/v1/reports/compliance", headers=ADMIN)).get_json()
        assert report["audit_log"]["gap_count"] == 1


async def test_request_interrupted_before_its_first_write_keeps_its_entry(autojump_clock: MockClock) -> None:
    async with open_api() as api:
        log = api.harness.audit
        interrupted = log.build_entry(actor="API key", action="team.change", status=503, error=OUTCOME_UNKNOWN_ADVICE)
        api.harness.cluster.leading = False
        AuditedChange(log, lambda _status: interrupted).finish(interrupted)
        with trio.move_on_after(60):
            await log.run_outbox_and_throttle()
    async with open_api(storage=api.harness.storage) as successor, audited(successor):
        assert [entry["result"] for entry in await entries(successor)] == ["Unknown"]
