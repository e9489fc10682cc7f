"""Tests that only administrators can see the server's own certificates, whatever a token's username is."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import certificate_params
from tests.unit.server.web.browser import administrator

HOST = "acme.example.com"
OWN = {"domain": HOST, "issuer": "test", "name": HOST}


@asynccontextmanager
async def open_api_with_server_certificate() -> AsyncIterator[tuple[Api, Mapping[str, str]]]:
    """Yield a node with a server certificate, and the headers of a legacy token that has the server's owner name."""
    async with open_api() as api:
        await api.harness.certificates.request(SERVER_CALLER, certificate_params(**OWN))
        headers = api.token(username=SERVER_OWNER)
        created = await api.client.post(
            "/api/v1/certificate", json={"domain": "theirs.example", "issuer": "test"}, headers=headers
        )
        assert created.status_code < 300
        yield api, headers


@pytest.mark.exhaustive
async def test_token_with_server_owner_name_reads_only_its_own_certificates() -> None:
    async with open_api_with_server_certificate() as (api, headers):
        for path in ("/api/v1/certificate/metadata", "/api/v1/events", "/certificates", "/ui/certificates"):
            text = await (await api.client.get(path, headers=headers)).get_data(as_text=True)
            assert "theirs.example" in text, path
            assert HOST not in text, path
        theirs = await api.client.get("/api/v1/certificate/test/theirs.example", headers=headers)
        assert "private_key" in await theirs.get_json()


async def test_server_certificates_appear_nonexistent_to_legacy_token() -> None:
    async with open_api_with_server_certificate() as (api, headers):
        before = dict(api.harness.state.certificates.items())
        calls: list[tuple[str, str, Any]] = [
            ("GET", "/{name}", None),
            ("GET", "/attempts?name={name}", None),
            ("DELETE", "/{name}?revoke=true", None),
            ("POST", "/renew", {"name": "{name}"}),
            ("PUT", "", {**OWN, "name": "{name}", "labels": "a=b"}),
        ]
        for method, path, body in calls:
            outcomes = []
            for name in (HOST, "none.example.com"):
                sent = body and {key: value.format(name=name) for key, value in body.items()}
                address = f"/api/v1/certificate{path.format(name=name)}"
                response = await api.client.open(address, method=method, json=sent, headers=headers)
                assert response.status_code == 404, (method, address)
                outcomes.append((await response.get_json())["detail"].replace(name, ""))
            assert outcomes[0] == outcomes[1], (method, path)
        assert dict(api.harness.state.certificates.items()) == before


async def test_legacy_token_cannot_create_server_certificate() -> None:
    async with open_api() as api:
        response = await api.client.post("/api/v1/certificate", json=OWN, headers=api.token(username=SERVER_OWNER))
        assert (response.status_code, api.harness.state.certificates.get(f"{SERVER_OWNER}/{HOST}")) == (400, None)


@pytest.mark.exhaustive
async def test_admin_and_server_can_change_server_certificates() -> None:
    async with open_api_with_server_certificate() as (api, _):
        changed = await api.harness.certificates.update(SERVER_CALLER, certificate_params(**OWN, labels="by=server"))
        assert changed.certificate.labels == "by=server"
        admin = await administrator(api)
        page = await admin.get(f"certificate-update?owner={SERVER_OWNER}&name={HOST}")
        assert (await admin.submit(page.form("certificate-update"), labels="by=root")).status == 303
        assert (await api.harness.certificates.get(changed.certificate.id)).certificate.labels == "by=root"


async def test_admin_cannot_enroll_a_host_for_a_server_certificate() -> None:
    async with open_api_with_server_certificate() as (api, _):
        path = f"/api/v1/enrollments?owner={SERVER_OWNER}"
        response = await api.client.post(path, json={"name": HOST}, headers=ADMIN)
        assert response.status_code == 400
        assert "belongs to this server" in (await response.get_json())["detail"]


async def test_legacy_token_gets_no_events_for_server_certificates() -> None:
    async with open_api_with_server_certificate() as (api, headers):
        first = await (await api.client.get("/api/v1/events", headers=headers)).get_json()
        async with trio.open_nursery() as nursery:
            ended = trio.Event()

            async def wait() -> None:
                path = f"/api/v1/events?wait=1&digest={first['digest']}"
                assert not (await (await api.client.get(path, headers=headers)).get_json())["changed"]
                ended.set()

            nursery.start_soon(wait)
            await trio.testing.wait_all_tasks_blocked()
            await api.harness.certificates.update(SERVER_CALLER, certificate_params(**OWN, labels="a=b"))
            await trio.testing.wait_all_tasks_blocked()
            assert not ended.is_set()
