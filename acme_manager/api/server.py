"""Sockets, TLS and lifecycle of the HTTP server, and the URL at which other nodes reach it."""

from __future__ import annotations

import ipaddress
import logging
import ssl
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_network
from math import inf
from socket import MSG_PEEK
from typing import Any
from urllib.parse import urlsplit

import attrs
import msgspec
import structlog
import trio
from hypercorn.config import Config
from hypercorn.typing import ASGIFramework
from quart_trio import QuartTrio

from acme_manager.api.acme_tls import Certificates, Replayed, is_validation, read_hello, show_certificate
from acme_manager.api.hypercorn_connection import Connection, ConnectionTimeouts, Context
from acme_manager.api.proxy_protocol import BEGINNINGS, introduce, read_header
from acme_manager.api.request import NEEDS_TLS, NO_ROOM
from acme_manager.api.tls import Tls
from acme_manager.config.address import LISTEN_ADDRESS, join_host_port, parse_address
from acme_manager.config.flags import without_effect
from acme_manager.config.model import Config as Configuration
from acme_manager.config.model import Flags
from acme_manager.errors import wrong_flag
from acme_manager.net.proxy_config import is_loopback
from acme_manager.ring.settings import RingSettings, keyring
from acme_manager.util.concurrency import lone_error
from acme_manager.util.sockets import open_listeners
from acme_manager.util.systemd import how_to_apply

_log = structlog.get_logger(__name__)

_LONGEST = 4096  # bytes that are looked at; proxies send less, and in one go

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_HANDSHAKE = b"\x16"  # the type of a TLS client's first record (RFC 8446 section 5.1); no method of HTTP begins with it
_NO_TLS = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n"
_NOT_YET = bytes.fromhex("15 0303 0002 02 50")  # a fatal alert: internal_error (RFC 8446 section 6)
_SELDOM = 60.0  # seconds between two log lines about the same


class Seldom:
    """Says when to log what may happen all the time: once a minute."""

    _next = 0.0

    def due(self) -> bool:
        """Return whether to log it."""
        now = time.monotonic()
        if now < self._next:
            return False
        self._next = now + _SELDOM
        return True


@attrs.define(kw_only=True, eq=False, repr=False)
class Listener:
    """A port, and what is served there.

    `context` returns what connections with TLS use, or None if there is no TLS or no certificate yet. Without it, the
    port only shows CAs the certificates that prove names (tls-alpn-01).
    """

    shared: Context
    config: Config
    app: ASGIFramework | None = None
    context: Callable[[], Awaitable[ssl.SSLContext | None]] | None = None
    admits_plain: Callable[[], bool] = lambda: False  # whether requests without TLS are served
    validation: Certificates | None = None
    proxies: tuple[Network, ...] = ()  # whose word about their clients counts
    _unintroduced: Seldom = attrs.field(factory=Seldom, init=False)
    _unknown: Seldom = attrs.field(factory=Seldom, init=False)
    _refused: Seldom = attrs.field(factory=Seldom, init=False)

    async def serve(self, stream: trio.SocketStream) -> None:
        """Serve a connection, which the caller closes. Never raises."""
        with self.shared.counted() as beyond:
            if beyond > self.shared.capacity.spare:
                if self._refused.due():
                    _log.warning(
                        "new connections are refused because this node has reached its connection limit (shown as "
                        "'most'). If that limit is below 5000, raise the open file limit (LimitNOFILE). Otherwise, "
                        "add nodes",
                        most=self.shared.capacity.connections,
                    )
                return
            first = await self._first_byte(stream)
            if first == _HANDSHAKE:
                await self._serve_tls(stream, crowded=beyond > 0)
            elif first:
                await self._run(stream, None, crowded=beyond > 0)

    async def _first_byte(self, stream: trio.SocketStream) -> bytes:
        """Return what a client begins with, after what a proxy says about it. Empty if there is nobody to serve."""
        first = await self.shared.first_byte(stream)
        if first not in BEGINNINGS:
            return first
        with suppress(OSError):  # the client has gone
            header = read_header(await stream.socket.recv(_LONGEST, MSG_PEEK))  # which stays to be read
            address = stream.socket.getpeername()[0]
            if header is None:
                return first
            if any(ipaddress.ip_address(address) in network for network in self.proxies):
                await introduce(stream, header)
                return await self.shared.first_byte(stream)
            if self._unintroduced.due():
                remedy = f"if this client is your proxy, add its IP address to {_PROXIES}{how_to_apply('acme-manager')}"
                _log.warning(
                    "connection refused: the client sent a PROXY protocol header, but is not a trusted proxy",
                    client=address,
                    remedy=remedy,
                )
        return b""

    async def _serve_tls(self, stream: trio.SocketStream, *, crowded: bool) -> None:
        replayed: Any = stream
        if self.validation is not None:
            begun = None
            with trio.move_on_after(self.shared.limits.header), suppress(trio.BrokenResourceError):
                begun = await read_hello(stream)
            if begun is None:
                return
            hello, replayed = begun
            if is_validation(hello):
                await show_certificate(hello, replayed, self.validation)
                return
        if self.context is None:
            return
        if (context := await self.context()) is not None:
            await self._run(replayed, context, crowded=crowded)
            return
        if self._unknown.due():
            _log.info(
                "TLS connection refused: this port has no TLS certificate, because TLS is off or the certificate is "
                "not issued yet. Use http:// for this port, or configure TLS",
                client=_address(stream),
            )
        with trio.move_on_after(self.shared.limits.header), suppress(trio.BrokenResourceError):
            await replayed.receive_some(_LONGEST)  # a close with something unread would overtake the answer
            await replayed.send_all(_NO_TLS if self.admits_plain() else _NOT_YET)  # so that the client knows why

    async def _run(self, stream: trio.SocketStream | Replayed, tls: ssl.SSLContext | None, *, crowded: bool) -> None:
        if self.app is not None:
            app = self._marking(self.app, plain=tls is None, crowded=crowded)
            await Connection(app, self.config, self.shared, stream).run(tls)

    def _marking(self, app: ASGIFramework, *, plain: bool, crowded: bool) -> ASGIFramework:
        """Return an application that is told what is wrong with the connection of a request.

        Each request is looked at, since a connection may outlast the time in which TLS and plain HTTP are served.
        """
        if not plain and not crowded:
            return app

        async def marking(scope: Any, receive: Any, send: Any) -> None:
            marks = {NO_ROOM: crowded, NEEDS_TLS: plain and not self.admits_plain()}
            wrong: dict[str, Any] = {mark: {} for mark, applies in marks.items() if applies}
            if wrong:
                scope = {**scope, "extensions": {**scope.get("extensions", {}), **wrong}}
            await app(scope, receive, send)

        return marking


def _address(stream: trio.SocketStream) -> str:
    with suppress(OSError):
        return str(stream.socket.getpeername()[0])
    return ""


class Door(msgspec.Struct, frozen=True, kw_only=True):
    """A further listener with TLS, for a part of the application. Without a context, it closes connections."""

    setting: str  # what says where it listens
    address: str
    app: ASGIFramework
    context: Callable[[], Awaitable[ssl.SSLContext | None]]


_TLS_ALPN = "-server.tls-alpn-address"
_PROXIES = "-server.proxy-protocol-from"
_MAX_HEAD = 32 * 1024
_BACKLOG = 1024
_PROXIES_KEEP = 650.0  # seconds for which some keep connections that they don't use: Google Cloud's 600, others less


class _Full(logging.Filter):
    """Passes one a minute of the errors that Trio logs ten times a second, and says what they mean."""

    def __init__(self) -> None:
        super().__init__()
        self._seldom = Seldom()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log a record."""
        if not self._seldom.due():
            return False
        record.msg = (
            "new connections can't be accepted and have to wait; check the open file limit and free memory: "
            f"{record.exc_info[1] if record.exc_info else ''}"
        )
        record.args = record.exc_info = None
        return True


_full = _Full()


async def serve(
    app: QuartTrio,
    flags: Flags,
    stopping: trio.Event,
    *,
    tls: Tls,
    validation: Certificates,
    limits: ConnectionTimeouts | None = None,
    more: Sequence[Door] = (),
    task_status: trio.TaskStatus[Sequence[str]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `stopping` is set, then finish requests in progress, for at most `limits.drain` seconds.

    `validation` returns the certificates that prove names to CAs (tls-alpn-01), on listeners with TLS; `more` are
    listeners beside that of the API. Reports the URLs of the API. Raises ConfigInvalid if it can't listen there.
    """
    logging.getLogger("trio.serve_listeners").addFilter(_full)
    context = Context(limits or limits_of(flags))
    proxies = _networks(_PROXIES, flags.proxy_protocol_from)
    listener = partial(Listener, shared=context, config=_hypercorn_config(), proxies=proxies)

    async def present() -> ssl.SSLContext | None:
        return tls.server

    api = listener(app=app, context=present, admits_plain=lambda: tls.admits_plain, validation=validation)
    listeners = await _listen(LISTEN_ADDRESS, flags.listen_address)
    doors = [(api, listeners)]
    if flags.tls_alpn_address:
        doors.append((listener(validation=validation), await _listen(_TLS_ALPN, flags.tls_alpn_address)))
    doors += [(listener(app=one.app, context=one.context), await _listen(one.setting, one.address)) for one in more]
    scheme = "https" if tls.server else "http"
    urls = [f"{scheme}://{join_host_port(*one.socket.getsockname()[:2])}" for one in listeners]
    with lone_error():
        async with trio.open_nursery() as connections:
            async with trio.open_nursery() as accepting:
                for one, sockets in doors:
                    accept = partial(trio.serve_listeners, one.serve, sockets, handler_nursery=connections)
                    accepting.start_soon(accept)
                task_status.started(urls)
                await stopping.wait()
                accepting.cancel_scope.cancel(reason="the server stops")
            connections.cancel_scope.deadline = await context.stop()


def limits_of(flags: Flags) -> ConnectionTimeouts:
    """Return the limits that the flags set; 0 means no limit. As in Go, the read timeout also makes idle time longer.

    A proxy must be the one who closes a connection that both keep, or its next request may come too late.
    """
    read = float(flags.http_read_timeout) or inf
    return ConnectionTimeouts(header=float(flags.http_read_header_timeout) or read, idle=max(read, _PROXIES_KEEP))


def _hypercorn_config() -> Config:
    config = Config()
    config.accesslog = None  # middleware.py logs every request
    config.errorlog = logging.getLogger("hypercorn.error")
    config.include_server_header = False
    config.h11_max_incomplete_size = _MAX_HEAD
    config.h2_max_header_list_size = _MAX_HEAD
    # After this number of requests, Hypercorn closes an HTTP/2 connection and leaves its other requests unanswered.
    config.keep_alive_max_requests = 2**40
    return config


def _networks(flag: str, text: str) -> tuple[Network, ...]:
    try:
        return tuple(ip_network(one.strip(), strict=False) for one in text.split(",") if one.strip())
    except ValueError as error:
        raise wrong_flag(flag, str(error)) from None


async def _listen(flag: str, address: str) -> list[trio.SocketListener]:
    host, port = parse_address(address, flag)
    try:
        return await open_listeners(host, port, _BACKLOG)
    except OSError as error:
        raise wrong_flag(
            flag,
            f"can't listen on '{address}': {error}. Stop the program that uses the port, or choose another address",
        ) from error


def ring_settings(config: Configuration, flags: Flags) -> RingSettings:
    """Return the settings of this node's part of the ring.

    Raises ConfigInvalid for whatever on the command line keeps a server from starting: `-config-check` calls this, too.
    """
    _networks(_PROXIES, flags.proxy_protocol_from)
    for flag, address in ((LISTEN_ADDRESS, flags.listen_address), (_TLS_ALPN, flags.tls_alpn_address or ":0")):
        parse_address(address, flag)
    if ignored := without_effect(flags.ring_memberlist):
        _log.warning(
            "these flags are accepted for compatibility but have no effect; you can remove them",
            flags=", ".join(ignored),
        )
    settings = RingSettings.from_flags(flags, api_url="", keyring=keyring(config))
    secure = config.tls.with_flags(flags).is_on
    url = advertised_url(flags, settings.address.host, clustered=bool(settings.seeds), secure=secure)
    return attrs.evolve(settings, api_url=url, api_url_given=bool(flags.advertise_url))


def advertised_url(flags: Flags, ring_host: str, *, clustered: bool, secure: bool) -> str:
    """Return the URL from the flags; empty if the port is unknown until it is bound: such a node can only run alone.

    `ring_host` is the address at which others reach this node's part of the ring, `secure` whether the API has TLS.
    Raises ConfigInvalid, also if the URL could not work in a cluster.
    """
    if flags.advertise_url:
        return _checked(flags.advertise_url)
    host, port = parse_address(flags.listen_address)
    if not port:
        return ""
    if host is None or not host.strip("0.:"):
        host = ring_host
    elif clustered and is_loopback(host) and not is_loopback(ring_host):
        message = (
            f"other nodes can't reach the loopback address {host}: listen on another address, or set "
            "-server.advertise-url to the URL of the proxy in front of this node"
        )
        raise wrong_flag(LISTEN_ADDRESS, message)
    return f"{'https' if secure else 'http'}://{join_host_port(host, port)}"


def is_reachable(flags: Flags) -> bool:
    """Return whether other hosts can reach the API. Raises ConfigInvalid."""
    host, _ = parse_address(flags.listen_address)
    return host is None or not is_loopback(host)


def _checked(text: str) -> str:
    url = urlsplit(text)
    if url.scheme not in {"http", "https"} or not url.hostname or url.path.strip("/") or url.query or url.fragment:
        raise wrong_flag("-server.advertise-url", f"'{text}' is not a URL such as https://node-1.example.com:8989")
    return text.rstrip("/")
