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

_LONGEST = 4096  # proxies send a shorter header, in one piece

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_HANDSHAKE = b"\x16"  # the type of a client's first record (RFC 8446 section 5.1); no HTTP method begins with it
_NO_TLS = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n"
_NOT_YET = bytes.fromhex("15 0303 0002 02 50")  # a fatal alert: internal_error (RFC 8446 section 6)
_SELDOM = 60.0


class Seldom:
    """Limits a frequent log message to once a minute."""

    _next = 0.0

    def due(self) -> bool:
        """Return whether to log the message now. If so, suppress the message for the next minute."""
        now = time.monotonic()
        if now < self._next:
            return False
        self._next = now + _SELDOM
        return True


@attrs.define(kw_only=True, eq=False, repr=False)
class Listener:
    """Serves the connections of one port: PROXY headers, tls-alpn-01, TLS and plain HTTP.

    `context` returns None if TLS is off or there is no certificate yet. A port without `context` only
    answers tls-alpn-01 validations.
    """

    shared: Context
    config: Config
    app: ASGIFramework | None = None
    context: Callable[[], Awaitable[ssl.SSLContext | None]] | None = None
    admits_plain: Callable[[], bool] = lambda: False  # whether requests without TLS are served
    validation: Certificates | None = None  # finds tls-alpn-01 challenge certificates
    proxies: tuple[Network, ...] = ()  # may send PROXY headers
    _unintroduced: Seldom = attrs.field(factory=Seldom, init=False)  # for PROXY headers from untrusted clients
    _unknown: Seldom = attrs.field(factory=Seldom, init=False)  # for TLS connections while there is no certificate
    _refused: Seldom = attrs.field(factory=Seldom, init=False)  # for connections over the limit

    async def serve(self, stream: trio.SocketStream) -> None:
        """Serve a connection, which the caller closes. Never raises."""
        with self.shared.counted() as excess:
            if excess > self.shared.capacity.spare:
                if self._refused.due():
                    _log.warning(
                        "new connections are refused because this node has reached its connection limit (shown as "
                        "'most'). If that limit is below 5000, raise the open file limit (LimitNOFILE). Otherwise, "
                        "add nodes",
                        most=self.shared.capacity.connections,
                    )
                return
            first_byte = await self._first_byte(stream)
            if first_byte == _HANDSHAKE:
                await self._serve_tls(stream, crowded=excess > 0)
            elif first_byte:
                await self._run(stream, None, crowded=excess > 0)

    async def _first_byte(self, stream: trio.SocketStream) -> bytes:
        """Consume any PROXY header and return the client's first byte. Empty if the connection is not to be served."""
        first_byte = await self.shared.first_byte(stream)
        if first_byte not in BEGINNINGS:
            return first_byte
        with suppress(OSError):  # the client has disconnected
            header = read_header(await stream.socket.recv(_LONGEST, MSG_PEEK))
            address = stream.socket.getpeername()[0]
            if header is None:
                return first_byte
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
        client_stream: Any = stream
        if self.validation is not None:
            peeked = None
            with trio.move_on_after(self.shared.limits.header), suppress(trio.BrokenResourceError):
                peeked = await read_hello(stream)
            if peeked is None:
                return
            hello, client_stream = peeked
            if is_validation(hello):
                await show_certificate(hello, client_stream, self.validation)
                return
        if self.context is None:
            return
        context = await self.context()
        if context is not None:
            await self._run(client_stream, context, crowded=crowded)
            return
        if self._unknown.due():
            _log.info(
                "TLS connection refused: this port has no TLS certificate, because TLS is off or the certificate is "
                "not issued yet. Use http:// for this port, or configure TLS",
                client=_address(stream),
            )
        with trio.move_on_after(self.shared.limits.header), suppress(trio.BrokenResourceError):
            await client_stream.receive_some(
                _LONGEST
            )  # closing with unread data would reset the connection before the reply
            await client_stream.send_all(_NO_TLS if self.admits_plain() else _NOT_YET)  # so that the client knows why

    async def _run(self, stream: trio.SocketStream | Replayed, tls: ssl.SSLContext | None, *, crowded: bool) -> None:
        if self.app is not None:
            app = self._marking(self.app, plain=tls is None, crowded=crowded)
            await Connection(app, self.config, self.shared, stream).run(tls)

    def _marking(self, app: ASGIFramework, *, plain: bool, crowded: bool) -> ASGIFramework:
        """Wrap the application so that a request's scope shows if its connection lacks required TLS or is over
        capacity.

        The TLS requirement is checked for each request, because a connection may outlast the period in which plain HTTP
        is allowed.
        """
        if not plain and not crowded:
            return app

        async def app_with_extensions(scope: Any, receive: Any, send: Any) -> None:
            marks = {NO_ROOM: crowded, NEEDS_TLS: plain and not self.admits_plain()}
            extensions: dict[str, Any] = {mark: {} for mark, applies in marks.items() if applies}
            if extensions:
                scope = {**scope, "extensions": {**scope.get("extensions", {}), **extensions}}
            await app(scope, receive, send)

        return app_with_extensions


def _address(stream: trio.SocketStream) -> str:
    with suppress(OSError):
        return str(stream.socket.getpeername()[0])
    return ""


class Door(msgspec.Struct, frozen=True, kw_only=True):
    """An additional TLS listener for a part of the application. Closes connections while it has no SSL context."""

    setting: str  # the name of the setting for `address`
    address: str
    app: ASGIFramework
    context: Callable[[], Awaitable[ssl.SSLContext | None]]


_TLS_ALPN = "-server.tls-alpn-address"
_PROXIES = "-server.proxy-protocol-from"
_MAX_HEAD = 32 * 1024
_BACKLOG = 1024
_PROXIES_KEEP = 650.0  # proxies keep idle connections for up to 600 s (Google Cloud)


class _Full(logging.Filter):
    """Limits Trio's accept errors from ten a second to one a minute, and explains them."""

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
    """Serve until `stopping` is set, then finish requests in progress, for at most `timeouts.drain` seconds.

    `find_challenge_certificate` supplies the tls-alpn-01 certificates for listeners with TLS. Reports the URLs of the
    API through `task_status`. Raises ConfigInvalid if listening on an address fails.
    """
    logging.getLogger("trio.serve_listeners").addFilter(_full)
    shared_state = Context(limits or limits_of(flags))
    proxies = _networks(_PROXIES, flags.proxy_protocol_from)
    make_handler = partial(Listener, shared=shared_state, config=_hypercorn_config(), proxies=proxies)

    async def get_ssl_context() -> ssl.SSLContext | None:
        return tls.server

    api_handler = make_handler(
        app=app, context=get_ssl_context, admits_plain=lambda: tls.admits_plain, validation=validation
    )
    api_sockets = await _listen(LISTEN_ADDRESS, flags.listen_address)
    ports = [(api_handler, api_sockets)]
    if flags.tls_alpn_address:
        ports.append((make_handler(validation=validation), await _listen(_TLS_ALPN, flags.tls_alpn_address)))
    ports += [
        (make_handler(app=extra.app, context=extra.context), await _listen(extra.setting, extra.address))
        for extra in more
    ]
    scheme = "https" if tls.server else "http"
    urls = [f"{scheme}://{join_host_port(*listener.socket.getsockname()[:2])}" for listener in api_sockets]
    with lone_error():
        async with trio.open_nursery() as connections:
            async with trio.open_nursery() as accepting:
                for handler, sockets in ports:
                    accept = partial(trio.serve_listeners, handler.serve, sockets, handler_nursery=connections)
                    accepting.start_soon(accept)
                task_status.started(urls)
                await stopping.wait()
                accepting.cancel_scope.cancel(reason="the server stops")
            connections.cancel_scope.deadline = await shared_state.stop()


def limits_of(flags: Flags) -> ConnectionTimeouts:
    """Return the timeouts that the flags set; 0 means no limit. As in Go, the read timeout extends the idle timeout.

    The proxy must be the side that closes an idle connection, or its next request may race with the close.
    """
    read_timeout = float(flags.http_read_timeout) or inf
    return ConnectionTimeouts(
        header=float(flags.http_read_header_timeout) or read_timeout, idle=max(read_timeout, _PROXIES_KEEP)
    )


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
        return tuple(ip_network(network.strip(), strict=False) for network in text.split(",") if network.strip())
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
    """Return this node's gossip settings.

    Raises ConfigInvalid for any flag that prevents a server from starting, so `-config-check` also calls this function.
    """
    _networks(_PROXIES, flags.proxy_protocol_from)
    for flag, address in ((LISTEN_ADDRESS, flags.listen_address), (_TLS_ALPN, flags.tls_alpn_address or ":0")):
        parse_address(address, flag)
    ignored = without_effect(flags.ring_memberlist)
    if ignored:
        _log.warning(
            "these flags are accepted for compatibility but have no effect; you can remove them",
            flags=", ".join(ignored),
        )
    settings = RingSettings.from_flags(flags, api_url="", keyring=keyring(config))
    uses_tls = config.tls.with_flags(flags).is_on
    url = advertised_url(flags, settings.address.host, clustered=bool(settings.seeds), secure=uses_tls)
    return attrs.evolve(settings, api_url=url, api_url_given=bool(flags.advertise_url))


def advertised_url(flags: Flags, ring_host: str, *, clustered: bool, secure: bool) -> str:
    """Return the URL at which other nodes reach this node's API.

    The URL is empty if the port is unknown until it is bound; such a node can only run alone. `ring_host` is this
    node's gossip address. Raises ConfigInvalid, also if the URL could not work in a cluster.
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
