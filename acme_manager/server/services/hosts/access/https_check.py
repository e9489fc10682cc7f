"""Checks whether the server reaches port 443 at the addresses where a host has answered on port 80."""

from __future__ import annotations

import errno
import socket
from collections import defaultdict
from collections.abc import Sequence

import trio

from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.hosts.sync import HttpsResult

_HTTPS_PORT = 443
_TIMEOUT_SECONDS = 3.5
_FIREWALL_ERRORS = frozenset(
    {errno.ECONNREFUSED, errno.ECONNRESET, errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EACCES}
)


class HttpsCheck:
    """The handshakes of one verification. A firewall affects all names, so each address gets one handshake."""

    def __init__(self) -> None:
        self._locks = defaultdict[str, trio.Lock](trio.Lock)
        self._results: dict[str, HttpsResult | None] = {}

    async def check_name(self, name: str, addresses: Sequence[str]) -> HttpsResult | None:
        """Return whether all addresses complete a TLS handshake; None if that is unknown."""

        async def check_address(address: str) -> HttpsResult | None:
            async with self._locks[address]:
                if address not in self._results:
                    self._results[address] = await _try_handshake(name, address)
            return self._results[address]

        results = await map_concurrently(check_address, addresses)
        failures = [result for result in results if result and not result.is_reachable]
        if failures:
            return failures[0]
        return results[0] if results and all(results) else None


async def _try_handshake(name: str, address: str) -> HttpsResult | None:
    """Return the result of a handshake with any certificate; None after an error of the server itself."""
    problem = "does not answer"
    with trio.move_on_after(_TIMEOUT_SECONDS):
        try:
            with trio.socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as connection:
                await connection.connect((address, _HTTPS_PORT))
                stream = trio.SocketStream(connection)
                await trio.SSLStream(stream, create_unverified_tls_context(), server_hostname=name).do_handshake()
        except trio.BrokenResourceError:
            problem = "completes no TLS handshake"
        except OSError as error:
            if error.errno not in _FIREWALL_ERRORS:
                return None
            problem = "refuses the connection"
        else:
            return HttpsResult(is_reachable=True)
    return HttpsResult(is_reachable=False, detail=f"port {_HTTPS_PORT} of {address} {problem}")
