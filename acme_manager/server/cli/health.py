"""`--health`: checks that the running server responds. Containers run it every few seconds, so it imports little."""

from __future__ import annotations

import socket
import ssl
import sys
from threading import Thread

from acme_manager.common.cli.installed import INSTALLED_SERVER
from acme_manager.common.config.address import LISTEN_ADDRESS, parse_listen_address
from acme_manager.common.config.flags import Flags
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.net.tls_files import load_certificate_and_key

_HEALTH_CHECK_TIMEOUT_SECONDS = 5.0  # for the whole check
_MAX_STATUS_LINE_BYTES = 1024
_OK_STATUS_PREFIX = "HTTP/1.1 200"
_CLIENT_CERT_REQUIRED_STATUS = "to known clients only"
_CLIENT_CERT_REQUIRED_ALERT = "TLSV13_ALERT_CERTIFICATE_REQUIRED"


def main() -> int:
    """Run `acme-manager-server --health` and return its exit code."""
    return check_server_health(INSTALLED_SERVER.parse_flags_with_defaults(Flags, "acme-manager-server", sys.argv[1:]))


def check_server_health(flags: Flags) -> int:
    """Print the health of the server that runs with these flags, and return the exit code."""
    results = [f"unhealthy: no answer at {flags.listen_address} within {_HEALTH_CHECK_TIMEOUT_SECONDS:g} s"]
    probe_thread = Thread(target=lambda: results.append(_probe_health_endpoint(flags)), daemon=True)
    probe_thread.start()
    probe_thread.join(_HEALTH_CHECK_TIMEOUT_SECONDS)
    print(results[-1])
    return 0 if results[-1].startswith("healthy") else 1


def _probe_health_endpoint(flags: Flags) -> str:
    """Request /health or /ready/rollout, and return a message that starts with `healthy` or `unhealthy`."""
    try:
        host, port = parse_listen_address(flags.listen_address)
        if not port:
            return f"unhealthy: {LISTEN_ADDRESS} must include the port that the server listens on"
        status = _request_health_status(flags, host, port)
    except (ConfigInvalid, OSError, ValueError) as error:
        return f"unhealthy: {flags.listen_address}: {getattr(error, 'strerror', None) or error}"
    if status.startswith(_OK_STATUS_PREFIX):
        return f"healthy: {flags.listen_address} answers"
    if status == _CLIENT_CERT_REQUIRED_STATUS:
        return f"healthy: {flags.listen_address} answers, but requires a client certificate"
    return f"unhealthy: {flags.listen_address} answers {status or 'nothing'}"


def _request_health_status(flags: Flags, host: str | None, port: int) -> str:
    """Return the HTTP status line, with or without TLS. config.yml may enable TLS, but is too slow to load here."""
    if flags.tls_cert_file:
        return _request_health_over_tls(flags, host, port)
    if flags.health_rollout:  # TLS first: a server with TLS would refuse this path without it, and log every refusal
        return _request_health_over_tls(flags, host, port) or _request_health_without_tls(flags, host, port)
    status = _request_health_without_tls(flags, host, port)
    if status.startswith(_OK_STATUS_PREFIX):
        return status
    return _request_health_over_tls(flags, host, port) or status


def _request_health_without_tls(flags: Flags, host: str | None, port: int) -> str:
    with socket.create_connection((host, port)) as stream:  # without a host, on any loopback address
        return _request_health_status_line(flags, stream)


def _request_health_over_tls(flags: Flags, host: str | None, port: int) -> str:
    """Return the HTTP status line received over TLS, or an empty string if the server doesn't use TLS."""
    context = create_unverified_tls_context()  # unverified: the peer is the local server, and no secret is sent
    if flags.tls_client_ca_file and flags.tls_cert_file:
        load_certificate_and_key(context, flags.tls_cert_file, flags.tls_key_file)
    with socket.create_connection((host, port)) as tcp_socket:
        try:
            tls_socket = context.wrap_socket(tcp_socket)
        except ssl.SSLError as error:
            if flags.tls_cert_file:
                raise
            return "" if error.reason != _CLIENT_CERT_REQUIRED_ALERT else _CLIENT_CERT_REQUIRED_STATUS
        with tls_socket:
            try:
                return _request_health_status_line(flags, tls_socket) or (
                    _CLIENT_CERT_REQUIRED_STATUS if flags.tls_client_ca_file else ""
                )
            except OSError as error:  # the handshake proved that the server has its certificate's key
                requires_client_cert = (
                    flags.tls_client_ca_file or getattr(error, "reason", "") == _CLIENT_CERT_REQUIRED_ALERT
                )
                return _CLIENT_CERT_REQUIRED_STATUS if requires_client_cert else ""


def _request_health_status_line(flags: Flags, stream: socket.socket) -> str:
    path = "/ready/rollout" if flags.health_rollout else "/health"
    stream.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
    with stream.makefile("rb") as response:
        return response.readline(_MAX_STATUS_LINE_BYTES).decode("latin-1").strip()
