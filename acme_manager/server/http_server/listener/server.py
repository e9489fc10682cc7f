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

from acme_manager.common.config.address import LISTEN_ADDRESS, join_host_port, parse_listen_address
from acme_manager.common.config.flags import list_ineffective_flags
from acme_manager.common.config.model import Config as Configuration
from acme_manager.common.config.model import Flags
from acme_manager.common.errors import make_flag_error
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.common.util.concurrency import unwrap_single_exception
from acme_manager.common.util.sockets import open_listeners
from acme_manager.common.util.systemd import format_flag_change_hint
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.http_server.listener.hypercorn_connection import (
    ConnectionTimeouts,
    HttpServerConnection,
    SharedConnectionState,
)
from acme_manager.server.http_server.listener.proxy_protocol import (
    PROXY_HEADER_FIRST_BYTES,
    consume_proxy_header,
    parse_proxy_header,
)
from acme_manager.server.http_server.requests.request import NEEDS_TLS_EXTENSION, OVER_CAPACITY_EXTENSION
from acme_manager.server.http_server.tls.alpn_challenge import (
    ChallengeCertificateLookup,
    PrefixReplayStream,
    is_tls_alpn_validation,
    peek_client_hello,
    serve_tls_alpn_challenge,
)
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.ring.settings import RingSettings, get_ring_keys

_log = structlog.get_logger(__name__)

_MAX_PEEK_BYTES = 4096  # proxies send a shorter header, in one piece

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

_TLS_HANDSHAKE_BYTE = (
    b"\x16"  # the type of a client's first record (RFC 8446 section 5.1); no HTTP method begins with it
)
_PLAIN_BAD_REQUEST = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n"
_TLS_INTERNAL_ERROR_ALERT = bytes.fromhex("15 0303 0002 02 50")  # a fatal alert: internal_error (RFC 8446 section 6)
_LOG_THROTTLE_SECONDS = 60.0


class LogThrottle:
    """Limits a frequent log message to once a minute."""

    _next_log_time = 0.0

    def should_log(self) -> bool:
        """Return whether to log the message now. If so, suppress the message for the next minute."""
        now = time.monotonic()
        if now < self._next_log_time:
            return False
        self._next_log_time = now + _LOG_THROTTLE_SECONDS
        return True


@attrs.define(kw_only=True, eq=False, repr=False)
class PortConnectionHandler:
    """Serves the connections of one port: PROXY headers, tls-alpn-01, TLS and plain HTTP.

    `context` returns None if TLS is off or there is no certificate yet. A port without `context` only
    answers tls-alpn-01 validations.
    """

    shared: SharedConnectionState
    config: Config
    app: ASGIFramework | None = None
    context: Callable[[], Awaitable[ssl.SSLContext | None]] | None = None
    admits_plain: Callable[[], bool] = lambda: False  # whether requests without TLS are served
    validation: ChallengeCertificateLookup | None = None  # finds tls-alpn-01 challenge certificates
    proxies: tuple[Network, ...] = ()  # may send PROXY headers
    # Throttles log lines for PROXY headers from untrusted clients.
    _unintroduced: LogThrottle = attrs.field(factory=LogThrottle, init=False)
    # Throttles log lines for TLS connections while there is no certificate.
    _unknown: LogThrottle = attrs.field(factory=LogThrottle, init=False)
    _refused: LogThrottle = attrs.field(factory=LogThrottle, init=False)  # for connections over the limit

    async def serve_connection(self, stream: trio.SocketStream) -> None:
        """Serve a connection, which the caller closes. Never raises."""
        with self.shared.count_connection() as excess:
            if excess > self.shared.capacity.spare_connections:
                if self._refused.should_log():
                    _log.warning(
                        "new connections are refused because this node has reached its connection limit (shown as "
                        "'most'). If that limit is below 7000, raise the open file limit (LimitNOFILE). Otherwise, "
                        "add nodes",
                        most=self.shared.capacity.max_connections,
                    )
                return
            first_byte = await self._peek_after_proxy_header(stream)
            if first_byte == _TLS_HANDSHAKE_BYTE:
                await self._serve_tls(stream, is_over_capacity=excess > 0)
            elif first_byte:
                await self._run_http_connection(stream, None, is_over_capacity=excess > 0)

    async def _peek_after_proxy_header(self, stream: trio.SocketStream) -> bytes:
        """Consume any PROXY header and return the client's first byte. Empty if the connection is not to be served."""
        first_byte = await self.shared.peek_first_byte(stream)
        if first_byte not in PROXY_HEADER_FIRST_BYTES:
            return first_byte
        with suppress(OSError):  # the client has disconnected
            header = parse_proxy_header(await stream.socket.recv(_MAX_PEEK_BYTES, MSG_PEEK))
            address = stream.socket.getpeername()[0]
            if header is None:
                return first_byte
            if any(ipaddress.ip_address(address) in network for network in self.proxies):
                await consume_proxy_header(stream, header)
                return await self.shared.peek_first_byte(stream)
            if self._unintroduced.should_log():
                remedy = (
                    "if this client is your proxy, add its IP address to "
                    f"{_TRUSTED_PROXIES_FLAG}{format_flag_change_hint('acme-manager')}"
                )
                _log.warning(
                    "connection refused: the client sent a PROXY protocol header, but is not a trusted proxy",
                    client=address,
                    remedy=remedy,
                )
        return b""

    async def _serve_tls(self, stream: trio.SocketStream, *, is_over_capacity: bool) -> None:
        client_stream: Any = stream
        if self.validation is not None:
            peeked = None
            with trio.move_on_after(self.shared.timeouts.header), suppress(trio.BrokenResourceError):
                peeked = await peek_client_hello(stream)
            if peeked is None:
                return
            hello, client_stream = peeked
            if is_tls_alpn_validation(hello):
                await serve_tls_alpn_challenge(hello, client_stream, self.validation)
                return
        if self.context is None:
            return
        context = await self.context()
        if context is not None:
            await self._run_http_connection(client_stream, context, is_over_capacity=is_over_capacity)
            return
        if self._unknown.should_log():
            _log.info(
                "TLS connection refused: this port has no TLS certificate, because TLS is off or the certificate is "
                "not issued yet. Use http:// for this port, or configure TLS",
                client=_get_peer_address(stream),
            )
        with trio.move_on_after(self.shared.timeouts.header), suppress(trio.BrokenResourceError):
            # Closing with unread data would reset the connection before the reply.
            await client_stream.receive_some(_MAX_PEEK_BYTES)
            # Tell the client why the connection is closed.
            await client_stream.send_all(_PLAIN_BAD_REQUEST if self.admits_plain() else _TLS_INTERNAL_ERROR_ALERT)

    async def _run_http_connection(
        self,
        stream: trio.SocketStream | PrefixReplayStream,
        ssl_context: ssl.SSLContext | None,
        *,
        is_over_capacity: bool,
    ) -> None:
        if self.app is not None:
            app = self._wrap_app_with_scope_extensions(
                self.app, is_plain=ssl_context is None, is_over_capacity=is_over_capacity
            )
            await HttpServerConnection(app, self.config, self.shared, stream).run(ssl_context)

    def _wrap_app_with_scope_extensions(
        self, app: ASGIFramework, *, is_plain: bool, is_over_capacity: bool
    ) -> ASGIFramework:
        """Wrap the application so that a request's scope shows if its connection lacks required TLS or is over
        capacity.

        The TLS requirement is checked for each request, because a connection may outlast the period in which plain HTTP
        is allowed.
        """
        if not is_plain and not is_over_capacity:
            return app

        async def app_with_extensions(scope: Any, receive: Any, send: Any) -> None:
            marks = {
                OVER_CAPACITY_EXTENSION: is_over_capacity,
                NEEDS_TLS_EXTENSION: is_plain and not self.admits_plain(),
            }
            extensions: dict[str, Any] = {mark: {} for mark, applies in marks.items() if applies}
            if extensions:
                scope = {**scope, "extensions": {**scope.get("extensions", {}), **extensions}}
            await app(scope, receive, send)

        return app_with_extensions


def _get_peer_address(stream: trio.SocketStream) -> str:
    with suppress(OSError):
        return str(stream.socket.getpeername()[0])
    return ""


class AdditionalTlsListener(msgspec.Struct, frozen=True, kw_only=True):
    """An additional TLS listener for a part of the application. Closes connections while it has no SSL context."""

    setting: str  # the name of the setting for `address`
    address: str
    app: ASGIFramework
    get_ssl_context: Callable[[], Awaitable[ssl.SSLContext | None]]


_TLS_ALPN_FLAG = "--server.tls-alpn-address"
_TRUSTED_PROXIES_FLAG = "--server.proxy-protocol-from"
_MAX_REQUEST_HEAD_BYTES = 32 * 1024
_LISTEN_BACKLOG = 1024
_MIN_IDLE_TIMEOUT_SECONDS = 650.0  # proxies keep idle connections for up to 600 s (Google Cloud)


class _AcceptErrorLogFilter(logging.Filter):
    """Limits Trio's accept errors from ten a second to one a minute, and explains them."""

    def __init__(self) -> None:
        super().__init__()
        self._throttle = LogThrottle()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log a record."""
        if not self._throttle.should_log():
            return False
        record.msg = (
            "new connections can't be accepted and have to wait; check the open file limit and free memory: "
            f"{record.exc_info[1] if record.exc_info else ''}"
        )
        record.args = record.exc_info = None
        return True


_accept_error_filter = _AcceptErrorLogFilter()


async def run_http_server(
    app: QuartTrio,
    flags: Flags,
    stopping: trio.Event,
    *,
    tls: ServerTlsManager,
    find_challenge_certificate: ChallengeCertificateLookup,
    timeouts: ConnectionTimeouts | None = None,
    additional_listeners: Sequence[AdditionalTlsListener] = (),
    task_status: trio.TaskStatus[Sequence[str]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until `stopping` is set, then finish requests in progress, for at most `timeouts.drain` seconds.

    `find_challenge_certificate` supplies the tls-alpn-01 certificates for listeners with TLS. Reports the URLs of the
    API through `task_status`. Raises ConfigInvalid if listening on an address fails.
    """
    logging.getLogger("trio.serve_listeners").addFilter(_accept_error_filter)
    shared_state = SharedConnectionState(timeouts or get_connection_timeouts(flags))
    proxies = _parse_ip_networks(_TRUSTED_PROXIES_FLAG, flags.proxy_protocol_from)
    make_handler = partial(
        PortConnectionHandler, shared=shared_state, config=_create_hypercorn_config(), proxies=proxies
    )

    async def get_ssl_context() -> ssl.SSLContext | None:
        return tls.server_context

    api_handler = make_handler(
        app=app,
        context=get_ssl_context,
        admits_plain=lambda: tls.allows_plain_http,
        validation=find_challenge_certificate,
    )
    api_sockets = await _open_listening_sockets(LISTEN_ADDRESS, flags.listen_address)
    ports = [(api_handler, api_sockets)]
    if flags.tls_alpn_address:
        ports.append(
            (
                make_handler(validation=find_challenge_certificate),
                await _open_listening_sockets(_TLS_ALPN_FLAG, flags.tls_alpn_address),
            )
        )
    ports += [
        (
            make_handler(app=extra.app, context=extra.get_ssl_context),
            await _open_listening_sockets(extra.setting, extra.address),
        )
        for extra in additional_listeners
    ]
    scheme = "https" if tls.server_context else "http"
    urls = [f"{scheme}://{join_host_port(*listener.socket.getsockname()[:2])}" for listener in api_sockets]
    with unwrap_single_exception():
        async with trio.open_nursery() as connections:
            async with trio.open_nursery() as accepting:
                for handler, sockets in ports:
                    accept = partial(
                        trio.serve_listeners, handler.serve_connection, sockets, handler_nursery=connections
                    )
                    accepting.start_soon(accept)
                task_status.started(urls)
                await stopping.wait()
                accepting.cancel_scope.cancel(reason="the server stops")
            connections.cancel_scope.deadline = await shared_state.start_draining()


def get_connection_timeouts(flags: Flags) -> ConnectionTimeouts:
    """Return the timeouts that the flags set; 0 means no limit. As in Go, the read timeout extends the idle timeout.

    The proxy must be the side that closes an idle connection, or its next request may race with the close.
    """
    read_timeout = float(flags.http_read_timeout) or inf
    return ConnectionTimeouts(
        header=float(flags.http_read_header_timeout) or read_timeout, idle=max(read_timeout, _MIN_IDLE_TIMEOUT_SECONDS)
    )


def _create_hypercorn_config() -> Config:
    config = Config()
    config.accesslog = None  # http_server/middleware.py logs every request
    config.errorlog = logging.getLogger("hypercorn.error")
    config.include_server_header = False
    config.h11_max_incomplete_size = _MAX_REQUEST_HEAD_BYTES
    config.h2_max_header_list_size = _MAX_REQUEST_HEAD_BYTES
    # After this number of requests, Hypercorn closes an HTTP/2 connection and leaves its other requests unanswered.
    config.keep_alive_max_requests = 2**40
    return config


def _parse_ip_networks(flag: str, text: str) -> tuple[Network, ...]:
    try:
        return tuple(ip_network(network, strict=False) for network in split_comma_list(text))
    except ValueError as error:
        raise make_flag_error(flag, f"{error}: list addresses or networks, as in 192.0.2.7,10.0.0.0/8") from None


async def _open_listening_sockets(flag: str, address: str) -> list[trio.SocketListener]:
    host, port = parse_listen_address(address, flag)
    try:
        return await open_listeners(host, port, _LISTEN_BACKLOG)
    except OSError as error:
        raise make_flag_error(
            flag,
            f"can't listen on '{address}': {error}. Stop the program that uses the port, or choose another address",
        ) from error


def build_ring_settings(config: Configuration, flags: Flags) -> RingSettings:
    """Return this node's gossip settings.

    Raises ConfigInvalid for any flag that keeps a server from starting, so `--config-check` also calls this function.
    """
    _parse_ip_networks(_TRUSTED_PROXIES_FLAG, flags.proxy_protocol_from)
    for flag, address in ((LISTEN_ADDRESS, flags.listen_address), (_TLS_ALPN_FLAG, flags.tls_alpn_address or ":0")):
        parse_listen_address(address, flag)
    ignored = list_ineffective_flags(flags.ring_memberlist)
    if ignored:
        _log.warning(
            "these flags are accepted for compatibility but have no effect; you can remove them",
            flags=", ".join(ignored),
        )
    settings = RingSettings.from_flags(flags, api_url="", ring_keys=get_ring_keys(config))
    uses_tls = config.tls.with_flags(flags).is_enabled
    url = compute_advertised_url(flags, settings.address.host, is_clustered=bool(settings.seeds), uses_tls=uses_tls)
    return attrs.evolve(
        settings, api_url=url, api_url_is_explicit=bool(flags.advertise_url), is_test_copy=config.common.test_copy
    )


def compute_advertised_url(flags: Flags, ring_host: str, *, is_clustered: bool, uses_tls: bool) -> str:
    """Return the URL at which other nodes reach this node's API.

    The URL is empty if the port is unknown until it is bound; such a node can only run alone. `ring_host` is this
    node's gossip address. Raises ConfigInvalid, also if the URL could not work in a cluster.
    """
    if flags.advertise_url:
        return _validate_advertise_url(flags.advertise_url)
    host, port = parse_listen_address(flags.listen_address)
    if not port:
        return ""
    if host is None or not host.strip("0.:"):
        host = ring_host
    elif is_clustered and is_loopback(host) and not is_loopback(ring_host):
        message = (
            f"other nodes can't reach the loopback address {host}: listen on another address, or set "
            "--server.advertise-url to the URL of the proxy in front of this node"
        )
        raise make_flag_error(LISTEN_ADDRESS, message)
    return f"{'https' if uses_tls else 'http'}://{join_host_port(host, port)}"


def is_api_reachable_from_other_hosts(flags: Flags) -> bool:
    """Return whether other hosts can reach the API. Raises ConfigInvalid."""
    host, _ = parse_listen_address(flags.listen_address)
    return host is None or not is_loopback(host)


def _validate_advertise_url(text: str) -> str:
    url = urlsplit(text)
    if url.scheme not in {"http", "https"} or not url.hostname or url.path.strip("/") or url.query or url.fragment:
        raise make_flag_error(
            "--server.advertise-url", f"'{text}' is not a URL such as https://node-1.example.com:8989"
        )
    return text.rstrip("/")
