from __future__ import annotations

import ssl
from contextlib import suppress
from datetime import UTC, datetime

import pytest
import trio
import trustme
from trio.testing import MockClock

from acme_manager.common.net.errors import CLIENT_CERTIFICATE_REQUIRED_MESSAGE, describe_connection_error
from acme_manager.server.http_server.tls.handshake import (
    TlsHandshakeFailed,
    _HandshakeRateLimiter,
    accept_tls_handshake,
)

QUICK = 0.3  # seconds; the limit under test
SOON = 60.0
PAST = datetime(2020, 1, 1, tzinfo=UTC)


@pytest.fixture
def context() -> ssl.SSLContext:
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("a.test").configure_cert(server_context)
    return server_context


class Client:
    """A TLS client that does one step at a time."""

    def __init__(self) -> None:
        trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        trust.check_hostname, trust.verify_mode = False, ssl.CERT_NONE
        self._there, self._back = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = trust.wrap_bio(self._back, self._there)

    def step(self, received: bytes = b"") -> bytes:
        self._back.write(received)
        with suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        return self._there.read()


def connected() -> tuple[trio.SocketStream, trio.SocketStream]:
    here, there = trio.socket.socketpair()
    return trio.SocketStream(here), trio.SocketStream(there)


async def test_client_hello_queued_at_busy_server_is_served(context: ssl.SSLContext, forward_clock: MockClock) -> None:
    (stream, there), client = connected(), Client()

    async def serve() -> None:
        await accept_tls_handshake(there, context, SOON)

    with trio.fail_after(10 * SOON):
        async with stream, there, trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            await trio.testing.wait_all_tasks_blocked()
            stream.socket._sock.send(client.step())  # simulate a busy server, which does not run before the timeout
            forward_clock.jump(2 * SOON)
            reply = await stream.receive_some()
            await trio.testing.wait_all_tasks_blocked()
            stream.socket._sock.send(client.step(reply))
            forward_clock.jump(2 * SOON)


@pytest.mark.parametrize("whole", [0, 10, 100])
async def test_incomplete_client_hello_times_out(context: ssl.SSLContext, whole: int) -> None:
    (stream, there), hello = connected(), Client().step()

    async def drip() -> None:
        await stream.send_all(hello[:whole])
        for byte in hello[whole:]:
            await trio.sleep(QUICK / 10)
            await stream.send_all(bytes([byte]))

    with trio.fail_after(SOON):
        async with stream, there, trio.open_nursery() as nursery:
            nursery.start_soon(drip)
            with pytest.raises(TlsHandshakeFailed):
                await accept_tls_handshake(there, context, QUICK)
            nursery.cancel_scope.cancel()


async def test_handshake_is_skipped_for_disconnected_client(context: ssl.SSLContext) -> None:
    seen = list[object]()
    context.sni_callback = lambda *hello: seen.append(hello)

    async def serve() -> None:
        with pytest.raises(TlsHandshakeFailed):
            await accept_tls_handshake(there, context, SOON)

    for goes in (True, False):
        stream, there = connected()
        async with stream, there, trio.open_nursery() as nursery:
            await stream.send_all(Client().step())
            if goes:
                await stream.aclose()
            nursery.start_soon(serve)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert len(seen) == (not goes)


@pytest.mark.parametrize(
    ("ends", "expected_message"),
    [(None, CLIENT_CERTIFICATE_REQUIRED_MESSAGE), (PAST, "it refuses the client certificate, which has expired")],
)
async def test_client_gets_certificate_required_alert(
    context: ssl.SSLContext, ends: datetime | None, expected_message: str
) -> None:
    context.verify_mode, clients = ssl.CERT_REQUIRED, trustme.CA()
    clients.configure_trust(context)
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trust.check_hostname, trust.verify_mode = False, ssl.CERT_NONE
    if ends:
        clients.issue_cert("client.test", not_after=ends).configure_cert(trust)
    stream, there = connected()

    async def serve() -> None:
        with pytest.raises(TlsHandshakeFailed):
            await accept_tls_handshake(there, context, SOON)
        await there.aclose()

    with trio.fail_after(SOON):
        async with stream, trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            with pytest.raises(trio.BrokenResourceError) as caught:
                await trio.SSLStream(stream, trust).receive_some()
    assert describe_connection_error(caught.value) == expected_message


async def test_newest_queued_handshake_runs_first() -> None:
    turns, served, scopes = _HandshakeRateLimiter(), list[int](), [trio.CancelScope() for _ in range(5)]

    async def wait(number: int) -> None:
        with scopes[number]:
            await turns.wait_for_turn()
            served.append(number)

    turns._free_slots = 0  # all handshake slots are in use
    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(wait, number)
            await trio.testing.wait_all_tasks_blocked()
        scopes[3].cancel()
        await trio.testing.wait_all_tasks_blocked()
        turns._release_slot()
    assert (served, turns._free_slots) == ([4, 2, 1, 0], 1)
