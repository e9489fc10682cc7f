from __future__ import annotations

import json
from datetime import timedelta

import pytest
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params

PATH = "/api/v1/operations"


async def create_certificate(api: Api) -> Certificate:
    return (await api.harness.certificates.request(ALICE, certificate_params())).certificate


async def test_operation_can_be_previewed_started_paused_resumed_and_aborted() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        await create_certificate(api)
        clock.at = NOW + timedelta(hours=1)
        body = {"names": ["*.com"], "revoke": True, "reason": "superseded"}
        response = await api.client.post(f"{PATH}/replace", headers=ADMIN, json=body | {"preview": True})
        assert response.status_code == 200
        preview = await response.get_json()
        assert (preview["total"], preview["issuers"]["test"]["certificates"], preview["owners"]) == (1, 1, {"alice": 1})
        assert preview["formula"].startswith("CAs are processed in parallel")
        assert await (await api.client.get(PATH, headers=ADMIN)).get_json() == []
        response = await api.client.post(f"{PATH}/replace", headers=ADMIN, json=body)
        assert (response.status_code, response.headers["Location"]) == (202, f"{PATH}/1")
        started = await response.get_json()
        assert started.pop("created_by").startswith("API key, request ")
        assert started == {
            "id": "1",
            "kind": "replace",
            "state": "running",
            "selector": {"names": ["*.com"]},
            "total": 1,
            "done": 0,
            "left": 1,
            "failed": 0,
            "waiting_for_host": 0,
            "revoke": True,
            "reason": "superseded",
            "started_at": "2026-11-24T13:00:00Z",
        }
        for verb, state in (("pause", "paused"), ("resume", "running"), ("abort", "aborted")):
            response = await api.client.post(f"{PATH}/1/{verb}", headers=ADMIN)
            assert (response.status_code, (await response.get_json())["state"]) == (200, state)
        response = await api.client.post(f"{PATH}/1/resume", headers=ADMIN)
        assert (response.status_code, (await response.get_json())["type"]) == (409, "/problems/conflict")
        operation = await (await api.client.get(f"{PATH}/1", headers=ADMIN)).get_json()
        assert (operation["state"], operation["left"], operation["ended_at"]) == ("aborted", 1, "2026-11-24T13:00:00Z")
        assert await (await api.client.get(PATH, headers=ADMIN)).get_json() == [operation]
        assert api.harness.ca.requests[1:] == []


async def test_start_response_lists_unknown_serial_numbers() -> None:
    async with open_api() as api:
        certificate = await create_certificate(api)
        response = await api.client.post(f"{PATH}/renew", headers=ADMIN, json={"serials": [certificate.serial, "c3"]})
        started = await response.get_json()
        assert (response.status_code, started["total"]) == (202, 1)
        assert started["warnings"] == ["serial numbers that match no selected certificate: c3"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({}, "all"),
        ({"issuers": ["test"], "owner": ["alice"]}, "owner"),  # would select the certificates of all owners
        ({"issuers": "test"}, "issuers"),
        ({"all": True, "reason": "keyCompromise"}, "reason"),
        ({"owners": ["nobody"]}, ""),
    ],
)
async def test_empty_or_unknown_selection_is_rejected(body: dict[str, object], field: str) -> None:
    async with open_api() as api:
        await create_certificate(api)
        response = await api.client.post(f"{PATH}/renew", headers=ADMIN, json=body)
        assert response.status_code == 400
        problem = await response.get_json()
        assert problem["complaints"][0].get("field", "") == field, json.dumps(problem)
        assert await (await api.client.get(PATH, headers=ADMIN)).get_json() == []


async def test_operations_require_admin_and_unknown_id_is_not_found() -> None:
    async with open_api() as api:
        for method, path in (("POST", "/replace"), ("POST", "/1/abort"), ("GET", ""), ("GET", "/1")):
            response = await api.client.open(PATH + path, method=method, headers=api.token())
            assert response.status_code == 401, path
        response = await api.client.get(f"{PATH}/1", headers=ADMIN)
        assert (response.status_code, (await response.get_json())["type"]) == (404, "/problems/operation-not-found")


async def test_operation_includes_certificate_from_go_version() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(replace(await create_certificate(api), issued_at=0))
        response = await api.client.post(f"{PATH}/renew", headers=ADMIN, json={"all": True})
        assert (await response.get_json())["total"] == 1
