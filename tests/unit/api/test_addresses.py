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

from acme_manager.config.ui import UiConfig
from acme_manager.domain.certificate import CertificateParams
from tests.unit.api.served import SOON, Server, open_server
from tests.unit.api.world import ADMIN
from tests.unit.services.world import ALICE, MovableClock

PROXIED = ({"X-Forwarded-For": "192.0.2.7"}, {"Via": "1.1 proxy"}, {"Forwarded": "proto=https"})
RENEW = "/api/v1/operations/renew"


@asynccontextmanager
async def open_filled() -> AsyncIterator[Server]:
    """A server with three certificates, old enough to be renewed."""
    clock = MovableClock()
    async with open_server(clock=clock) as server:
        for name in ("a", "b", "c"):
            params = CertificateParams(domain=f"{name}.example", issuer="test")
            await server.api.world.certificates.request(ALICE, params)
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
async def test_through_a_proxy_they_lead_back_for_who_resolves_them_and_who_adds_them(
    path: str, headers: dict[str, str]
) -> None:
    async with open_filled() as server, below(path, server.url, headers) as client:
        begun = await client.post(RENEW.removeprefix("/"), json={"names": ["a.example"]}, headers=ADMIN)
        for told in (begun.headers["Location"], urljoin(f"{server.url}{path}{RENEW}", begun.headers["Location"])):
            assert (await client.get(told, headers=ADMIN)).json()["id"] == begun.json()["id"]
        for resolve in (True, False):
            at, seen = f"{server.url}{path}/api/v1/certificate/metadata?limit=1", []
            while at:
                page = await client.get(at, headers=server.api.token())
                seen += [one["domain"] for one in page.json()]
                told = page.links.get("next", {}).get("url", "")
                at = urljoin(at, told) if resolve and told else told
                assert at.count("/api/v1/") < 3
            assert seen == ["a.example", "b.example", "c.example"]
        described = await client.get("swagger/doc.json")
        assert urljoin(f"{server.url}{path}/swagger/doc.json", described.json()["servers"][0]["url"]) == str(
            client.base_url
        )


async def test_without_one_they_are_what_they_have_always_been() -> None:
    async with open_filled() as server, server.client() as client:
        services = server.api.services
        for headers in ({}, {"X-Forwarded-For": "192.0.2.7"}):
            begun = await client.post(RENEW, json={"names": ["a.example"]}, headers=ADMIN | headers)
            assert begun.headers["Location"] == f"/api/v1/operations/{begun.json()['id']}"
            listed = await client.get("/api/v1/certificate/metadata?limit=1", headers=server.api.token() | headers)
            assert listed.links["next"]["url"].startswith("/api/v1/certificate/metadata?limit=1&offset=1&after=")
            assert "servers" not in (await client.get("/swagger/doc.json", headers=headers)).json()
            # Now it is known that no proxy has the server below a path.
            ui = UiConfig(external_url="https://acme.example.com")
            services.settings.apply_config(attrs.evolve(services.settings.config, ui=ui))


@pytest.mark.parametrize("asked", ["/acme", "/acme/"])
async def test_the_address_of_a_path_leads_to_the_pages_also_without_its_slash(asked: str) -> None:
    """As below Traefik's `StripPrefix`, and nginx's `location /acme`."""
    async with open_server() as server:
        outside = f"{server.url}/acme"
        config = attrs.evolve(server.api.services.settings.config, ui=UiConfig(external_url=outside))
        server.api.services.settings.apply_config(config)
        async with server.client() as client:
            led = await client.get("/", headers=PROXIED[0])
            assert urljoin(f"{server.url}{asked}", led.headers["Location"]) == f"{outside}/ui/"
            assert (await client.get("/")).headers["Location"] == "ui/"  # who knows the node's own address


@pytest.mark.parametrize("path", ["/acme/ui/", "/a/b/api/v1/token/self", "/acme/swagger"])
async def test_a_proxy_that_leaves_the_path_in_is_named_as_the_cause(path: str) -> None:
    async with open_server() as server, server.client() as client:
        told = (await client.get(path, headers=PROXIED[0])).json()
        assert (told["status"], told["type"]) == (404, "/problems/no-such-page")
        assert "must strip the prefix" in told["detail"]
