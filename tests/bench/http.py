"""Measures the client's cost of a small request over a keep-alive TLS connection, compared with httpx alone."""

from __future__ import annotations

import socket
import ssl
import threading
import time

import h11
import httpx
import trio

from acme_manager.common.net.transport import DirectHttpTransport, read_response_body
from tests.bench.figures import ratio, say, spread, table
from tests.support.tls import client_context, server_context

_REQUESTS = 2000  # in each round
_BODY = b"x" * 900  # a signed request of an order
_FIELDS = [(b"Host", b"ca.test"), (b"Content-Type", b"application/jose+json"), (b"Content-Length", b"900")]
_HEAD = (
    b"HTTP/1.1 200 OK\r\nServer: nginx\r\nDate: Tue, 22 Dec 2026 12:00:00 GMT\r\nContent-Type: application/json\r\n"
    b"Content-Length: 700\r\nReplay-Nonce: 5a1c0f5e8ab24b2f9d\r\nCache-Control: public, max-age=0, no-cache\r\n"
    b'Link: <https://ca.test/directory>;rel="index"\r\nStrict-Transport-Security: max-age=604800\r\n\r\n'
)
_RESPONSE = _HEAD + b"y" * 700


async def bench_http(rounds: int) -> None:
    """Print the CPU time of whole requests, and that of nothing but writing and reading their octets."""
    say(f"http: {_REQUESTS} requests in each round, one after the other")
    transports = {
        "a request": lambda: DirectHttpTransport(client_context(), max_connections=1, idle_timeout=60),
        "the same without our limits and messages": lambda: httpx.AsyncHTTPTransport(verify=client_context()),
    }
    parsers = {"of a request, reading and writing with h11": _with_h11}
    seen: dict[str, list[float]] = {label: [] for label in (*transports, *parsers)}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(
            target=_serve, args=(listener, server_context(), rounds * len(transports)), daemon=True
        ).start()
        for _ in range(rounds):
            for label, make in transports.items():
                seen[label].append(await _ask(make(), listener.getsockname()[1]))
            for label, parse in parsers.items():
                seen[label].append(parse())
    ours = seen["a request"]
    rows = [(label, spread(times, 3), ratio(times, ours, 2)) for label, times in seen.items()]
    say(table([("", "CPU ms", "times a request"), *rows]))


async def _ask(transport: httpx.AsyncBaseTransport, port: int) -> float:
    """Return the milliseconds of this thread for each request."""
    async with transport:
        began = time.thread_time()
        for _ in range(_REQUESTS):
            request = httpx.Request("POST", f"https://127.0.0.1:{port}/order", headers=_FIELDS, content=_BODY)
            with trio.fail_after(60):
                assert await read_response_body(await transport.handle_async_request(request), 1000)
        return (time.thread_time() - began) / _REQUESTS * 1000


def _serve(listener: socket.socket, context: ssl.SSLContext, connections: int) -> None:
    for _ in range(connections):
        with context.wrap_socket(listener.accept()[0], server_side=True, suppress_ragged_eofs=True) as stream:
            arrived = b""
            while octets := stream.recv(65536):
                arrived += octets
                if arrived.endswith(b"\r\n\r\n" + _BODY):
                    arrived = b""
                    stream.sendall(_RESPONSE)


def _with_h11() -> float:
    connection = h11.Connection(h11.CLIENT)
    began = time.thread_time()
    for _ in range(_REQUESTS):
        for event in (
            h11.Request(method="POST", target=b"/order", headers=_FIELDS),
            h11.Data(data=_BODY),
            h11.EndOfMessage(),
        ):
            connection.send(event)
        connection.receive_data(_RESPONSE)
        while type(connection.next_event()) is not h11.EndOfMessage:
            pass
        connection.start_next_cycle()
    return (time.thread_time() - began) / _REQUESTS * 1000
