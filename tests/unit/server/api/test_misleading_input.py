"""Input that could be taken for something else is refused or cleaned, on every route that accepts it."""

from __future__ import annotations

import pytest

from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import ADMIN, open_api

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("SPIFFE://corp.example/pay/api", "not a valid SPIFFE ID"),
        ("spiffe://corp.example./api", "remove the extra dot"),
        ("::ffff:10.1.0.5", "Request 10.1.0.5 instead"),
    ],
)
@pytest.mark.parametrize("field", ["domain", "san"])
async def test_misspelled_name_is_refused(field, name, advice):
    async with open_api() as api:
        body = {"issuer": "test", "name": "api", "domain": "a.example", field: name}
        response = await api.client.post("/api/v1/certificate", json=body, headers=api.token())
        assert response.status_code == 400
        assert advice in (await response.get_json())["detail"]


async def test_purpose_of_an_approval_request_is_one_printable_line():
    async with open_api() as api:
        await api.services.access.teams.save_team("pay", Team(protected_names=("*.pay.example",)))
        purpose = "Checkout.\n\nDetails: elsewhere\x1b\u202e"
        body = {"issuer": "test", "domain": "a.pay.example", "purpose": purpose}
        await api.client.post("/api/v1/approvals", json=body, headers=api.token())
        await api.client.post(
            "/api/v1/certificate",
            query_string={"queue": "true", "purpose": purpose},
            json={"issuer": "test", "domain": "b.pay.example"},
            headers=api.token(),
        )
        purposes = [request.purpose for request in api.services.features.approvals.list_requests("alice")]
        assert purposes == ["Checkout. Details: elsewhere"] * 2


@pytest.mark.parametrize("path", ["/api/v1/audit", "/api/v1/audit/export", "/ui/audit", "/ui/audit-csv"])
async def test_audit_log_needs_the_scope_read(path):
    async with open_api() as api:
        assert (await api.client.get(path, headers=api.token(Scope.CREATE))).status_code == 403


@pytest.mark.parametrize(("query_owner", "body_owner", "status"), [("alice", "", 202), ("bob", "alice", 400)])
async def test_key_replacement_takes_the_owner_from_the_query_string(query_owner, body_owner, status):
    async with open_api() as api:
        certificate = {"issuer": "test", "domain": "a.example"}
        await api.client.post("/api/v1/certificate", json=certificate, headers=api.token())
        response = await api.client.post(
            f"/api/v1/certificate/replace-key?owner={query_owner}",
            json={**certificate, "owner": body_owner},
            headers=ADMIN,
        )
        assert response.status_code == status
