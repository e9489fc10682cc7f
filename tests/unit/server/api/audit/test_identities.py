"""Entries can be traced to a token, also after its revocation, and to the person who started a bulk operation."""

from __future__ import annotations

import uuid
from typing import Any

import pytest
import trio

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.token import Scope, encode_bearer_token
from acme_manager.domain.audit.certificates import parse_recorded_certificate
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.throttle import AuditRepeatThrottle
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.audit.context import acting_for
from tests.unit.server.api.audit.helpers import BODY, entries, open_audited
from tests.unit.server.api.harness import Api
from tests.unit.server.api.search.helpers import call


async def create_token(api: Api, owner: str) -> tuple[Any, dict[str, str]]:
    body = {"username": owner, "token_name": "ci", "purpose": "deploy job", "scope": ["read", "create"]}
    token = await call(api, "POST", "token", json=body)
    return token, {"Authorization": f"Bearer {token['token']}"}


@pytest.mark.exhaustive
async def test_filters_find_a_revoked_token_by_name() -> None:
    async with open_audited() as api:
        for owner in ("pay", "shop"):
            token, headers = await create_token(api, owner)
            await call(api, "POST", "certificate", headers, json=BODY)
        await call(api, "DELETE", f"token/{token['id']}")
        await api.client.post("/api/v1/certificate", json=BODY, headers=headers)
        assert [entry["action"] for entry in await entries(api, "?object=shop/ci")] == ["token.revoke", "token.create"]
        assert [(entry["actor_name"], entry["result"]) for entry in await entries(api, "?actor=shop/ci")] == [
            ("shop/ci (invalid token)", "Denied"),
            ("shop/ci (API token)", "Success"),
        ]
        assert len(await entries(api, "?q=shop/ci")) == 4


@pytest.mark.exhaustive
@pytest.mark.parametrize("leads", [True, False])
async def test_reads_with_a_revoked_token_are_recorded_once(leads: bool, autojump_clock: object) -> None:
    async with open_audited() as api, run_in_background(api.harness.audit.run_outbox_and_throttle):
        token, headers = await create_token(api, "shop")
        await call(api, "DELETE", f"token/{token['id']}")
        not_a_token = {"Authorization": f"Bearer {encode_bearer_token('password', 'x')}"}
        api.harness.cluster.leading = leads
        for sent in (headers, headers, not_a_token):
            assert (await api.client.get("/api/v1/certificate/web", headers=sent)).status_code == 401
        api.harness.cluster.leading = True
        await trio.sleep(60)
        (entry,) = await entries(api, "?action=token.refused")
        assert (entry["object"], entry["owner"], entry["detail"]) == (
            token["id"],
            "shop",
            "GET /api/v1/certificate/web",
        )


def test_invented_token_ids_cannot_flood_the_log() -> None:
    throttle = AuditRepeatThrottle()
    refusals = [AuditRecord(at=0, actor=f"invalid token {uuid.UUID(int=number)}", status=401) for number in range(1000)]
    assert sum(map(throttle.admit_or_count, refusals)) == 201
    assert [(summary.actor, summary.count) for summary in throttle.pop_due_summaries(60_000)] == [("", 799)]


async def test_actor_filter_finds_the_revocations_of_a_bulk_operation() -> None:
    async with open_audited() as api:
        await call(api, "POST", "certificate", api.token(), json=BODY)
        await call(api, "POST", "operations/renew", json={"ari": True})
        (operation,) = api.harness.state.directives.open
        with acting_for(operation.origin):
            stored = await api.harness.certificates.get(CertificateId("alice", "test", "a.example"))
            await api.harness.removal.revocations.revoker.revoke(stored)
        assert [(entry["action"], entry["actor_name"]) for entry in await entries(api, "?actor=API+key")] == [
            ("certificate.revoke", "this server for API key"),
            ("operation.start", "API key"),
        ]


async def test_restore_is_found_by_the_new_name_and_names_the_version() -> None:
    async with open_audited() as api:
        issued = await call(api, "POST", "certificate?owner=alice", json=BODY | {"name": "web"})
        await call(api, "DELETE", "certificate/web?owner=alice")
        await call(api, "POST", "certificate/restore?owner=alice", json={"name": "web", "new_name": "back"})
        (entry,) = await entries(api, "?object=alice/back")
        assert (entry["action"], entry["serial"]) == ("certificate.restore", issued["serial"])


@pytest.mark.exhaustive
async def test_history_spans_all_ids_and_each_entry_names_the_version() -> None:
    async with open_audited() as api:
        issued = await call(api, "POST", "certificate?owner=alice", json=BODY | {"name": "first"})
        await call(api, "POST", "certificate/rename", json={"id": "alice/first", "new_id": "alice/second"})
        await call(api, "POST", "certificate?owner=alice", json=BODY | {"name": "first", "domain": "other.example"})
        await call(api, "DELETE", "certificate/second?owner=alice")
        await call(api, "POST", "certificate/restore?owner=alice", json={"name": "second", "new_name": "third"})
        history = await entries(api, "?history=alice/third&action=certificate")
        actions = [entry["action"].removeprefix("certificate.") for entry in history]
        assert actions == ["restore", "delete", "rename", "rename", "request"]
        assert {(entry["serial"], entry["names"]) for entry in history} == {(issued["serial"], "a.example")}
        assert await entries(api, "?history=alice/third", api.token(username="bob")) == []


async def test_work_of_an_operation_names_its_token() -> None:
    async with open_audited() as api:
        headers = api.token(token_name="ci", purpose="deploy job")
        await call(api, "POST", "certificate", headers, json=BODY)
        await call(api, "POST", "certificate/replace-key", headers, json=BODY)
        (operation,) = api.harness.state.directives.open
        with acting_for(operation.origin):
            await api.harness.removal.delete(
                CertificateId("alice", "test", "a.example"), revoke=True, reason=RevocationReason.superseded
            )
        for actor in ("alice/ci", "alice/ci+(API+token)", "deploy+job"):
            assert len(await entries(api, f"?action=certificate.revoke&actor={actor}")) == 1
        assert "alice/ci, deploy job" in str(await call(api, "GET", "certificates/deleted"))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("restriction", "visible"),
    [({"issuers": ("test",)}, 2), ({"issuers": ("other",)}, 0), ({"domains": ("a.example",)}, 1)],
)
async def test_restricted_token_sees_the_deletions_that_it_covers(restriction: dict[str, Any], visible: int) -> None:
    async with open_audited() as api:
        for name, san in (("narrow", ""), ("wide", "secret.example")):
            await call(api, "POST", "certificate?owner=alice", json=BODY | {"name": name, "san": san})
            await call(api, "DELETE", f"certificate/{name}?owner=alice")
        headers = api.token(Scope.READ, limits_reading=True, **restriction)
        page = await call(api, "GET", "audit?action=certificate.delete", headers)
        assert len(page["entries"]) == visible
        assert "restricted" in page["notice"]


async def test_refusal_reveals_nothing_about_the_certificate() -> None:
    async with open_audited() as api:
        await call(api, "POST", "certificate?owner=alice", json=BODY | {"name": "web"})
        headers = api.token(domains=("other.example",), limits_reading=True)
        await api.client.delete("/api/v1/certificate/web", headers=headers)
        (entry,) = await entries(api, headers=headers)
        assert not entry.keys() & {"serial", "names", "issuer"}


def test_truncated_names_grant_no_access() -> None:
    assert parse_recorded_certificate(AuditRecord(at=0, object="a/b", issuer="test", names="a.example " * 300)) is None


async def test_mistyped_action_gets_a_hint() -> None:
    async with open_audited() as api:
        assert "'certificate.revoke'?" in (await call(api, "GET", "audit?action=certificate.revoked"))["notice"]
        assert "notice" not in await call(api, "GET", "audit?action=certificate")


async def test_long_list_of_permissions_is_recorded_in_full() -> None:
    async with open_audited() as api:
        domains = [f"service-{number}.example.com" for number in range(40)]
        await call(api, "POST", "token", json={"username": "shop", "scope": ["read"], "domains": domains})
        (entry,) = await entries(api)
        assert all(domain in entry["detail"] for domain in domains)


async def test_history_of_an_incomplete_id_gets_a_hint() -> None:
    async with open_audited() as api:
        assert "full ID" in (await call(api, "GET", "audit?history=web"))["notice"]
