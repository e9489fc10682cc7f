"""Tests the HTTP transports: routing through proxies, connection reuse, response parsing and errors."""

from __future__ import annotations

import shutil
import ssl
import traceback
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import attrs
import httpx
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.net.transport import DirectHttpTransport, ProxyAwareHttpTransport, read_response_body


@attrs.define
class RecordingServer:
    """A local HTTP server that records requests. It also acts as a proxy for any address."""

    url: str
    request_heads: list[bytes] = attrs.field(factory=list)
    connections: int = 0
    closed_connections: int = 0


@asynccontextmanager
async def recording_server(
    answer: bytes = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
) -> AsyncIterator[RecordingServer]:
    async def serve(stream: trio.SocketStream) -> None:
        server.connections += 1
        async with stream:
            with suppress(trio.BrokenResourceError):
                while head := bytes(await stream.receive_some(65536)):
                    server.request_heads.append(head)
                    await stream.send_all(answer)
        server.closed_connections += 1

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        server = RecordingServer(f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        yield server
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def one_shot_server(answer: bytes, step: int = 1000) -> AsyncIterator[str]:
    """Run a server that sends the response in pieces of `step` bytes, and then closes the connection."""

    async def serve(stream: trio.SocketStream) -> None:
        async with stream:
            await stream.receive_some(65536)
            for start in range(0, len(answer), step):
                await stream.send_all(answer[start : start + step])

    async with trio.open_nursery() as nursery:
        listeners = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        yield f"http://127.0.0.1:{listeners[0].socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def connections(environ: Mapping[str, str]) -> AsyncIterator[httpx.AsyncClient]:
    transport = ProxyAwareHttpTransport(
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), environ, max_connections=2, idle_timeout=5
    )
    async with httpx.AsyncClient(transport=transport) as client:
        yield client


async def test_proxy_is_selected_per_request() -> None:
    async with recording_server() as server, recording_server() as proxy:
        environ = {"HTTP_PROXY": proxy.url, "NO_PROXY": "10.0.0.0/8"}
        async with connections(environ) as client:
            secret = {"Authorization": "Bearer hush"}
            assert (await client.get(f"{server.url}/a", headers=secret)).text == "ok"
            assert (await client.get("http://acme.test/b")).text == "ok"
            assert (await client.get(f"{server.url}/c", headers=secret)).text == "ok"
        assert [head.split()[1] for head in server.request_heads] == [b"/a", b"/c"]
        assert [head.split()[1] for head in proxy.request_heads] == [b"http://acme.test/b"]
        assert b"hush" not in b"".join(proxy.request_heads)


@pytest.mark.parametrize(("max_age", "needed"), [(600, 1), (0, 3)])
async def test_connection_is_reused_until_maximum_age(max_age: float, needed: int) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    transport = ProxyAwareHttpTransport(tls, {}, max_connections=1, idle_timeout=600, max_age=max_age)
    async with recording_server() as server, httpx.AsyncClient(transport=transport) as client:
        for _ in range(3):
            await client.get(server.url)
        assert server.connections == needed


async def test_idle_connections_are_closed_during_other_requests(mock_clock: MockClock) -> None:
    transport = DirectHttpTransport(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), max_connections=5, idle_timeout=5)
    async with recording_server() as server, httpx.AsyncClient(transport=transport) as client:
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(client.get, server.url)
        for _ in range(2):
            mock_clock.jump(3)
            await client.get(server.url)
        await wait_all_tasks_blocked()
        assert (server.connections, server.closed_connections) == (3, 2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_cancellation_at_any_step_loses_no_connection(scheme: str) -> None:
    async def cancel_after(steps: int, scope: trio.CancelScope) -> None:
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        scope.cancel()

    transport = DirectHttpTransport(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), max_connections=1, idle_timeout=0)
    async with (
        recording_server() as server,
        recording_server(b"") as silent_server,
        httpx.AsyncClient(transport=transport) as client,
    ):
        for steps in range(25):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.get, silent_server.url.replace("http", scheme))
                nursery.start_soon(client.get, silent_server.url.replace("http", scheme))
                await cancel_after(steps, nursery.cancel_scope)
        with trio.fail_after(30):
            assert (await client.get(server.url)).text == "ok"
        await wait_all_tasks_blocked()
        assert silent_server.closed_connections == silent_server.connections > 0


async def test_socket_with_a_long_path_is_reached_after_its_folder_is_replaced(tmp_path: Path) -> None:
    async def respond(stream: trio.SocketStream) -> None:
        await stream.receive_some(65536)
        await stream.send_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nok")

    folder = tmp_path / ("long" * 30)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    transport = DirectHttpTransport(tls, max_connections=1, idle_timeout=5, socket_path=folder / "api.sock")
    async with httpx.AsyncClient(transport=transport) as client:
        for _ in range(2):
            with pytest.raises(httpx.ConnectError, match="No such file"):
                await client.get("http://storage")
            folder.mkdir()
            with trio.socket.socket(trio.socket.AF_UNIX) as socket:
                await socket.bind(str(tmp_path / "api.sock"))
                socket.listen()
                (tmp_path / "api.sock").rename(folder / "api.sock")
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(trio.serve_listeners, respond, [trio.SocketListener(socket)])
                    assert (await client.get("http://storage")).text == "ok"
                    nursery.cancel_scope.cancel()
            shutil.rmtree(folder)


async def test_a_proxy_that_can_not_be_used_concerns_only_the_requests_that_need_it() -> None:
    async with recording_server() as server, connections({"all_proxy": "socks5://127.0.0.1:1"}) as client:
        assert (await client.get(server.url)).text == "ok"
        with pytest.raises(httpx.ProxyError, match=r"^all_proxy specifies a SOCKS proxy"):
            await client.get("http://acme.test")


async def test_server_without_tls_is_distinguished_from_a_broken_handshake() -> None:
    async with recording_server() as server, connections({}) as client:
        with pytest.raises(httpx.ConnectError, match="it does not speak TLS"):
            await client.get(server.url.replace("http:", "https:"))


@pytest.mark.parametrize("proxied", [False, True])
async def test_a_header_that_can_not_be_sent_is_not_quoted(*, proxied: bool) -> None:
    headers = {"X-Vault-Token": "hush\nhush"}
    async with recording_server() as server, connections({"http_proxy": server.url}) as client:
        with pytest.raises(httpx.LocalProtocolError, match="a header has characters that can't be sent") as caught:
            await client.get("http://acme.test" if proxied else server.url, headers=headers)
        assert "hush" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("response", "body"),
    [
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2;x\r\nde\r\n0\r\nX: 1\r\n\r\n", b"abcde"),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nabcde", b"abcde"),
        (
            b"HTTP/1.1 103 Early Hints\r\nLink: </x.css>; rel=preload\r\n\r\n" * 2
            + b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nabcde",
            b"abcde",
        ),
        (b"HTTP/1.1 200 OK\r\n\r\nabcde", b"abcde"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\nabcde", None),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\nConnection: close\r\n\r\nabcde", None),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n", None),
        (b"HTTP/1.1 200 OK\r\nContent-", None),
    ],
)  # fmt: skip
@pytest.mark.parametrize("step", [1, 7, 1000])
async def test_response_is_read_in_any_pieces_and_truncation_is_detected(
    response: bytes, body: bytes | None, step: int
) -> None:
    async with one_shot_server(response, step) as url, connections({}) as client:
        if body is None:
            with pytest.raises(httpx.RemoteProtocolError, match="the connection was closed"):
                await client.get(url)
        else:
            assert (await client.get(url)).content == body


async def test_chunk_longer_than_its_declared_size_is_refused() -> None:
    response = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabcdef\r\n0\r\n\r\n"
    async with one_shot_server(response) as url, connections({}) as client:
        with pytest.raises(httpx.RemoteProtocolError, match="longer than its declared size"):
            await client.get(url)


async def test_a_server_may_refuse_a_long_request_before_it_has_read_it() -> None:
    async with (
        one_shot_server(b"HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno") as url,
        connections({}) as client,
    ):
        for _ in range(2):
            assert (await client.post(url, content=bytes(16 * 1024 * 1024))).status_code == 413


async def test_lost_connection_is_reported_with_its_cause() -> None:
    async with one_shot_server(b"") as url, connections({}) as client:
        with pytest.raises(httpx.TransportError, match=r"Connection reset by peer|closed without an answer"):
            await client.post(url, content=bytes(16 * 1024 * 1024))


OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"SSH-2.0-OpenSSH_9.2\r\n\r\n", "is not HTTP/1.1"),
        (b"HTTP/2.0 200 OK\r\n\r\n", "is not HTTP/1.1"),
        (OK + b"no colon\r\n\r\n", "is not HTTP/1.1"),
        (OK + b"X-Token: hush\0\r\n\r\n", "is not HTTP/1.1"),
        (OK + b"Location: /order\rX: 1\r\n\r\n", "is not HTTP/1.1"),
        (OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", "invalid Content-Length"),
        (OK + b"Content-Length: -1\r\n\r\n", "invalid Content-Length"),
        (OK + b"Transfer-Encoding: gzip, chunked\r\n\r\n", "or Transfer-Encoding"),
        pytest.param(OK + b"X: " + b"a" * 100 * 1024, "headers that are too long", id="long head"),
        (CHUNKED + b"0x10\r\n", "invalid chunk"),
    ],
)
async def test_malformed_response_is_rejected_without_quoting_it(response, message):
    async with one_shot_server(response, len(response)) as url, connections({}) as client:
        with pytest.raises(httpx.RemoteProtocolError, match=message) as caught:
            await client.get(url)
    assert "hush" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("method", "response", "reusable"),
    [
        ("GET", OK + b"Content-Length: 2\r\n\r\nok", True),
        ("GET", CHUNKED + b"2\r\nok\r\n0\r\n\r\n", True),
        ("HEAD", OK + b"Content-Length: 2\r\n\r\n", True),
        ("DELETE", b"HTTP/1.1 204 No Content\r\n\r\n", True),
        ("GET", OK + b"Content-Length: 2\r\nConnection: close\r\n\r\nok", False),
        ("GET", OK + b"Content-Length: 2\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", False),
        ("GET", OK + b"Content-Length: 2\r\n\r\nok and more", False),
        ("GET", b"HTTP/1.0 200 OK\r\nContent-Length: 2\r\n\r\nok", False),
    ],
)
async def test_connection_is_reused_only_after_an_unambiguous_response(method, response, reusable):
    async with recording_server(response) as server, connections({}) as client:
        for _ in range(2):
            await client.request(method, server.url)
        assert server.connections == (1 if reusable else 2)


async def test_body_over_the_limit_is_dropped_without_waiting_for_more():
    transport = DirectHttpTransport(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), max_connections=1, idle_timeout=5)
    async with recording_server() as server, transport:
        for limit, body in ((1, None), (2, b"ok")):
            response = await transport.handle_async_request(httpx.Request("GET", server.url))
            assert await read_response_body(response, limit) == body


async def test_preamble_precedes_the_tls_handshake():
    tls = create_unverified_tls_context()
    transport = DirectHttpTransport(tls, max_connections=1, idle_timeout=0, preamble=b"PROXY UNKNOWN\r\n")
    async with recording_server() as server, httpx.AsyncClient(transport=transport) as client:
        with pytest.raises(httpx.ConnectError):
            await client.get(server.url.replace("http:", "https:"))
        assert server.request_heads[0].startswith(b"PROXY UNKNOWN\r\n")


async def test_whitespace_around_a_header_value_is_removed():
    async with recording_server() as server, connections({}) as client:
        await client.get(server.url, headers={"X-Vault-Token": " token "})
        assert b"\r\nX-Vault-Token: token\r\n" in server.request_heads[0]
