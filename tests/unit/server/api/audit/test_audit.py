from __future__ import annotations

import json
from typing import Any

import httpx
import pytest
import structlog.testing
from quart_trio.testing import TrioClient

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.common.errors import OutcomeUnknown
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.token import Scope, decode_bearer_token, hash_secret
from tests.unit.server.api.audit.helpers import BODY, actions, audited, entries, open_audited
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import Follower, open_server

CHANGING = {"POST", "PUT", "PATCH", "DELETE"}
EXEMPT = {
    "check.check_certificate",
    "check.check_certificate_update",
    "check.prepare_certificate_request",
    "renewal_check.check_renewal",
    "renewal_check.check_renewal_for_agent",
    "declarations.check_declarations",
    "impact.analyze_impact",
    "reports.submit_host_report",
    "migrating_agents.wait_for_host_migration",
    "name_verification.create_name_challenge",
    "name_verification.list_redirect_loops",
    "name_verification.verify_host_names",
    "syncing_agents.examine_host_sync",
    "discovery.submit_discovered_certificates",
    "endpoint_checks.submit_check_result",
    "acme.get_order",
    "acme.list_account_orders",
    "acme.get_authorization",
    "acme.get_challenge",
    "acme.download_certificate",
    "acme.get_directory_signed",
    "acme.get_new_nonce_signed",
    "acme.reject_unknown_resource",
    "ui_operations.show_prefilled_bulk_operation_form",
    "ui_operations.show_bulk_labels_form",
    "ui_operations.show_bulk_transfer_form",
    "ui_operations.submit_preview_bulk_operation",
    "ui_tokens.show_token_coverage",
    "ui_certificate.show_renewal_check",
    "ui_certificate_changes.show_request_preflight_results",
    "ui_certificate_changes.show_certificate_update_preview",
}
"""Endpoints that only check, preview or read, or that receive an agent's report."""


def summarize_entry(entry: dict[str, Any]) -> tuple[Any, ...]:
    return entry["action"], entry.get("actor", ""), entry.get("object", ""), entry.get("status")


async def test_every_mutating_route_has_audit_action_or_is_exempt() -> None:
    async with open_api() as api:
        changing = {rule.endpoint for rule in api.app.url_map.iter_rules() if (rule.methods or set()) & CHANGING}
        assert changing - actions(api).keys() == EXEMPT


@pytest.mark.exhaustive
async def test_entries_record_actor_action_and_object() -> None:
    async with open_audited() as api:
        bearer, client = api.token(), api.client
        await client.post("/api/v1/certificate", json=BODY, headers=bearer | {"X-Request-ID": "first"})
        await client.put("/api/v1/certificate", json=BODY | {"labels": "a=b"}, headers=bearer)
        await client.post("/api/v1/certificate/renew", json=BODY, headers=bearer)
        await client.post("/api/v1/certificate/check", json=BODY, headers=bearer)
        selected = {"all": True, "preview": True}
        assert (await client.post("/api/v1/operations/renew", json=selected, headers=ADMIN)).status_code == 200
        await client.post("/api/v1/operations/renew", json={"ari": True}, headers=ADMIN)
        await client.post("/api/v1/operations/1/pause", headers=ADMIN)
        await client.delete("/api/v1/certificate/test/a.example?revoke=true", headers=bearer)
        await client.delete("/api/v1/certificate/test/a.example", headers=bearer)
        created = await client.post("/api/v1/token", json={"username": "bob", "scope": ["read"]}, headers=ADMIN)
        id = (await created.get_json())["id"]
        await client.delete(f"/api/v1/token/{id}", headers=ADMIN)
        await client.post("/ring", data=b"forget=node-9", headers=ADMIN)
        await client.get("/api/v1/certificate/metadata", headers=bearer)

        key, actor, recorded = "alice/test/a.example", "token t-alice-", await entries(api)
        assert [summarize_entry(entry) for entry in reversed(recorded)] == [
            ("certificate.request", actor, key, 201),
            ("certificate.update", actor, key, 200),
            ("certificate.renew", actor, key, 200),
            ("operation.start", "API key", "1", 202),
            ("operation.pause", "API key", "1", 200),
            ("certificate.revoke", actor, key, None),  # the version before the renewal
            ("certificate.revoke", actor, key, 204),
            ("certificate.delete", actor, key, 404),
            ("token.create", "API key", id, 201),
            ("token.revoke", "API key", id, 204),
            ("ring.forget", "API key", "node-9", 404),
        ]
        assert {
            name: value
            for name, value in recorded[-1].items()
            if name not in {"source", "id", "serial", "sha256", "sha1", "issuer"}
        } == {
            "number": 1,
            "at": "2026-11-24T12:00:00.000Z",
            "event": "Requested a certificate",
            "result": "Success",
            "actor_name": actor,
            "action": "certificate.request",
            "actor": actor,
            "owner": "alice",
            "object": key,
            "status": 201,
            "request_id": "first",
            "node": "alone",
            "names": "a.example",
            "detail": f"serial: {recorded[-1]['serial']}; issuer: test; reason: requested; private key returned",
        }
        assert "there is no member 'node-9'" in recorded[0]["error"]


@pytest.mark.exhaustive
async def test_credential_in_wrong_field_is_rejected_and_not_recorded() -> None:
    api_key, code = "an-api-key-of-some-length", InvitationCode.generate().text
    common = CommonConfig(api_keys=(ApiKey(hash=hash_secret(api_key), purpose="Anna"),))
    async with open_api(common=common) as api, audited(api):
        admin, token_params = {"X-API-Key": api_key}, {"username": "alice", "scope": ["create"]}
        bearer = (await (await api.client.post("/api/v1/token", json=token_params, headers=admin)).get_json())["token"]
        _, secret = decode_bearer_token(bearer)
        for pasted in (api_key, bearer, secret, code):
            response = await api.client.post("/api/v1/token", json=token_params | {"username": pasted}, headers=admin)
            assert (response.status_code, "'username'" in (await response.get_json())["detail"]) == (400, True)
            for field in ({"name": pasted}, {"labels": f"key={pasted}"}):
                body, headers = BODY | field, {"Authorization": f"Bearer {bearer}"}
                assert (await api.client.post("/api/v1/certificate", json=body, headers=headers)).status_code == 400
            assert pasted not in str(await (await api.client.get("/api/v1/audit", headers=admin)).get_json())
            assert pasted not in (await (await api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True))


@pytest.mark.exhaustive
async def test_entries_include_credential_purpose_and_changes() -> None:
    keys = (ApiKey(hash=hash_secret("bobs"), purpose="Bob, phone"), ApiKey(hash=hash_secret("admin"), purpose="Anna"))
    async with open_api(common=CommonConfig(api_keys=keys)) as api, audited(api):
        token_params = {"username": "alice", "scope": ["create", "update"], "purpose": " pipeline "}
        created = await (
            await api.client.post("/api/v1/token", json=token_params, headers={"X-API-Key": "bobs"})
        ).get_json()
        bearer = {"Authorization": f"Bearer {created['token']}"}
        await api.client.post("/api/v1/certificate", json=BODY | {"labels": "env=test"}, headers=bearer)
        await api.client.put("/api/v1/certificate", json=BODY | {"labels": "cost=42,env=prod"}, headers=bearer)
        more = BODY | {"san": "b.example", "labels": "cost=42,env=prod"}
        await api.client.put("/api/v1/certificate", json=more, headers=bearer)
        limited = {"id": created["id"], "username": "alice", "scope": ["read"], "domains": ["*.example"]}
        _, secret = decode_bearer_token(created["token"])
        pasted = await api.client.put("/api/v1/token", json=limited | {"purpose": f"Carl {secret}"}, headers=ADMIN)
        assert "contains an API key, a token or an enrollment code" in (await pasted.get_json())["detail"]
        await api.client.put("/api/v1/token", json=limited | {"purpose": "Carl"}, headers=ADMIN)
        await api.client.delete(f"/api/v1/token/{created['id']}", headers=ADMIN)
        recorded = [
            (entry["action"], entry["purpose"], entry.get("detail", "").partition("serial: ")[0])
            for entry in reversed(await entries(api))
        ]
        assert recorded == [
            ("token.create", "Bob, phone", "owner: alice; purpose: pipeline; scope: create update"),
            ("certificate.request", "pipeline", ""),
            ("certificate.update", "pipeline", "labels: +cost=42 +env=prod -env=test"),
            ("certificate.update", "pipeline", "names: +b.example; "),
            ("token.replace", "Anna", ""),
            (
                "token.replace",
                "Anna",
                "purpose: pipeline → Carl; scope: +read -create -update; names: +*.example; a new secret",
            ),
            ("token.revoke", "Anna", "owner: alice; purpose: Carl"),
        ]
        assert len(await entries(api, "?q=PHONE")) == 1


@pytest.mark.exhaustive
async def test_owners_see_own_entries_and_api_key_sees_all() -> None:
    async with open_audited() as api:
        alice, bob = api.token(), api.token(Scope.CREATE, username="bob")
        for headers in (alice, bob):
            await api.client.post("/api/v1/certificate", json=BODY, headers=headers)
        assert [entry["owner"] for entry in await entries(api)] == ["bob", "alice"]
        assert [entry["owner"] for entry in await entries(api, headers=alice)] == ["alice"]
        assert await entries(api, "?q=bob", headers=alice) == []
        assert len(await entries(api, "?q=BOB&action=certificate&actor=t-bob&object=a.example")) == 1
        assert await entries(api, "?since=2026-11-24T12:00:01Z") == []
        first = await (await api.client.get("/api/v1/audit?limit=1", headers=ADMIN)).get_json()
        assert (len(first["entries"]), first["complete"]) == (1, False)
        (last,) = await entries(api, f"?limit=1&cursor={first['cursor']}")
        assert last["owner"] == "alice"
        assert (await api.client.get("/api/v1/audit")).status_code == 401
        verify = await api.client.get("/api/v1/audit/verify", headers=alice)
        assert verify.status_code == 401, "that is for administrators"
        verdict = await (await api.client.get("/api/v1/audit/verify", headers=ADMIN)).get_json()
        assert (verdict["ok"], verdict["entries"], verdict["breaks"]) == (True, 1, [])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("query", "named"),
    [
        ("limit=0", "limit"),
        ("limit=1001", "limit"),
        ("limit=x", "limit"),
        ("since=now", "since"),
        ("cursor=x", "cursor"),
    ],
)
async def test_invalid_query_error_names_field(query: str, named: str) -> None:
    async with open_api() as api:
        response = await api.client.get(f"/api/v1/audit?{query}", headers=ADMIN)
        assert response.status_code == 400
        assert (await response.get_json())["complaints"][0]["field"] == named


@pytest.mark.exhaustive
async def test_repeated_rejections_are_recorded_once() -> None:
    async with open_audited() as api:
        for number in range(50):
            await api.client.post("/api/v1/token", json={}, headers={"X-API-Key": f"guess-{number}"})
        await api.client.post("/api/v1/certificate", json=BODY, headers=api.token(Scope.READ))
        recorded = await entries(api)
        assert [summarize_entry(entry) for entry in recorded] == [
            ("certificate.request", "token t-alice-read", "alice/test/a.example", 403),
            ("token.create", "", "", 401),
        ]
        assert recorded[0]["error"] == "invalid scope, missing 'create' scope"


@pytest.mark.parametrize("leads", [True, False])
async def test_invalid_api_key_on_read_is_logged_by_every_node(*, leads: bool) -> None:
    async with open_api() as api:
        api.harness.cluster.leading = leads
        with structlog.testing.capture_logs() as logged:
            for path in ("/api/v1/token", "/api/v1/issuers"):
                assert (await api.client.get(path, headers={"X-API-Key": "guess"})).status_code == 401
        audit_events = [(line["action"], line["status"]) for line in logged if line["event"] == "audit"]
        assert audit_events == [("api_key.refused", 401)]


@pytest.mark.exhaustive
async def test_no_secret_gets_into_an_entry_or_a_line_of_the_log() -> None:
    secret = "s3cr3t-that-opens-everything"
    pem = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIPlanted\n-----END PRIVATE KEY-----"

    async def send_secrets(client: TrioClient, headers: dict[str, str]) -> None:
        for field in ("domain", "issuer", "name", "csr", "labels"):
            await client.post("/api/v1/certificate", json=BODY | {field: pem}, headers=headers)
            await client.post("/api/v1/certificate", json=BODY | {field: secret}, headers=headers)
        await client.put("/api/v1/token", json={"id": secret, "username": secret, "scope": [secret]}, headers=headers)
        await client.delete(f"/api/v1/certificate/{secret}", headers=headers)
        await client.delete(f"/api/v1/token/{secret}", headers=headers)
        await client.post("/ring", data=f"forget={secret}".encode(), headers=headers)

    async with open_audited() as api:
        with structlog.testing.capture_logs() as logged:
            await send_secrets(api.client, {"X-API-Key": secret, "X-Forwarded-For": secret})
            await send_secrets(api.client, {"Authorization": f"Bearer {secret}"})
            await send_secrets(api.client, api.token() | {"X-API-Key": secret})
            await send_secrets(api.client, api.token() | {"X-API-Key": secret, "X-Request-ID": secret})
        lines = [line for line in logged if line["event"] == "audit"]
        text = json.dumps([*lines, *(await entries(api))])
        assert len(lines) >= 4
        for planted in (secret, "MC4CAQ", api.token()["Authorization"].removeprefix("Bearer ")):
            assert planted not in text


@pytest.mark.exhaustive
async def test_leader_records_source_of_forwarded_request() -> None:
    async with open_server() as leader, audited(leader.api):
        follower = Follower(leader.url)
        members = [{"name": follower.name, "address": "127.0.0.1:7946"}]
        leader.api.harness.cluster.describe_members = lambda: members  # type: ignore[method-assign]
        async with open_server(replaced={"cluster": follower}) as forwarding_node:
            headers = leader.api.token() | {"X-Forwarded-For": "203.0.113.9"}
            transport = httpx.AsyncHTTPTransport(local_address="127.0.0.7")
            async with httpx.AsyncClient(transport=transport) as client:
                for url in (forwarding_node.url, leader.url):
                    await client.put(f"{url}/api/v1/certificate", json=BODY, headers=headers)
                claimed = headers | {"X-Acme-Manager-Hop": follower.name, "X-Forwarded-For": "198.51.100.1"}
                await client.post(f"{leader.url}/api/v1/certificate", json=BODY, headers=claimed)
            assert await entries(forwarding_node.api) == [], "the node that served it notes it"
        recorded = await entries(leader.api)
        assert [(entry["source"], entry["forwarded_for"]) for entry in recorded] == [
            ("127.0.0.7", "198.51.100.1"),
            ("127.0.0.7", "203.0.113.9"),
        ], "a stranger's word counts for nothing"


async def test_next_leader_does_not_record_the_request_that_it_has_forwarded(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Follower("http://127.0.0.1:1")

    async def take_over_without_response(*_arguments: object) -> None:
        cluster.leading = True
        raise OutcomeUnknown("the leader did not respond")

    monkeypatch.setattr("acme_manager.server.http_server.forwarding.forward.send_to_leader", take_over_without_response)
    async with open_api(replaced={"cluster": cluster}) as api, audited(api):
        response = await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        assert (await response.get_json())["type"] == "/problems/outcome-unknown"
        assert await entries(api) == []


async def test_request_succeeds_when_audit_recording_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_api() as api:
        monkeypatch.setattr(api.harness.audit, "record_once", None)
        with structlog.testing.capture_logs() as logged:
            created = await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())
        assert created.status_code == 201
        assert any("not be recorded in the audit log" in line["event"] for line in logged)


async def test_write_rejected_without_leader_is_not_audited() -> None:
    async with open_api() as api:
        api.harness.cluster.leading = False
        with structlog.testing.capture_logs() as logged:
            response = await api.client.post(
                "/api/v1/certificate", json=BODY, headers=api.token() | {"X-Acme-Manager-Hop": "other"}
            )
        assert response.status_code == 503
        assert [line for line in logged if line["event"] == "audit"] == []


async def test_owners_see_admin_actions_on_their_objects() -> None:
    async with open_audited() as api:
        alice = api.token()
        await api.client.post("/api/v1/certificate", json=BODY, headers=alice)
        created = await api.client.post("/api/v1/token", json={"username": "alice", "scope": ["read"]}, headers=ADMIN)
        id = (await created.get_json())["id"]
        await api.client.delete(f"/api/v1/token/{id}", headers=ADMIN)
        await api.client.post("/ring", data=b"forget=node-9", headers=ADMIN)
        recorded = [(entry["action"], entry["actor"]) for entry in reversed(await entries(api, headers=alice))]
        assert recorded == [
            ("certificate.request", "token t-alice-"),
            ("token.create", "API key"),
            ("token.revoke", "API key"),
        ]
