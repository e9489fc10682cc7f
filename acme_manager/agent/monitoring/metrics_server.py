"""Serves the agent's /metrics with Hypercorn, which is loaded for the first connection, because it takes 3 MB."""

from __future__ import annotations

import math
import ssl
from contextlib import suppress
from typing import Any, cast

import attrs
import structlog
import trio
from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.exposition import generate_latest

from acme_manager.agent.flags import AgentFlags
from acme_manager.common.errors import AGENT_LOG_HINT, ConfigInvalid, make_setting_error
from acme_manager.common.net.tls import create_server_tls_context
from acme_manager.common.net.tls_files import UnusableTlsFile, load_certificate_and_key
from acme_manager.common.util.sockets import open_listeners

_log = structlog.get_logger(__name__)

_MAX_CONNECTIONS = 50  # idle clients must not use up the file descriptors that certificates need
_LISTEN_RETRY_SECONDS = 240.0  # shorter than the run interval, as each run only reports newly logged errors
_CONTENT_TYPE = b"text/plain; version=0.0.4; charset=utf-8"


async def serve_metrics(flags: AgentFlags, registry: CollectorRegistry, in_flight: Gauge) -> None:
    """Serve /metrics until cancelled, and count the requests in progress.

    A failure to listen, such as an address in use, must not stop the installation of certificates, so it is retried.
    """
    if not flags.listen_address:
        return
    host, _, port = flags.listen_address.rpartition(":")
    while True:
        try:
            tls = _create_metrics_tls_context(flags)
            listeners = await open_listeners(host.strip("[]") or None, int(port))
        except (OSError, ValueError, ConfigInvalid) as error:
            _log.error(
                "the metrics endpoint can't be started and is retried in a few minutes; certificates are installed as "
                "usual. Check --server.listen-address and the cause in the err field",
                address=flags.listen_address,
                err=str(error),
            )
            await trio.sleep(_LISTEN_RETRY_SECONDS)
        else:
            server = _MetricsHttpServer(registry=registry, in_flight=in_flight, tls=tls, flags=flags)
            await trio.serve_listeners(server.serve_connection, listeners)


def _create_metrics_tls_context(flags: AgentFlags) -> ssl.SSLContext | None:
    if not (flags.tls_cert_file and flags.tls_key_file):
        return None
    context = create_server_tls_context()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["http/1.1"])
    try:
        load_certificate_and_key(context, flags.tls_cert_file, flags.tls_key_file)
    except UnusableTlsFile as error:
        flag = "--server.tls-cert-file" if error.path == flags.tls_cert_file else "--server.tls-key-file"
        raise make_setting_error(flag, str(error)) from error
    return context


@attrs.frozen(kw_only=True)
class _MetricsHttpServer:
    """Accepts connections, and limits their number."""

    registry: CollectorRegistry
    in_flight: Gauge
    tls: ssl.SSLContext | None
    flags: AgentFlags
    connections: list[_MetricsConnection] = attrs.field(factory=list, init=False)  # the oldest first

    async def serve_connection(self, socket: trio.SocketStream) -> None:
        """Serve one connection until either side closes it, or there are too many newer connections."""
        stream: trio.abc.Stream = socket
        if self.tls:
            with suppress(OSError):  # the certificate may have been renewed
                load_certificate_and_key(self.tls, self.flags.tls_cert_file, self.flags.tls_key_file)
            stream = trio.SSLStream(socket, self.tls, server_side=True, https_compatible=True)
        connection = _MetricsConnection(self, stream)
        self.connections.append(connection)
        if len(self.connections) > _MAX_CONNECTIONS:
            self.connections.pop(0).scope.cancel()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connection.run)
            try:
                with connection.scope:
                    await trio.sleep_forever()
            finally:
                socket.socket.close()  # nothing else ends Hypercorn's shielded writes
            nursery.cancel_scope.cancel()
        if connection in self.connections:
            self.connections.remove(connection)

    def render_status_and_body(self, method: str, path: str) -> tuple[int, bytes]:
        """Return the response to a request."""
        if path != "/metrics" or method not in {"GET", "HEAD"}:
            return 404, b"not found, only /metrics is served\n"
        try:
            return 200, generate_latest(self.registry)
        except Exception as error:  # noqa: BLE001 a broken metric must not stop the agent's main job
            _log.error(
                "generating the response for /metrics failed; certificates are not affected. If this repeats, report "
                "it as a bug",
                exc_info=error,
            )
            return 500, f"the metrics can't be generated; {AGENT_LOG_HINT}\n".encode()


class _MetricsConnection:
    """Hypercorn's stream for one connection. The connection is closed when `scope` is cancelled.

    Hypercorn has one timeout for idle clients and for slow clients, so this class applies the two timeout flags.
    """

    def __init__(self, server: _MetricsHttpServer, stream: trio.abc.Stream) -> None:
        self._server = server
        self._stream = stream
        self.scope = trio.CancelScope(deadline=trio.current_time() + server.flags.http_read_header_timeout)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def receive_some(self, max_bytes: int) -> bytes | bytearray:
        """Receive a part of a request. The first part starts the timeout for the whole request."""
        received = await self._stream.receive_some(max_bytes)
        request_deadline = trio.current_time() + self._server.flags.http_read_header_timeout
        self.scope.deadline = min(self.scope.deadline, request_deadline)
        return received

    async def run(self) -> None:
        """Serve requests until the connection is closed."""
        from hypercorn.app_wrappers import ASGIWrapper  # noqa: PLC0415
        from hypercorn.config import Config  # noqa: PLC0415
        from hypercorn.trio.tcp_server import TCPServer  # noqa: PLC0415
        from hypercorn.trio.worker_context import WorkerContext  # noqa: PLC0415

        config = Config.from_mapping(
            errorlog=None, include_server_header=False, keep_alive_timeout=math.inf, ssl_handshake_timeout=math.inf
        )
        try:
            await TCPServer(ASGIWrapper(self._respond), config, WorkerContext(None), {}, cast("Any", self)).run()
        except Exception as error:  # noqa: BLE001 no client may stop the agent's main job
            _log.debug("a connection for /metrics has failed", error=repr(error))
        self.scope.cancel()

    async def _respond(self, request: Any, receive: Any, send: Any) -> None:
        """Respond to one request, as an ASGI application."""
        if request["type"] != "http":
            return
        while (await receive()).get("more_body"):
            pass
        self.scope.deadline = trio.current_time() + self._server.flags.http_read_timeout
        with self._server.in_flight.track_inprogress():
            status, body = self._server.render_status_and_body(request["method"], request["path"])
            headers = [(b"content-type", _CONTENT_TYPE), (b"content-length", b"%d" % len(body))]
            await send({"type": "http.response.start", "status": status, "headers": headers})
            await send({"type": "http.response.body", "body": body})
