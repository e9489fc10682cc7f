"""Checks which certificate a name has on port 443, at the addresses where a host has answered on port 80."""

from __future__ import annotations

import errno
import hashlib
import socket
from collections import defaultdict
from collections.abc import Sequence
from functools import partial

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
    """The handshakes of one verification. A firewall affects all names, so a failed address gets no second try."""

    def __init__(self) -> None:
        self._locks = defaultdict[str, trio.Lock](trio.Lock)
        self._first_results: dict[str, HttpsResult | None] = {}

    async def check_name(self, name: str, addresses: Sequence[str]) -> HttpsResult | None:
        """Return whether all addresses complete a TLS handshake, with their certificates; None if that is unknown."""
        results = await map_concurrently(partial(self._check_address, name), addresses)
        failures = [result for result in results if result and not result.is_reachable]
        if failures:
            return failures[0]
        if not (results and all(results)):
            return None
        fingerprints = {fingerprint for result in results if result for fingerprint in result.fingerprints}
        return HttpsResult(is_reachable=True, fingerprints=tuple(sorted(fingerprints)))

    async def _check_address(self, name: str, address: str) -> HttpsResult | None:
        async with self._locks[address]:
            if address not in self._first_results:
                self._first_results[address] = await _try_handshake(name, address)
                return self._first_results[address]
        first_result = self._first_results[address]
        if first_result and first_result.is_reachable:
            return await _try_handshake(name, address)
        return first_result


async def _try_handshake(name: str, address: str) -> HttpsResult | None:
    """Return the result of a handshake with any certificate; None after an error of the server itself."""
    problem = "does not answer"
    with trio.move_on_after(_TIMEOUT_SECONDS):
        try:
            with trio.socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as connection:
                await connection.connect((address, _HTTPS_PORT))
                stream = trio.SocketStream(connection)
                tls = trio.SSLStream(stream, create_unverified_tls_context(), server_hostname=name)
                await tls.do_handshake()
                certificate = tls.getpeercert(binary_form=True) or b""
        except trio.BrokenResourceError:
            problem = "completes no TLS handshake"
        except OSError as error:
            if error.errno not in _FIREWALL_ERRORS:
                return None
            problem = "refuses the connection"
        else:
            return HttpsResult(is_reachable=True, fingerprints=(hashlib.sha256(certificate).hexdigest(),))
    return HttpsResult(is_reachable=False, detail=f"port {_HTTPS_PORT} of {address} {problem}")
