"""`-health`: checks that the running server responds. Containers run it every few seconds, so it imports little."""

from __future__ import annotations

import socket
import ssl
import sys
from threading import Thread

from acme_manager.cli.installed import INSTALLED_SERVER
from acme_manager.config.address import LISTEN_ADDRESS, parse_address
from acme_manager.config.flags import Flags
from acme_manager.errors import ConfigInvalid
from acme_manager.net.tls import any_server
from acme_manager.net.tls_files import load_certificate_and_key

_PATIENCE = 5.0  # for the whole check
_REQUEST = b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
_LONGEST_LINE = 1024
_FINE = "HTTP/1.1 200"
_REFUSED = "to known clients only"
_ASKS = "TLSV13_ALERT_CERTIFICATE_REQUIRED"


def main() -> int:
    """Run `acme-manager-server -health` and return its exit code."""
    return check_health(INSTALLED_SERVER.read(Flags, "acme-manager-server", sys.argv[1:]))


def check_health(flags: Flags) -> int:
    """Print the health of the server that runs with these flags, and return the exit code."""
    results = [f"unhealthy: no answer at {flags.listen_address} within {_PATIENCE:g} s"]
    probe_thread = Thread(target=lambda: results.append(_ask(flags)), daemon=True)
    probe_thread.start()
    probe_thread.join(_PATIENCE)
    print(results[-1])
    return 0 if results[-1].startswith("healthy") else 1


def _ask(flags: Flags) -> str:
    """Request /health, and return a message that starts with `healthy` or `unhealthy`."""
    try:
        host, port = parse_address(flags.listen_address)
        if not port:
            return f"unhealthy: {LISTEN_ADDRESS} must include the port that the server listens on"
        status = ""
        if not flags.tls_cert_file:
            with socket.create_connection((host, port)) as stream:  # without a host, on any loopback address
                status = _exchange(stream)
        if not status.startswith(_FINE):  # config.yml may enable TLS, but is too slow to load here
            status = _securely(flags, host, port) or status
    except (ConfigInvalid, OSError, ValueError) as error:
        return f"unhealthy: {flags.listen_address}: {getattr(error, 'strerror', None) or error}"
    if status.startswith(_FINE):
        return f"healthy: {flags.listen_address} answers"
    if status == _REFUSED:
        return f"healthy: {flags.listen_address} answers, but requires a client certificate"
    return f"unhealthy: {flags.listen_address} answers {status or 'nothing'}"


def _securely(flags: Flags, host: str | None, port: int) -> str:
    """Return the HTTP status line received over TLS, or an empty string if the server doesn't use TLS."""
    context = any_server()  # unverified: the peer is the local server, and no secret is sent
    if flags.tls_client_ca_file and flags.tls_cert_file:
        load_certificate_and_key(context, flags.tls_cert_file, flags.tls_key_file)
    with socket.create_connection((host, port)) as tcp_socket:
        try:
            tls_socket = context.wrap_socket(tcp_socket)
        except ssl.SSLError as error:
            if flags.tls_cert_file:
                raise
            return "" if error.reason != _ASKS else _REFUSED
        with tls_socket:
            try:
                return _exchange(tls_socket) or (_REFUSED if flags.tls_client_ca_file else "")
            except OSError as error:  # the handshake proved that the server has its certificate's key
                requires_client_cert = flags.tls_client_ca_file or getattr(error, "reason", "") == _ASKS
                return _REFUSED if requires_client_cert else ""


def _exchange(stream: socket.socket) -> str:
    stream.sendall(_REQUEST)
    with stream.makefile("rb") as response:
        return response.readline(_LONGEST_LINE).decode("latin-1").strip()
