"""Where the relay listens and has its files. Imports next to nothing, because `sync` starts the relay first."""

from __future__ import annotations

import socket
from contextlib import suppress
from pathlib import Path

RELAY_ADDRESS = ("127.0.0.1", 402)  # as in acme-manager-client-relay.socket
RELAY_FOLDER = Path("/var/lib/acme-manager-client-relay")  # exists while a setup has enabled the relay


def start_relay_early() -> None:
    """Have systemd start an enabled relay, which takes as long as a command's own start. Does not wait."""
    with suppress(OSError):
        if RELAY_FOLDER.is_dir():
            with socket.socket() as connection:
                connection.setblocking(False)
                connection.connect_ex(RELAY_ADDRESS)  # on loopback, the handshake ends within this call
