"""Prints the chain that a server presents on the socket in standard input, or nothing if it has none.

With TLS 1.3, the client's signature algorithms decide which certificate a server presents. The ssl module can't set
them, but OpenSSL reads them from OPENSSL_CONF when a process starts. So handshake.py runs this file in a new process.
"""

from __future__ import annotations

import socket
import ssl
import sys
from _ssl import ENCODING_DER

_HANDSHAKE_TIMEOUT_SECONDS = 30  # the caller's timeout is shorter


def main(server_name: str) -> None:
    """Perform the handshake, and write the certificates to standard output: DER in hex, one on each line."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    connection = socket.socket(fileno=sys.stdin.fileno())
    connection.settimeout(_HANDSHAKE_TIMEOUT_SECONDS)
    try:
        with context.wrap_socket(connection, server_hostname=server_name or None) as tls:
            # The public API for this needs Python 3.13.
            for certificate in tls._sslobj.get_unverified_chain():  # type: ignore[attr-defined]  # noqa: SLF001
                sys.stdout.write(f"{certificate.public_bytes(ENCODING_DER).hex()}\n")
    except ssl.SSLError:
        pass


if __name__ == "__main__":
    main(sys.argv[1])
