"""A visitor who validates certificates and follows redirects. Uses no code of the product."""

from __future__ import annotations

import http.client
import socket
import ssl
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import product
from typing import NamedTuple
from urllib.parse import urljoin, urlsplit

from tests.integration.visitors.layouts import (
    APPLICATION_PATH,
    IPV4,
    IPV6,
    PATHS,
    PRIVATE_PAGE,
    PRIVATE_PATH,
    SECOND_IPV4,
)
from tests.support.key_exchange import use_fast_key_exchange
from tests.support.program import WAIT_TIMEOUT_SECONDS

POSTED_BODY = "reading=21"
_MAX_REDIRECTS = 8
_METHOD_KEEPING_STATUSES = {307, 308}
_CHALLENGE = "/.well-known/acme-challenge/token"
_REQUESTS_FOR_PRIVATE_PAGE = (
    *(f"{method} PATH HTTP/1.0\nHost: NAME" for method in ("GET", "POST")),
    "GET PATH HTTP/1.0\nHost: NAME.:80",
    "GET http://NAMEPATH HTTP/1.0\nHost: NAME",
    *(f"GET {_CHALLENGE}/{parent * 3}.PATH HTTP/1.0\nHost: NAME" for parent in ("../", "%2e%2e/")),
    f"GET PATH?{_CHALLENGE} HTTP/1.0\nHost: NAME",
    "GET PATH HTTP/1.0\nHost: NAME\nAuthorization: Basic YTpi",
    "GET PATH HTTP/1.1\nHost: NAME\nConnection: close, Upgrade\nUpgrade: websocket",
    *(f"GET PATH HTTP/1.0\nHost: NAME\nX-Forwarded-Proto: {protocol}" for protocol in ("http", "unknown")),
)


class Visit(NamedTuple):
    """A request by a visitor who connects to the first of the `addresses` that accepts the connection."""

    url: str
    addresses: tuple[str, ...]
    method: str = "GET"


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
        requests = [*product(["GET"], ("http", "https"), PATHS), ("POST", "http", APPLICATION_PATH)]
        for name, (method, scheme, path) in product(names, requests):
            routes = [(IPV4,), (SECOND_IPV4,), (IPV6,), *([(IPV6, IPV4)] if name in ipv6_names else [])]
            for addresses in routes:
                visit = Visit(f"{scheme}://{name}{path}", addresses, method)
                results[visit] = self._follow(visit)
        return results

    def list_requests_with_private_page(self, name: str, addresses: tuple[str, ...]) -> Iterator[str]:
        """Yield the usual and unusual requests to port 80 that get the page which a site refuses over HTTPS."""
        assert self._follow(Visit(f"https://{name}{PRIVATE_PATH}", addresses)).error == "status 403"
        for template in _REQUESTS_FOR_PRIVATE_PAGE:
            request = template.replace("NAME", name).replace("PATH", PRIVATE_PATH)
            with _connect(addresses, 80) as connection, connection.makefile("rb") as response:
                connection.sendall(f"{request}\n\n".replace("\n", "\r\n").encode())
                if PRIVATE_PAGE.encode() in response.read():
                    yield request

    def _follow(self, visit: Visit) -> Result:
        url = visit.url
        method = visit.method
        for _ in range(_MAX_REDIRECTS):
            try:
                status, location, body = self._request(method, url, visit.addresses)
            except (OSError, http.client.HTTPException) as error:
                return Result(url, error=str(error))
            if not location:
                return Result(url, page=body) if status == 200 else Result(url, error=f"status {status}")
            url = urljoin(url, location)
            if status not in _METHOD_KEEPING_STATUSES:
                method = "GET"
        return Result(url, error="a redirect loop")

    def _request(self, method: str, url: str, addresses: Sequence[str]) -> tuple[int, str, str]:
        parts = urlsplit(url)
        connection = http.client.HTTPConnection(parts.netloc)
        connection.sock = _connect(addresses, parts.port or (443 if parts.scheme == "https" else 80))
        try:
            if parts.scheme == "https":
                connection.sock = self._tls.wrap_socket(connection.sock, server_hostname=parts.hostname)
            body = POSTED_BODY if method == "POST" else None
            connection.request(method, url.removeprefix(f"{parts.scheme}://{parts.netloc}"), body)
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
