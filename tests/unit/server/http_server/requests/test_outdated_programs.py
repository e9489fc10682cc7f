"""A CLI of an unsupported release can only read. Such an agent keeps renewing, and can be upgraded."""

from __future__ import annotations

import pytest

from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import ADMIN, open_api

CERTIFICATE = {"issuer": "test", "domain": "example.com"}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("user_agent", "status"),
    [
        ("acme-manager/0.6.0 (interactive)", 400),
        ("acme-manager/0.1.0+3914.g7dfa86b3", 400),
        ("acme-manager/0.7.0 (interactive)", 204),
        ("acme-manager/0.10.0", 204),
        ("Go-http-client/1.1", 204),
        ("script/0.1.0", 204),
    ],
)
async def test_only_an_unsupported_cli_is_refused_and_only_for_changes(user_agent, status):
    async with open_api() as api:
        headers = ADMIN | {"User-Agent": user_agent}
        response = await api.client.put("/api/v1/team/shop", json={}, headers=headers)
        assert response.status_code == status
        assert (b"needs acme-manager 0.7.0 or later" in await response.get_data()) == (status == 400)
        teams = await (await api.client.get("/api/v1/team", headers=headers)).get_json()
        assert len(teams) == (status == 204)


async def test_server_of_an_unsupported_release_can_be_an_acme_client():
    async with open_api() as api:
        response = await api.client.post("/acme/test/new-account", headers={"User-Agent": "acme-manager/0.6.0"})
        assert b"0.7.0 or later" not in await response.get_data()


async def test_unsupported_agent_requests_renews_reports_and_gets_its_upgrade():
    async with open_api() as api:
        headers = api.token(*Scope) | {"User-Agent": "acme-manager-client/0.3.0"}
        responses = [
            await api.client.post("/api/v1/certificate", json=CERTIFICATE, headers=headers),
            await api.client.put("/api/v1/certificate", json=CERTIFICATE | {"key_type": "ec384"}, headers=headers),
            await api.client.post("/api/v1/certificate/report", json={"host": "web"}, headers=headers),
        ]
        assert [response.status_code for response in responses] == [201, 200, 204]
        script = await api.client.get("/install/agent/upgrade", headers=headers)
        assert b"install_package" in await script.get_data()
