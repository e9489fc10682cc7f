"""Performs a TLS handshake without a connection, to learn what OpenSSL accepts."""

from __future__ import annotations

import ssl
from contextlib import suppress


def perform_in_memory_handshake(
    server: ssl.SSLContext, client: ssl.SSLContext, server_name: str | None = None
) -> bytes:
    """Return the certificate that the server presents. Raises SSLCertVerificationError if it refuses the client."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server, server_hostname=server_name)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client_side, server_side, client_side, server_side, client_side):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client_side.getpeercert(binary_form=True) or b""
