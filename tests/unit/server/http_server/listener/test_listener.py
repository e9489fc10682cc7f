"""Tests serving TLS and plain HTTP on one port, where the first byte selects the protocol."""

from __future__ import annotations

import socket
import ssl
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import structlog.testing
import trio
import trustme

from acme_manager.common.config.model import Flags, TlsConfig
from acme_manager.server.http_server.forwarding.forward import HOP_REFUSED
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from acme_manager.server.http_server.requests.request import HOP_HEADER
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import SOON, Serving, open_server, serving
from tests.unit.server.http_server.listener.raw_http import HEALTH, SHORT_TIMEOUT_SECONDS, closed_by_server, read_head

PAGE = {"Accept": "text/html,*/*;q=0.8"}


class SwitchableTlsManager(ServerTlsManager):
    """TLS that is switched on and off while the server runs."""

    def __init__(self, ca: trustme.CA) -> None:
        super().__init__(Flags())
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        ca.issue_cert("127.0.0.1").configure_cert(self.context)

    def turn(self, *, on: bool, admits_plain: bool) -> None:
        self.server_context, self.allows_plain_http = self.context if on else None, admits_plain


@asynccontextmanager
async def open_switched() -> AsyncIterator[tuple[SwitchableTlsManager, Serving, httpx.AsyncClient]]:
    ca, trust = trustme.CA(), ssl.create_default_context()
    ca.configure_trust(trust)
    tls = SwitchableTlsManager(ca)
    async with (
        open_api() as api,
        serving(api.app, tls=tls) as server,
        httpx.AsyncClient(
            verify=trust, trust_env=False, timeout=SOON, limits=httpx.Limits(max_connections=1)
        ) as client,
    ):
        yield tls, server, client


@pytest.mark.exhaustive
async def test_tls_can_be_toggled_at_runtime() -> None:
    async with open_switched() as (tls, server, client):
        plain, secure = f"http://{server.address}/health", f"https://{server.address}/health"
        assert (await client.get(plain)).text == "Server is healthy"
        tls.turn(on=True, admits_plain=True)
        assert (await client.get(secure)).text == "Server is healthy"
        assert (await client.get(plain)).text == "Server is healthy"
        tls.turn(on=True, admits_plain=False)
        assert (await client.get(secure)).text == "Server is healthy"
        await client.aclose()
        async with server.client() as another:
            assert (await another.get("/health")).status_code == 400


async def test_plain_connection_closes_when_transition_period_ends() -> None:
    async with open_switched() as (tls, server, _client):
        tls.turn(on=True, admits_plain=True)
        stream = await server.connect()
        await stream.send_all(HEALTH)
        await read_head(stream)
        tls.turn(on=True, admits_plain=False)
        await stream.send_all(HEALTH)
        assert b"requires HTTPS" in await stream.receive_some()


async def test_node_forwarding_without_tls_is_asked_to_retry() -> None:
    async with open_switched() as (tls, server, _client):
        tls.turn(on=True, admits_plain=False)
        async with server.client() as client:
            response = await client.post(
                "/api/v1/token", headers={**ADMIN, HOP_HEADER: "node-b"}, json={"username": "a"}
            )
            assert (response.status_code, response.headers[HOP_HEADER]) == (400, HOP_REFUSED)


async def test_tls_only_port_redirects_browsers_and_rejects_api_clients() -> None:
    async with open_switched() as (tls, server, _client):
        tls.turn(on=True, admits_plain=False)
        async with server.client() as client:
            page = await client.get("/ui/certificates?q=a%20b", headers=PAGE)
            assert page.status_code == 307
            assert page.headers["Location"] == f"https://{server.address}/ui/certificates?q=a%20b"
            programs: tuple[dict[str, Any], ...] = (
                {"method": "GET", "url": "/api/v1/token", "headers": ADMIN},
                {"method": "POST", "url": "/ui/login", "headers": PAGE, "data": {"secret": "admin"}},
                {"method": "GET", "url": "/ui/", "headers": PAGE | {"X-Forwarded-Proto": "https"}},  # no redirect loop
                {"method": "GET", "url": "/metrics"},
            )
            for request in programs:
                response = await client.request(**request)
                assert (response.status_code, response.json()["type"]) == (400, "/problems/needs-tls"), request
                assert "use https:// in the URL, also in the settings of any reverse proxy" in response.json()["detail"]
                assert response.headers["Connection"] == "close"
            challenge = await client.get("/.well-known/acme-challenge/x")  # CAs validate over plain HTTP
            assert challenge.json()["type"] == "/problems/challenge-not-found"
            crl = await client.get("/crl/00.crl")  # clients download CRLs over plain HTTP
            assert (crl.status_code, "key identifier" in crl.text) == (404, True)


async def test_challenges_are_served_when_client_certificates_are_required(tmp_path: Path) -> None:
    """Otherwise renewals would fail as soon as client certificates are required."""
    trustme.CA().cert_pem.write_to_path(str(tmp_path / "clients.pem"))
    tls = ServerTlsManager(Flags(), TlsConfig(secret=bytes(32), client_ca_file=tmp_path / "clients.pem"), ["127.0.0.1"])
    async with open_api() as api, serving(api.app, tls=tls) as server, httpx.AsyncClient(timeout=SOON) as client:
        response = await client.get(f"http://{server.address}/.well-known/acme-challenge/x")
        assert response.json()["type"] == "/problems/challenge-not-found"
        response = await client.get(f"http://{server.address}/metrics")
        assert response.json()["type"] == "/problems/needs-tls"


async def test_tls_client_gets_no_http_response_on_plain_port() -> None:
    async with open_server() as server:
        with structlog.testing.capture_logs() as lines:
            for _ in range(3):
                stream = await server.connect()
                client = trio.SSLStream(stream, ssl.create_default_context(), server_hostname="localhost")
                with pytest.raises(trio.BrokenResourceError):
                    await client.do_handshake()
        refusals = [line for line in lines if "TLS connection refused" in line["event"]]
        assert [line["client"] for line in refusals] == ["127.0.0.1"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("tls", [False, True])
async def test_silent_client_does_not_delay_shutdown(tls: bool) -> None:
    async with open_switched() as (switch, _, _), open_api() as api:
        switch.turn(on=tls, admits_plain=True)
        async with serving(api.app, tls=switch, limits=ConnectionTimeouts(header=600, drain=600)) as server:
            silent, active = await server.connect(), await server.connect()
            await active.send_all(HEALTH)
            await read_head(active)
            server.stopping.set()
            assert await closed_by_server(silent) == b""
            with trio.fail_after(SOON):
                await server.stopped.wait()


async def test_silent_client_is_disconnected() -> None:
    async with open_server(ConnectionTimeouts(header=SHORT_TIMEOUT_SECONDS)) as server:
        assert await closed_by_server(await server.connect()) == b""


async def test_tcp_health_check_is_not_logged() -> None:
    async with open_switched() as (tls, server, client):
        for on in (False, True):
            tls.turn(on=on, admits_plain=True)
            with structlog.testing.capture_logs() as lines:
                for linger in (b"", struct.pack("ii", 1, 0)):  # either closes the connection, or resets it
                    stream = await server.connect()
                    if linger:
                        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                    await stream.aclose()
                await client.get(f"http://{server.address}/health")
            assert [line for line in lines if line["log_level"] != "debug"] == []
