"""A reverse proxy that injects faults in front of a CA or storage server.

The proxy forwards the Host header, so a server that builds its URLs from it (Pebble does) keeps clients at the proxy. A
fault applies to requests whose line, such as `POST /order-plz`, matches a pattern. All other requests pass through.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle
from typing import Protocol

import attrs
import httpx
import trio

from acme_manager.common.net.transport import DirectHttpTransport, parse_url, read_response_body
from acme_manager.common.util.concurrency import run_in_background
from tests.support import tls
from tests.support.network_location import here
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS

Headers = tuple[tuple[bytes, bytes], ...]
_REQUEST_LINE = re.compile(r"(\S+) (\S+) HTTP/1\.[01]")
_HOP_BY_HOP = {b"connection", b"keep-alive", b"transfer-encoding", b"content-length", b"upgrade"}
_BROKEN = (
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    httpx.TransportError,
)
_TIMEOUT_EXTENSION = {"timeout": dict.fromkeys(("connect", "read", "write", "pool"), WAIT_TIMEOUT_SECONDS)}


class HungUp(Exception):
    """Raised by a fault to close the client's connection without an answer."""


@attrs.frozen(kw_only=True)
class Request:
    """A client's HTTP request. `line` is `METHOD /target`."""

    method: str
    target: str
    headers: Headers
    body: bytes = attrs.field(repr=False)

    @property
    def line(self) -> str:
        """The text that fault patterns are matched against."""
        return f"{self.method} {self.target}"


@attrs.frozen(kw_only=True)
class Reply:
    """An HTTP response. With `cut`, the connection closes after that many bytes of the body."""

    status: int
    headers: Headers = ()
    body: bytes = b""
    cut: int | None = None


Forward = Callable[[], Awaitable[Reply]]
Answering = Callable[[Request], Awaitable[Reply]]


class Fault(Protocol):
    """Decides the outcome of one request. `forward()` passes the request to the server."""

    async def apply(self, forward: Forward) -> Reply:
        """Return the reply for the client, or raise HungUp."""
        ...


@attrs.frozen
class Answer:
    """Responds instead of the server, which never receives the request."""

    status: int
    headers: Headers = ()
    body: bytes = b""

    async def apply(self, forward: Forward) -> Reply:
        """Return the configured reply."""
        return Reply(status=self.status, headers=self.headers, body=self.body)


def busy(retry_after: str | None = None) -> Answer:
    """Return a fault that responds with 503, optionally with a Retry-After header."""
    return Answer(503, () if retry_after is None else ((b"Retry-After", retry_after.encode()),))


@attrs.frozen(kw_only=True)
class HangUp:
    """Closes the connection before the request is forwarded, or `after` the server has handled it."""

    after: bool = False

    async def apply(self, forward: Forward) -> Reply:
        """Raise HungUp."""
        if self.after:
            await forward()
        raise HungUp


@attrs.frozen
class Delay:
    """Forwards the request after a delay. `math.inf` simulates a server that never responds."""

    seconds: float = math.inf

    async def apply(self, forward: Forward) -> Reply:
        """Return the server's reply after the delay."""
        await trio.sleep(self.seconds)
        return await forward()


@attrs.frozen(kw_only=True)
class Hold:
    """Holds a request, before or `after` the server handles it, until the test sets `release`."""

    after: bool = False
    reached: trio.Event = attrs.field(factory=trio.Event)
    release: trio.Event = attrs.field(factory=trio.Event)

    async def apply(self, forward: Forward) -> Reply:
        """Return the server's reply once released."""
        reply = await forward() if self.after else None
        self.reached.set()
        await self.release.wait()
        return reply or await forward()


@attrs.frozen
class Cut:
    """Closes the connection after the given number of bytes of the response body."""

    size: int

    async def apply(self, forward: Forward) -> Reply:
        """Return the truncated reply."""
        return attrs.evolve(await forward(), cut=self.size)


@attrs.frozen
class SpoilNonce:
    """Gives the client an anti-replay nonce that the CA will reject."""

    async def apply(self, forward: Forward) -> Reply:
        """Return the server's reply with an invalid Replay-Nonce."""
        reply = await forward()
        headers = tuple((k, b"c3BvaWxlZA" if k.lower() == b"replay-nonce" else v) for k, v in reply.headers)
        return attrs.evolve(reply, headers=headers)


@attrs.define
class _Plan:
    fault: Fault
    pattern: re.Pattern[str]
    left: float


@attrs.define(kw_only=True)
class FaultProxy:
    """A running proxy. `seen` has every request so far, including those that a fault handled.

    `observe` is called with each request that the server has answered, before the client gets the response.
    """

    url: str
    seen: list[Request] = attrs.field(factory=list)
    observe: Callable[[Request, Reply], None] | None = None
    _plans: list[_Plan] = attrs.field(factory=list)

    def plan(self, fault: Fault, *, on: str = "", times: float = 1) -> None:
        """Apply a fault to the next `times` requests whose line matches the regular expression `on`."""
        self._plans.append(_Plan(fault, re.compile(on), times))

    def heal(self) -> None:
        """Remove all planned faults."""
        self._plans.clear()

    def count(self, on: str) -> int:
        """Return the number of matching requests so far."""
        return sum(1 for request in self.seen if re.search(on, request.line))

    async def handle(self, request: Request, forward: Forward) -> Reply:
        """Record a request, and apply the first matching fault."""
        self.seen.append(request)

        async def answered() -> Reply:
            reply = await forward()
            if self.observe is not None:
                self.observe(request, reply)
            return reply

        for plan in self._plans:
            if plan.left > 0 and plan.pattern.search(request.line):
                plan.left -= 1
                return await plan.fault.apply(answered)
        return await answered()


@asynccontextmanager
async def fault_proxy(upstream: str, *, secure: bool | None = None) -> AsyncIterator[FaultProxy]:
    """Start a proxy in front of `upstream`, the base URL of a server whose certificate, if any, is from the test CA.

    The proxy serves TLS if the upstream does, unless `secure` overrides that.
    """
    with_tls = upstream.startswith("https:") if secure is None else secure
    async with (
        _connections() as pool,
        faulty_server(partial(_forward, pool, upstream), secure=with_tls) as proxy,
    ):
        yield proxy


@asynccontextmanager
async def balancer(upstreams: Sequence[str], *, headers: Headers = ()) -> AsyncIterator[FaultProxy]:
    """Start a proxy that gives each request to the next of several servers, with these headers added."""
    turns = cycle(upstreams)
    async with _connections() as pool:

        async def answer(request: Request) -> Reply:
            return await _forward(pool, next(turns), attrs.evolve(request, headers=(*request.headers, *headers)))

        async with faulty_server(answer) as proxy:
            yield proxy


@asynccontextmanager
async def faulty_server(answer: Answering, *, secure: bool = False) -> AsyncIterator[FaultProxy]:
    """Start a server that responds through a function, unless a planned fault applies."""
    address = here().address
    listeners = await trio.open_tcp_listeners(0, host=address)
    host = f"{'localhost' if address == LOOPBACK else address}:{listeners[0].socket.getsockname()[1]}"
    proxy = FaultProxy(url=f"https://{host}" if secure else f"http://{host}")
    async with run_in_background(partial(_serve, proxy, answer, listeners, secure)):
        yield proxy


async def _serve(proxy: FaultProxy, answer: Answering, listeners: list[trio.SocketListener], with_tls: bool) -> None:
    handler = partial(converse, proxy, answer)
    if not with_tls:
        await trio.serve_listeners(handler, listeners)
        return
    context = tls.server_context(here().address)
    await trio.serve_listeners(
        handler, [trio.SSLListener(listener, context, https_compatible=True) for listener in listeners]
    )


async def converse(proxy: FaultProxy, answer: Answering, stream: trio.abc.Stream) -> None:
    """Serve the requests on one connection. Parsing with h11 would double the CPU time."""
    arrived = bytearray()
    try:
        while (request := await _receive(arrived, stream)) is not None:
            await _send(stream, await proxy.handle(request, partial(answer, request)))
            if (b"connection", b"close") in request.headers:
                return
    except (HungUp, *_BROKEN):
        pass  # the client sees a closed connection
    finally:
        await trio.aclose_forcefully(stream)


async def _receive(arrived: bytearray, stream: trio.abc.Stream) -> Request | None:
    """Read the next request, whose body needs a Content-Length.

    Return None at the end of the stream, or if the client doesn't speak HTTP: agents probe all local ports for TLS.
    """
    while (end := re.search(rb"\r?\n\r?\n", arrived)) is None:
        if not (more := await stream.receive_some()):
            return None
        arrived += more
    line, *fields = arrived[: end.start()].decode("latin-1").split("\r\n")
    request_line = _REQUEST_LINE.fullmatch(line)
    if request_line is None:
        return None
    method, target = request_line.groups()
    parts = [field.partition(":") for field in fields]
    headers = tuple((name.lower().encode(), value.strip().encode("latin-1")) for name, _, value in parts)
    headers_by_name = dict(headers)
    assert b"transfer-encoding" not in headers_by_name, line
    whole = end.end() + int(headers_by_name.get(b"content-length", 0))
    while len(arrived) < whole:
        if not (more := await stream.receive_some()):
            return None
        arrived += more
    body = bytes(arrived[end.end() : whole])
    del arrived[:whole]
    return Request(method=method, target=target, headers=headers, body=body)


def _connections() -> DirectHttpTransport:
    """Return a transport that keeps any number of connections open."""
    return DirectHttpTransport(tls.client_context(), max_connections=sys.maxsize, idle_timeout=math.inf)


async def _forward(pool: DirectHttpTransport, upstream: str, request: Request) -> Reply:
    """Forward a request to the server, and return its reply."""
    forwarded = (header for header in request.headers if header[0] not in _HOP_BY_HOP)
    headers = [*forwarded, (b"Content-Length", b"%d" % len(request.body))]
    body, url = httpx.ByteStream(request.body), parse_url(upstream + request.target)
    upstream_request = httpx.Request(request.method, url, headers=headers, stream=body, extensions=_TIMEOUT_EXTENSION)
    upstream_request.read()
    answer = await pool.handle_async_request(upstream_request)
    content = await read_response_body(answer, sys.maxsize)
    fields = tuple((k, v) for k, v in answer.headers.raw if k.lower() not in _HOP_BY_HOP)
    return Reply(status=answer.status_code, headers=fields, body=content or b"")


async def _send(stream: trio.abc.Stream, reply: Reply) -> None:
    length = [(b"Content-Length", b"%d" % len(reply.body))] if reply.status not in {204, 304} else []
    fields = b"".join(b"%s: %s\r\n" % field for field in (*reply.headers, *length))
    await stream.send_all(b"HTTP/1.1 %d \r\n%s\r\n%s" % (reply.status, fields, reply.body[: reply.cut]))
    if reply.cut is not None and reply.cut < len(reply.body):
        raise HungUp
