"""Addresses in responses, as programs follow them: resolved, or added to the server's address."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any
from urllib.parse import urljoin

import attrs
import httpx
import pytest

from acme_manager.common.config.ui import UiConfig
from acme_manager.domain.certificates.certificate import CertificateParams
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.socket_server import SOON, Server, open_server
from tests.unit.server.services.harness import ALICE, MovableClock

pytestmark = pytest.mark.exhaustive

PROXIED = ({"X-Forwarded-For": "192.0.2.7"}, {"Via": "1.1 proxy"}, {"Forwarded": "proto=https"})
RENEW = "/api/v1/operations/renew"


@asynccontextmanager
async def open_filled() -> AsyncIterator[Server]:
    """A server with three certificates, old enough to be renewed."""
    clock = MovableClock()
    async with open_server(clock=clock) as server:
        for name in ("a", "b", "c"):
            params = CertificateParams(domain=f"{name}.example", issuer="test")
            await server.api.harness.certificates.request(ALICE, params)
        clock.at += timedelta(hours=1)
        yield server


def below(path: str, base: str, headers: dict[str, str]) -> Any:
    """A client that has the server below a path, which a proxy removes."""

    class Proxy(httpx.AsyncHTTPTransport):
        async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
            if not request.url.path.startswith(f"{path}/"):
                return httpx.Response(421, text="another application")
            request.url = request.url.copy_with(raw_path=request.url.raw_path.removeprefix(path.encode()))
            request.headers.update(headers)
            return await super().handle_async_request(request)

    return httpx.AsyncClient(transport=Proxy(), base_url=f"{base}{path}/", timeout=SOON)


@pytest.mark.parametrize("headers", PROXIED)
@pytest.mark.parametrize("path", ["", "/acme", "/a/b"])
async def test_response_urls_work_behind_proxy_when_resolved_or_appended(path: str, headers: dict[str, str]) -> None:
    async with open_filled() as server, below(path, server.url, headers) as client:
        started = await client.post(RENEW.removeprefix("/"), json={"names": ["a.example"]}, headers=ADMIN)
        for link in (started.headers["Location"], urljoin(f"{server.url}{path}{RENEW}", started.headers["Location"])):
            assert (await client.get(link, headers=ADMIN)).json()["id"] == started.json()["id"]
        for resolve in (True, False):
            page_url, seen = f"{server.url}{path}/api/v1/certificate/metadata?limit=1", []
            while page_url:
                page = await client.get(page_url, headers=server.api.token())
                seen += [certificate["domain"] for certificate in page.json()]
                link = page.links.get("next", {}).get("url", "")
                page_url = urljoin(page_url, link) if resolve and link else link
                assert page_url.count("/api/v1/") < 3
            assert seen == ["a.example", "b.example", "c.example"]
        openapi = await client.get("swagger/doc.json")
        assert urljoin(f"{server.url}{path}/swagger/doc.json", openapi.json()["servers"][0]["url"]) == str(
            client.base_url
        )


async def test_response_urls_are_absolute_paths_without_proxy() -> None:
    async with open_filled() as server, server.client() as client:
        services = server.api.services
        for headers in ({}, {"X-Forwarded-For": "192.0.2.7"}):
            started = await client.post(RENEW, json={"names": ["a.example"]}, headers=ADMIN | headers)
            assert started.headers["Location"] == f"/api/v1/operations/{started.json()['id']}"
            listed = await client.get("/api/v1/certificate/metadata?limit=1", headers=server.api.token() | headers)
            assert listed.links["next"]["url"].startswith("/api/v1/certificate/metadata?limit=1&offset=1&after=")
            assert "servers" not in (await client.get("/swagger/doc.json", headers=headers)).json()
            # This external URL rules out a proxy with a path prefix.
            ui = UiConfig(external_url="https://acme.example.com")
            services.settings.apply_config(attrs.evolve(services.settings.config, ui=ui))


@pytest.mark.parametrize("request_path", ["/acme", "/acme/"])
async def test_prefix_without_trailing_slash_redirects_to_ui(request_path: str) -> None:
    """As below Traefik's `StripPrefix`, and nginx's `location /acme`."""
    async with open_server() as server:
        external_url = f"{server.url}/acme"
        config = attrs.evolve(server.api.services.settings.config, ui=UiConfig(external_url=external_url))
        server.api.services.settings.apply_config(config)
        async with server.client() as client:
            redirect = await client.get("/", headers=PROXIED[0])
            assert urljoin(f"{server.url}{request_path}", redirect.headers["Location"]) == f"{external_url}/ui/"
            assert (await client.get("/")).headers["Location"] == "ui/"  # direct access to the node


@pytest.mark.parametrize("path", ["/acme/ui/", "/a/b/api/v1/token/self", "/acme/swagger"])
async def test_not_found_error_names_unstripped_proxy_prefix(path: str) -> None:
    async with open_server() as server, server.client() as client:
        problem = (await client.get(path, headers=PROXIED[0])).json()
        assert (problem["status"], problem["type"]) == (404, "/problems/no-such-page")
        assert "must strip the prefix" in problem["detail"]
