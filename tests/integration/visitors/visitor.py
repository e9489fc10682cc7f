"""A visitor who validates certificates and follows redirects. Uses no code of the product."""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Collection, Mapping, Sequence
from itertools import product
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

from tests.integration.visitors.layouts import IPV4, IPV6, PATHS, SECOND_IPV4
from tests.support.key_exchange import use_fast_key_exchange
from tests.support.program import WAIT_TIMEOUT_SECONDS

_MAX_REDIRECTS = 8


class Visit(NamedTuple):
    """A request by a visitor who connects to the first of the `addresses` that accepts the connection."""

    url: str
    addresses: tuple[str, ...]


class Result(NamedTuple):
    """The `page` at the last URL, or else the `error`."""

    url: str
    page: str = ""
    error: str = ""


class Visitor:
    def __init__(self, roots: str) -> None:
        self._tls = use_fast_key_exchange(ssl.create_default_context(cadata=roots))

    def visit_all(self, names: Sequence[str], ipv6_names: Collection[str]) -> Mapping[Visit, Result]:
        """Request each page of each name at each address, and with both families if the name has an AAAA record."""
        results = {}
        for name, scheme, path in product(names, ("http", "https"), PATHS):
            routes = [(IPV4,), (SECOND_IPV4,), (IPV6,), *([(IPV6, IPV4)] if name in ipv6_names else [])]
            for addresses in routes:
                visit = Visit(f"{scheme}://{name}{path}", addresses)
                results[visit] = self._follow(visit)
        return results

    def _follow(self, visit: Visit) -> Result:
        url = visit.url
        for _ in range(_MAX_REDIRECTS):
            try:
                status, location, body = self._request(url, visit.addresses)
            except (OSError, http.client.HTTPException) as error:
                return Result(url, error=str(error))
            if not location:
                return Result(url, page=body) if status == 200 else Result(url, error=f"status {status}")
            url = urljoin(url, location)
        return Result(url, error="a redirect loop")

    def _request(self, url: str, addresses: Sequence[str]) -> tuple[int, str, str]:
        parts = urlsplit(url)
        connection = http.client.HTTPConnection(parts.netloc)
        connection.sock = _connect(addresses, parts.port or (443 if parts.scheme == "https" else 80))
        try:
            if parts.scheme == "https":
                connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=parts.hostname)
            connection.request("GET", url.removeprefix(f"{parts.scheme}://{parts.netloc}"))
            response = connection.getresponse()
            return response.status, response.getheader("Location", ""), response.read().decode()
        finally:
            connection.close()


def _connect(addresses: Sequence[str], port: int) -> socket.socket:
    try:
        connection = socket.create_connection((addresses[0], port), WAIT_TIMEOUT_SECONDS)
    except ConnectionRefusedError:
        if len(addresses) == 1:
            raise
        return _connect(addresses[1:], port)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection
