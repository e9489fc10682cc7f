"""One port for TLS and plain HTTP: the first byte says what a client speaks."""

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

from acme_manager.api.forward import HOP_REFUSED
from acme_manager.api.hypercorn_connection import ConnectionTimeouts
from acme_manager.api.request import HOP_HEADER
from acme_manager.api.tls import ServerTlsManager
from acme_manager.config.model import Flags, TlsConfig
from tests.unit.api.served import SOON, Serving, open_server, serving
from tests.unit.api.test_server import HEALTH, QUICK, closed_by_server, read_head
from tests.unit.api.world import ADMIN, open_api

PAGE = {"Accept": "text/html,*/*;q=0.8"}


class Switch(ServerTlsManager):
    """TLS that is switched on and off while the server runs."""

    def __init__(self, ca: trustme.CA) -> None:
        super().__init__(Flags())
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        ca.issue_cert("127.0.0.1").configure_cert(self.context)

    def turn(self, *, on: bool, admits_plain: bool) -> None:
        self.server_context, self.allows_plain_http = self.context if on else None, admits_plain


@asynccontextmanager
async def open_switched() -> AsyncIterator[tuple[Switch, Serving, httpx.AsyncClient]]:
    ca, trust = trustme.CA(), ssl.create_default_context()
    ca.configure_trust(trust)
    tls = Switch(ca)
    async with (
        open_api() as api,
        serving(api.app, tls=tls) as server,
        httpx.AsyncClient(
            verify=trust, trust_env=False, timeout=SOON, limits=httpx.Limits(max_connections=1)
        ) as client,
    ):
        yield tls, server, client


async def test_tls_may_come_and_go_while_the_server_runs() -> None:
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


async def test_a_connection_without_tls_does_not_outlast_the_time_in_which_both_are_served() -> None:
    async with open_switched() as (tls, server, _client):
        tls.turn(on=True, admits_plain=True)
        stream = await server.connect()
        await stream.send_all(HEALTH)
        await read_head(stream)
        tls.turn(on=True, admits_plain=False)
        await stream.send_all(HEALTH)
        assert b"requires HTTPS" in await stream.receive_some()


async def test_another_node_that_does_not_know_yet_is_told_to_ask_again() -> None:
    async with open_switched() as (tls, server, _client):
        tls.turn(on=True, admits_plain=False)
        async with server.client() as client:
            answer = await client.post("/api/v1/token", headers={**ADMIN, HOP_HEADER: "node-b"}, json={"username": "a"})
            assert (answer.status_code, answer.headers[HOP_HEADER]) == (400, HOP_REFUSED)


async def test_where_only_tls_is_served_browsers_are_led_there_and_programs_told() -> None:
    async with open_switched() as (tls, server, _client):
        tls.turn(on=True, admits_plain=False)
        async with server.client() as client:
            page = await client.get("/ui/certificates?q=a%20b", headers=PAGE)
            assert page.status_code == 307
            assert page.headers["Location"] == f"https://{server.address}/ui/certificates?q=a%20b"
            programs: tuple[dict[str, Any], ...] = (
                {"method": "GET", "url": "/api/v1/token", "headers": ADMIN},
                {"method": "POST", "url": "/ui/login", "headers": PAGE, "data": {"secret": "admin"}},
                {"method": "GET", "url": "/ui/", "headers": PAGE | {"X-Forwarded-Proto": "https"}},  # no endless circle
                {"method": "GET", "url": "/metrics"},
            )
            for request in programs:
                answer = await client.request(**request)
                assert (answer.status_code, answer.json()["type"]) == (400, "/problems/needs-tls"), request
                assert "use https:// in the URL, also in the settings of any reverse proxy" in answer.json()["detail"]
                assert answer.headers["Connection"] == "close"
            challenge = await client.get("/.well-known/acme-challenge/x")  # CAs come without TLS
            assert challenge.json()["type"] == "/problems/challenge-not-found"
            crl = await client.get("/crl/00.crl")  # and so do clients that download a CRL
            assert (crl.status_code, "key identifier" in crl.text) == (404, True)


async def test_cas_get_their_answers_also_where_clients_need_a_certificate(tmp_path: Path) -> None:
    """Otherwise renewals end on the day on which somebody asks clients for one."""
    trustme.CA().cert_pem.write_to_path(str(tmp_path / "clients.pem"))
    tls = ServerTlsManager(Flags(), TlsConfig(secret=bytes(32), client_ca_file=tmp_path / "clients.pem"), ["127.0.0.1"])
    async with open_api() as api, serving(api.app, tls=tls) as server, httpx.AsyncClient(timeout=SOON) as client:
        answer = await client.get(f"http://{server.address}/.well-known/acme-challenge/x")
        assert answer.json()["type"] == "/problems/challenge-not-found"
        answer = await client.get(f"http://{server.address}/metrics")
        assert answer.json()["type"] == "/problems/needs-tls"


async def test_a_client_with_tls_is_not_answered_in_http_where_there_is_none() -> None:
    async with open_server() as server:
        with structlog.testing.capture_logs() as lines:
            for _ in range(3):
                stream = await server.connect()
                client = trio.SSLStream(stream, ssl.create_default_context(), server_hostname="localhost")
                with pytest.raises(trio.BrokenResourceError):
                    await client.do_handshake()
        told = [line for line in lines if "TLS connection refused" in line["event"]]
        assert [line["client"] for line in told] == ["127.0.0.1"]


@pytest.mark.parametrize("tls", [False, True])
async def test_who_says_nothing_holds_up_no_stop(tls: bool) -> None:
    async with open_switched() as (switch, _, _), open_api() as api:
        switch.turn(on=tls, admits_plain=True)
        async with serving(api.app, tls=switch, limits=ConnectionTimeouts(header=600, drain=600)) as server:
            silent, known = await server.connect(), await server.connect()
            await known.send_all(HEALTH)
            await read_head(known)
            server.stopping.set()
            assert await closed_by_server(silent) == b""
            with trio.fail_after(SOON):
                await server.stopped.wait()


async def test_who_says_nothing_is_cut() -> None:
    async with open_server(ConnectionTimeouts(header=QUICK)) as server:
        assert await closed_by_server(await server.connect()) == b""


async def test_a_balancer_that_only_looks_whether_the_port_is_open_leaves_the_log_alone() -> None:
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
