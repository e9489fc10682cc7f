"""Serves the API on a real socket, backed by an in-memory node or by a fake leader that records requests."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import attrs
import httpx
import trio
from quart import Response, request
from quart_trio import QuartTrio

from acme_manager.common.config.model import Flags
from acme_manager.common.errors import ChallengeNotFound, NotLeader, Unavailable
from acme_manager.server.http_server.app import ApiLimits, ShieldedResponseConnection
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from acme_manager.server.http_server.listener.server import AdditionalTlsListener, run_http_server
from acme_manager.server.http_server.tls.alpn_challenge import ChallengeCertificateLookup
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.fakes.single_node import SingleNode
from tests.unit.server.api.harness import Api, open_api

SOON = 60.0  # seconds; a timeout that is generous enough for a busy machine


@attrs.frozen(kw_only=True)
class Serving:
    url: str
    stopping: trio.Event
    stopped: trio.Event
    streams: list[trio.SocketStream] = attrs.field(factory=list)

    @property
    def address(self) -> str:
        return self.url.partition("//")[2]

    async def connect(self) -> trio.SocketStream:
        """Open a raw TCP connection that is closed when the server stops."""
        host, _, port = self.address.rpartition(":")
        self.streams.append(await trio.open_tcp_stream(host, int(port)))
        return self.streams[-1]

    def client(self, *, verify: ssl.SSLContext | bool = False, **options: Any) -> httpx.AsyncClient:
        return httpx.AsyncClient(base_url=self.url, verify=verify, trust_env=False, timeout=SOON, **options)


async def reject_challenge_lookup(requested_name: str) -> bytes:
    """Raise ChallengeNotFound, like a server without a pending tls-alpn-01 challenge."""
    raise ChallengeNotFound(requested_name)


@attrs.frozen(kw_only=True)
class Server(Serving):
    api: Api


@asynccontextmanager
async def serving(
    app: QuartTrio,
    flags: Flags | None = None,
    limits: ConnectionTimeouts | None = None,
    validation: ChallengeCertificateLookup = reject_challenge_lookup,
    tls: ServerTlsManager | None = None,
    more: Sequence[AdditionalTlsListener] = (),
) -> AsyncIterator[Serving]:
    """Serve on a free port of this machine, unless the flags name another address."""
    flags = flags or Flags()
    if flags.listen_address == Flags().listen_address:
        flags = attrs.evolve(flags, listen_address="127.0.0.1:0")
    stopping, stopped = trio.Event(), trio.Event()

    async def run(*, task_status: trio.TaskStatus[Any]) -> None:  # noqa: ASYNC128 `serve` calls started()
        await run_http_server(
            app,
            flags,
            stopping,
            tls=tls or ServerTlsManager(flags),
            find_challenge_certificate=validation,
            timeouts=limits or ConnectionTimeouts(drain=2),
            additional_listeners=more,
            task_status=task_status,
        )
        stopped.set()

    async with trio.open_nursery() as nursery:
        (url,) = await nursery.start(run)
        server = Serving(url=url, stopping=stopping, stopped=stopped)
        try:
            yield server
        finally:
            for stream in server.streams:
                await trio.aclose_forcefully(stream)
            stopping.set()


@asynccontextmanager
async def open_server(
    limits: ConnectionTimeouts | None = None,
    settings: ApiLimits | None = None,
    *,
    flags: Flags | None = None,
    **api: Any,
) -> AsyncIterator[Server]:
    tls = ServerTlsManager(flags or Flags())
    async with open_api(settings, tls=tls, **api) as opened, serving(opened.app, flags, limits, tls=tls) as served:
        yield Server(
            api=opened, url=served.url, stopping=served.stopping, stopped=served.stopped, streams=served.streams
        )


class Follower(SingleNode):
    """A cluster in which another node is the leader, or no node if `url` is None."""

    def __init__(self, url: str | None = None, write_error: Unavailable | None = None) -> None:
        super().__init__("node-a")
        self.leading, self.url, self.leader_name = False, url, "node-b"
        self.write_error = write_error or NotLeader("no node leads yet")
        self.awaited: list[str] = []
        self.caught_up = trio.Event()
        self.caught_up.set()

    def get_leader_name(self) -> str | None:
        return self.name if self.leading else None if self.url is None else self.leader_name

    def get_leader_url(self) -> str | None:
        return self.url

    def explain_why_not_writable(self) -> Unavailable:
        return self.storage.error or self.write_error

    async def wait_for_stamp(self, stamp: str) -> None:
        self.awaited.append(stamp)
        await self.caught_up.wait()


class Recorder:
    """A fake leader that records requests and returns a configurable response."""

    def __init__(self, answer: Callable[[], Awaitable[Response]] | None = None) -> None:
        self.scopes: list[Any] = []
        self.bodies: list[bytes] = []
        self.app = QuartTrio(__name__, static_folder=None)
        self.app.asgi_http_class = ShieldedResponseConnection
        self.app.config["RESPONSE_TIMEOUT"] = SOON
        self._answer = answer
        self.app.before_request(self._record)

    async def _record(self) -> Response:
        self.scopes.append(request.scope)
        body = await request.get_data(as_text=False)
        assert isinstance(body, bytes)
        self.bodies.append(body)
        return Response(b"{}", 200) if self._answer is None else await self._answer()

    def headers(self, name: str) -> list[bytes]:
        """All values of a header in the latest request."""
        return [value for key, value in self.scopes[-1]["headers"] if key == name.lower().encode()]
