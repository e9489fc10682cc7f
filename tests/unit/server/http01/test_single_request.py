"""One GET request on its own connection, to a server on loopback."""

from __future__ import annotations

import ssl
from contextlib import suppress

import httpx
import pytest
import trio

from acme_manager.common.util.concurrency import unwrap_single_exception
from acme_manager.server.http01.single_request import SingleResponse, send_single_request
from tests.support.tls import server_context

NAME = "shop.example.com"
OK = b"HTTP/1.1 200 OK\r\n"


async def request(response: bytes, scheme: str = "http", tls: ssl.SSLContext | None = None) -> SingleResponse:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    url = httpx.URL(f"{scheme}://{NAME}:{listener.socket.getsockname()[1]}/token")

    async def respond() -> None:
        connection = await listener.accept()
        stream = trio.SSLStream(connection, tls, server_side=True, https_compatible=True) if tls else connection
        async with stream:
            with suppress(trio.BrokenResourceError):
                await stream.receive_some()
                await stream.send_all(response)

    with unwrap_single_exception():
        async with listener, trio.open_nursery() as nursery:
            nursery.start_soon(respond)
            result = await send_single_request(url, "127.0.0.1", {}, connect_timeout=60, max_body_bytes=4)
    return result


@pytest.mark.parametrize(
    ("response", "body"),
    [
        (OK + b"Content-Length: 4\r\n\r\nbody", b"body"),
        (OK + b"Transfer-Encoding: chunked\r\n\r\n2\r\nbo\r\n2\r\ndy\r\n0\r\n\r\n", b"body"),
        (b"HTTP/1.0 200 OK\r\n\r\nbody", b"body"),
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK + b"Content-Length: 4\r\n\r\nbody", b"body"),
        (OK + b"Content-Length: 1000000\r\n\r\ntoo long", b""),
    ],
)
async def test_body_is_read_up_to_its_limit(response, body):
    result = await request(response)
    assert (result.status, result.body) == (200, body)


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"", "the connection was closed without an answer"),
        (OK + b"Content-Length: 4\r\n\r\nbo", "the connection was closed before the end of the response"),
        (b"HTTP/2.0 200 OK\r\n\r\n", "the response is not HTTP/1.1"),
        (OK + b"secret without a colon\r\n\r\n", "the response is not HTTP/1.1"),
    ],
)
async def test_invalid_response_is_explained_and_not_quoted(response, message):
    with pytest.raises(httpx.RemoteProtocolError, match=f"^{message}$"):
        await request(response)


async def test_https_request_sends_the_name_and_accepts_any_certificate():
    tls = server_context("other.example.com")
    server_names = []
    tls.sni_callback = lambda _connection, name, _context: server_names.append(name)
    result = await request(OK + b"Content-Length: 4\r\n\r\nbody", "https", tls)
    assert (result.body, server_names) == (b"body", [NAME])


async def test_port_without_tls_is_not_a_closed_port():
    with pytest.raises(httpx.ReadError, match="it does not speak TLS"):
        await request(b"HTTP/1.1 400 Bad Request\r\n\r\n", "https")
