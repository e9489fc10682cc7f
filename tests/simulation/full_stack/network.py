"""The simulated network: gossip and HTTP between hosts, with latency, and with ports that can be blocked."""

from __future__ import annotations

import contextvars
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any

import attrs
import httpx
import trio

from acme_manager.server.ring.types import Address
from tests.fakes.network import MemoryNetwork, NetworkConditions

GOSSIP_PORT = 7946
API_PORT = 8989
STORAGE_PORT = 8200
ALL_PORTS = (GOSSIP_PORT, API_PORT, STORAGE_PORT)
CLIENT_HOST = "192.0.2.200"  # reaches every node, whichever ports are blocked
_SOURCE_PORT = 50000
_RETRANSMISSION_SECONDS = 0.2


@attrs.define(eq=False)
class Process:
    """One run of a node, from its start to its exit. After a crash, its remaining tasks can't reach the network."""

    host: str
    has_crashed: bool = False
    cancel_scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    stopping: trio.Event = attrs.field(factory=trio.Event)
    exited: trio.Event = attrs.field(factory=trio.Event)


current_process = contextvars.ContextVar[Process | None]("current_process", default=None)


@attrs.define(eq=False)
class Exchange:
    """A request that has reached a server. If it finishes without a response, the connection was reset."""

    request: httpx.Request
    client_host: str
    response: httpx.Response | None = None
    finished: trio.Event = attrs.field(factory=trio.Event)
    client_disconnected: trio.Event = attrs.field(factory=trio.Event)
    # An event stream counts as finished once its head is sent. An empty chunk ends the body.
    chunk_sender: trio.MemorySendChannel[bytes] | None = None
    chunks: trio.MemoryReceiveChannel[bytes] | None = None

    def close(self) -> None:
        """Close the server's side of the connection."""
        self.finished.set()
        if self.chunk_sender is not None:
            self.chunk_sender.close()


ExchangeHandler = Callable[[Exchange], Awaitable[None]]


@attrs.define(eq=False)
class _Listener:
    nursery: trio.Nursery
    context: contextvars.Context  # of the server, so that a handler inherits nothing from its client
    handler: ExchangeHandler
    open_exchanges: list[Exchange] = attrs.field(factory=list)

    def accept(self, exchange: Exchange) -> None:
        self.open_exchanges.append(exchange)
        self.context.copy().run(self.nursery.start_soon, self._handle, exchange)

    async def _handle(self, exchange: Exchange) -> None:
        try:
            await self.handler(exchange)
        finally:
            self.open_exchanges.remove(exchange)
            exchange.close()


class Network(MemoryNetwork):
    """Adds HTTP and blocked ports to the in-memory gossip network."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__(rng, NetworkConditions(delay=0.0005, jitter=0.002))
        self._blocks = Counter[Address]()
        self._listeners: dict[Address, _Listener] = {}

    @contextmanager
    def block(self, host: str, *ports: int) -> Iterator[None]:
        """Drop all traffic from and to a host that uses one of the ports, until the block ends."""
        addresses = [(host, port) for port in ports]
        self._blocks.update(addresses)
        try:
            yield
        finally:
            self._blocks.subtract(addresses)

    def is_cut(self, source: Address, to: Address) -> bool:
        """Return whether traffic to a service is dropped."""
        process = current_process.get()
        if process is not None and process.has_crashed:
            return True
        if source[0] == CLIENT_HOST:
            return False
        return self._blocks[source[0], to[1]] > 0 or self._blocks[to] > 0

    def close_ports(self, host: str) -> None:
        """Close a host's ports and reset its connections, as the kernel does when a process is killed."""
        gossip_transport = self.end((host, GOSSIP_PORT))
        if gossip_transport is not None:
            gossip_transport.close()
        listener = self._listeners.pop((host, API_PORT), None)
        for exchange in listener.open_exchanges if listener else ():
            exchange.close()

    @asynccontextmanager
    async def listen(self, address: Address, handler: ExchangeHandler) -> AsyncIterator[trio.CancelScope]:
        """Accept HTTP requests while the block runs, and then wait for the handlers. Yields the handlers' scope."""
        async with trio.open_nursery() as nursery:
            listener = _Listener(nursery, contextvars.copy_context(), handler)
            self._listeners[address] = listener
            try:
                yield nursery.cancel_scope
            finally:
                if self._listeners.get(address) is listener:
                    del self._listeners[address]

    async def send_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request from the current process, or else from the client host. Raises httpx.TransportError."""
        process = current_process.get()
        source = (process.host if process else CLIENT_HOST, _SOURCE_PORT)
        server = (request.url.host, request.url.port or 0)
        timeouts = request.extensions.get("timeout", {})
        await request.aread()
        with trio.move_on_after(timeouts.get("connect") or math.inf) as connecting:
            await self._transmit(source, server)
        if connecting.cancelled_caught:
            raise httpx.ConnectTimeout("")
        if server not in self._listeners:
            raise httpx.ConnectError("Connection refused")
        exchange = Exchange(request, source[0])
        self._listeners[server].accept(exchange)

        def disconnect() -> None:
            if not self.is_cut(source, server):
                exchange.client_disconnected.set()

        with ExitStack() as cleanup:
            cleanup.callback(disconnect)
            with trio.move_on_after(timeouts.get("read") or math.inf):
                await exchange.finished.wait()
                response = exchange.response  # a crashed server's handler may still set a response later
                await self._transmit(source, server)
                if response is None:
                    raise httpx.ReadError("Connection reset by peer")
                if exchange.chunks is not None:
                    transmit = partial(self._transmit, source, server)
                    response.stream = _StreamedBody(exchange.chunks, transmit, timeouts["read"], cleanup.pop_all())
                return response
        raise httpx.ReadTimeout("")

    async def _transmit(self, source: Address, server: Address) -> None:
        """Wait for as long as TCP needs to deliver data in either direction."""
        await trio.sleep(self._delay())
        while self.is_cut(source, server):  # noqa: ASYNC110 TCP retransmits periodically
            await trio.sleep(_RETRANSMISSION_SECONDS)


@attrs.define(eq=False)
class _StreamedBody(httpx.AsyncByteStream):
    _chunks: trio.MemoryReceiveChannel[bytes]
    _transmit: Callable[[], Awaitable[None]]
    _read_timeout: float
    _cleanup: ExitStack

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while chunk := await self._receive_chunk():
            yield chunk

    async def _receive_chunk(self) -> bytes:
        with trio.move_on_after(self._read_timeout):
            chunk = await anext(self._chunks, None)
            await self._transmit()
            if chunk is None:
                raise httpx.ReadError("Connection reset by peer")
            return chunk
        raise httpx.ReadTimeout("")

    async def aclose(self) -> None:
        self._cleanup.close()


class HttpTransport(httpx.AsyncBaseTransport):
    """Sends HTTP requests over a Network. Accepts and ignores the arguments of the transports that it replaces."""

    def __init__(self, network: Network, *_arguments: object, **_options: object) -> None:
        self._network = network

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        return await self._network.send_request(request)


async def call_asgi_app(app: Any, exchange: Exchange) -> None:
    """Pass a request to an ASGI application, which learns of a disconnect as it would from the HTTP server."""
    request = exchange.request
    path, _, query = request.extensions.get("target", request.url.raw_path).partition(b"?")
    scope = {
        "type": "http",
        "asgi": {"spec_version": "2.1", "version": "3.0"},
        "http_version": "1.1",
        "method": request.method,
        "scheme": "http",
        "path": httpx.URL(path.decode()).path,
        "raw_path": path,
        "query_string": query,
        "root_path": "",
        "headers": [(name.lower(), value) for name, value in request.headers.raw],
        "client": (exchange.client_host, _SOURCE_PORT),
        "server": (request.url.host, request.url.port),
        "extensions": {},
        "state": {},
    }
    unread_events = [{"type": "http.request", "body": request.content, "more_body": False}]

    async def receive() -> dict[str, Any]:
        if unread_events:
            return unread_events.pop()
        await exchange.client_disconnected.wait()
        return {"type": "http.disconnect"}

    await app(scope, receive, partial(_collect_response, exchange, []))


async def _collect_response(exchange: Exchange, events: list[dict[str, Any]], event: dict[str, Any]) -> None:
    if exchange.chunk_sender is not None:
        with suppress(trio.ClosedResourceError):  # the server has crashed
            exchange.chunk_sender.send_nowait(event["body"])
        return
    if (b"content-type", b"text/event-stream") in event.get("headers", ()):
        exchange.chunk_sender, exchange.chunks = trio.open_memory_channel(math.inf)
        exchange.response = httpx.Response(event["status"], headers=event["headers"], stream=httpx.AsyncByteStream())
        exchange.finished.set()
        return
    events.append(event)
    if event["type"] == "http.response.body" and not event.get("more_body"):
        head, *chunks = events
        body = httpx.ByteStream(b"".join(chunk.get("body", b"") for chunk in chunks))
        exchange.response = httpx.Response(head["status"], headers=head["headers"], stream=body)
        exchange.finished.set()
