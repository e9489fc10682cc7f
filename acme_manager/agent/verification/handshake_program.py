"""Prints the certificate (DER) that a server shows on the connection in standard input, or nothing if it has none.

With TLS 1.3, the client's signature algorithms decide which of its certificates a server shows. The ssl module can't
choose them, but OpenSSL reads them from OPENSSL_CONF when a process starts. So this is a program; probe.py runs it.
"""

from __future__ import annotations

import socket
import ssl
import sys

_PATIENCE = 30  # seconds; whoever runs this has less


def main(server_name: str) -> None:
    """Make the handshake."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = socket.socket(fileno=sys.stdin.fileno())
    connection.settimeout(_PATIENCE)
    try:
        with context.wrap_socket(connection, server_hostname=server_name or None) as tls:
            sys.stdout.buffer.write(tls.getpeercert(binary_form=True) or b"")
    except ssl.SSLError:
        pass


if __name__ == "__main__":
    main(sys.argv[1])
