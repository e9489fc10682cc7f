"""Runs the relay on the sockets that systemd passes (sd_listen_fds(3))."""

from __future__ import annotations

import os
import sys
from contextlib import aclosing

import trio

from acme_manager.agent.relay.listener import RelayListener
from acme_manager.agent.relay.settings import SETTINGS_FILE
from acme_manager.agent.relay.upstream import ChallengeFetcher
from acme_manager.common.observability.logs import configure_logging

_FIRST_SOCKET_FD = 3
_EXIT_USAGE = 2


def main() -> int:
    """Relay challenges until the relay is idle, and return the exit code."""
    if os.environ.get("LISTEN_PID") != str(os.getpid()):
        sys.stderr.write(
            "acme-manager-client relay: systemd starts this command when a challenge request arrives. To see whether "
            "the relay is enabled, run `systemctl list-sockets 'acme-manager-*'`\n"
        )
        return _EXIT_USAGE
    configure_logging("info", "logfmt", sys.stdout.buffer)
    trio.run(_serve, range(_FIRST_SOCKET_FD, _FIRST_SOCKET_FD + int(os.environ["LISTEN_FDS"])))
    return 0


async def _serve(descriptors: range) -> None:
    listeners = [trio.SocketListener(trio.socket.socket(fileno=descriptor)) for descriptor in descriptors]
    async with aclosing(ChallengeFetcher(SETTINGS_FILE, os.environ)) as fetcher:
        await RelayListener(fetcher.fetch).serve_until_idle(listeners)
