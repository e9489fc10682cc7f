"""Requests an HTTP-01 challenge as a CA does.

The model is Boulder, the software of Let's Encrypt. Its redirect rules are those of the Baseline Requirements
(3.2.2.4.19), which bind all public CAs. Boulder prefers IPv6 for every URL, and falls back to IPv4 only if the
connection can't be opened. Redirects and fallbacks count toward one limit (va/http.go, as of December 2026).
"""

from __future__ import annotations

import enum
import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from urllib.parse import quote

import attrs
import httpx
import trio

from acme_manager import __version__
from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import DnsFailed, InvalidRequest
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from acme_manager.domain.certificates.names import IdentifierType, parse_identifier
from acme_manager.domain.endpoints.address_policy import AddressPolicy, is_forbidden_address
from acme_manager.server.http01.single_request import DEFAULT_PORTS, SingleResponse, send_single_request

_TIMEOUT_SECONDS = 5.0  # for a request with its redirects; a relay gives up on the server after 4 s
_CONNECT_TIMEOUT_SECONDS = 3.5  # tells a port that drops packets from a slow web server
_MAX_REQUESTS = 10
_MAX_RESPONSE_BYTES = 64 * 1024
_MAX_DISPLAYED_URL_CHARACTERS = 360
_REDIRECT_STATUSES = frozenset({301, 302, 307, 308})
_STATUSES_WITH_LOCATION = _REDIRECT_STATUSES | {303}
_NO_IPV6_ERRORS = frozenset({errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.ENETUNREACH})
# The default rules of common CDNs and web application firewalls refuse a request without these headers.
_HEADERS = {"User-Agent": f"Mozilla/5.0 (compatible; acme-manager/{__version__}; HTTP-01 check)", "Accept": "*/*"}

AddressResolver = Callable[[str], Awaitable[Sequence[str]]]
"""Returns the addresses of a DNS name, IPv6 first. Raises DnsFailed."""


@attrs.frozen
class RedirectTargets:
    """How to find the address of another name to which a site redirects, and which addresses may get a request."""

    resolve: AddressResolver
    policy: AddressPolicy

    @classmethod
    def from_config(cls, resolve: AddressResolver, common: CommonConfig) -> RedirectTargets:
        """Allow the addresses at which the server may check endpoints."""
        policy = AddressPolicy(
            networks=common.endpoint_networks,
            allows_public=common.endpoint_allow_public,
            advice="add its network to common.endpoint_networks in config.yml",
        )
        return cls(resolve, policy)


class RequestEnd(enum.Enum):
    """How a request has ended."""

    ANSWERED = enum.auto()  # with a response that is no redirect
    NOT_SENT = enum.auto()  # no CA connects to such an address
    CLOSED = enum.auto()  # the first connection could not be opened
    CLOSED_AFTER_REDIRECT = enum.auto()  # the connection to a redirect's target could not be opened
    NO_ANSWER = enum.auto()  # after a connection was open
    TOKEN_LOST = enum.auto()  # in a redirect, whose target therefore can't answer the challenge
    BAD_REDIRECT = enum.auto()  # that a CA can't follow
    OTHER_PORT = enum.auto()  # a redirect that only a private CA may follow
    NOT_FOLLOWED = enum.auto()  # a redirect to another name, which a CA would follow


@attrs.frozen(kw_only=True)
class RequestOutcome:
    """The end of a request and its redirects.

    `address` has received the last request. `url` is the last URL, for display. `problem` is a clause that says why
    there is no response.
    """

    end: RequestEnd
    address: str
    url: str
    is_redirected: bool = False
    is_timeout: bool = False
    problem: str = ""
    status: int = 0
    body: bytes = b""


class _RedirectNotFollowed(Exception):
    """Ends a request at a redirect. `reason` continues the clause that names the redirect's target."""

    def __init__(self, end: RequestEnd, reason: str) -> None:
        super().__init__(reason)
        self.end = end
        self.reason = reason


@attrs.define(kw_only=True, eq=False)
class ChallengeRequest:
    """One request for a token at one address of a name.

    A redirect within the name stays at `address`. If the name has an `other_address`, of the other IP version, a
    redirect that keeps the path tries both, IPv6 first. Without `redirect_targets`, no redirect to another name is
    followed.
    """

    name: str
    token: str
    address: str
    other_address: str = ""
    redirect_targets: RedirectTargets | None = None
    _urls: list[httpx.URL] = attrs.field(factory=list, init=False)
    _current_address: str = attrs.field(default="", init=False)
    _request_count: int = attrs.field(default=0, init=False)

    async def send(self) -> RequestOutcome:
        """Send the request, and follow its redirects. Failures are a part of the outcome."""
        host = f"[{self.name}]" if ":" in self.name else self.name
        self._urls = [httpx.URL(f"http://{host}{ACME_CHALLENGE_PATH}{self.token}")]
        self._current_address = self.address
        self._request_count = int(bool(self.other_address) and is_ipv6(self.other_address))  # which a CA tries first
        if is_forbidden_address(ip_address(self.address)):
            return self._build_outcome(RequestEnd.NOT_SENT, f"a CA can't connect to the address {self.address}")
        try:
            with trio.fail_after(_TIMEOUT_SECONDS):
                return await self._follow_redirects()
        except _RedirectNotFollowed as refusal:
            origin = _format_url(self._urls[-1].copy_with(raw_path=b"/")).removesuffix("/")
            problem = f"{self._current_address} redirects the challenge request to {origin}{refusal.reason}"
            return self._build_outcome(refusal.end, problem)
        except (httpx.TransportError, httpx.InvalidURL, trio.TooSlowError) as error:
            return self._describe_error(error)

    async def _follow_redirects(self) -> RequestOutcome:
        addresses: Sequence[str] = [self.address]
        while True:
            url = self._urls[-1]
            response = await self._request_with_fallback(addresses)
            if not (response.status in _STATUSES_WITH_LOCATION and "location" in response.headers):
                outcome = self._build_outcome(RequestEnd.ANSWERED, "")
                return attrs.evolve(outcome, status=response.status, body=response.body)
            try:
                self._urls.append(url.join(response.headers["location"]))
            except (httpx.InvalidURL, ValueError):
                problem = f"{self._current_address} redirects the challenge request to an invalid URL"
                return self._build_outcome(RequestEnd.BAD_REDIRECT, problem)
            self._check_redirect(response.status)
            addresses = await self._select_addresses(self._urls[-1])

    async def _request_with_fallback(self, addresses: Sequence[str]) -> SingleResponse:
        """Request the last URL at the first address that accepts a connection."""
        *preferred_addresses, last_address = addresses
        for address in preferred_addresses:
            with suppress(httpx.ConnectError, httpx.ConnectTimeout):
                return await self._request_at(address)
        return await self._request_at(last_address)

    async def _request_at(self, address: str) -> SingleResponse:
        if self._request_count == _MAX_REQUESTS:
            reason = f", but Let's Encrypt gives up after {_MAX_REQUESTS} requests"
            raise _RedirectNotFollowed(RequestEnd.BAD_REDIRECT, reason)
        self._request_count += 1
        self._current_address = address
        return await send_single_request(
            self._urls[-1],
            address,
            _HEADERS,
            connect_timeout=_CONNECT_TIMEOUT_SECONDS,
            max_body_bytes=_MAX_RESPONSE_BYTES,
        )

    def _check_redirect(self, status: int) -> None:
        """Raise _RedirectNotFollowed if a validation would fail at the last redirect."""
        *earlier_urls, target = self._urls
        if self.token not in str(target):
            raise _RedirectNotFollowed(RequestEnd.TOKEN_LOST, " without the challenge token")
        if status not in _REDIRECT_STATUSES:
            raise _RedirectNotFollowed(RequestEnd.BAD_REDIRECT, f" with status {status}, which CAs don't follow")
        if target.scheme not in DEFAULT_PORTS:
            raise _RedirectNotFollowed(RequestEnd.BAD_REDIRECT, ", but CAs follow only HTTP and HTTPS URLs")
        if target.port not in {None, *DEFAULT_PORTS.values()}:
            raise _RedirectNotFollowed(RequestEnd.OTHER_PORT, ", but public CAs connect only to ports 80 and 443")
        if target in earlier_urls:
            raise _RedirectNotFollowed(RequestEnd.BAD_REDIRECT, " in a loop")

    async def _select_addresses(self, target: httpx.URL) -> Sequence[str]:
        """Return the address for a redirect's target, and perhaps a fallback. Raises _RedirectNotFollowed."""
        if _get_host(target) == self.name:
            # One address of a name must not be able to choose the path that another address gets.
            keeps_path = target.path == self._urls[0].path
            if self.other_address and keeps_path:
                return sorted([self.address, self.other_address], key=is_ipv6, reverse=True)
            return [self.address]
        if self.redirect_targets is None:
            raise _RedirectNotFollowed(RequestEnd.NOT_FOLLOWED, ", which is another name")
        addresses = await _resolve_redirect_target(_get_host(target), self.redirect_targets.resolve)
        address = next((address for address in addresses if not lacks_ipv6_route(address)), addresses[0])
        refusal = self.redirect_targets.policy.explain_refusal(ip_address(address))
        if not refusal and lacks_ipv6_route(address):
            refusal = "the server has no IPv6 connectivity"
        if refusal:
            raise _RedirectNotFollowed(RequestEnd.NOT_FOLLOWED, f", which was not checked, because {refusal}")
        fallback = next((other for other in addresses if not is_ipv6(other)), address)
        if fallback == address or self.redirect_targets.policy.explain_refusal(ip_address(fallback)):
            return [address]
        return [address, fallback]

    def _describe_error(self, error: Exception) -> RequestOutcome:
        address = self._current_address
        is_connect_error = isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
        is_timeout = isinstance(error, httpx.TimeoutException | trio.TooSlowError)
        if is_timeout:
            problem = f"{address} does not answer requests from this server"
        elif is_connect_error:
            problem = f"this server can't connect to {address}: {error}"
        else:
            problem = f"{address} accepts the connection, but sends no valid response: {error}"
        end = RequestEnd.CLOSED if is_connect_error else RequestEnd.NO_ANSWER
        if len(self._urls) > 1:
            url = self._urls[-1]
            problem = f"after a redirect to port {url.port or DEFAULT_PORTS[url.scheme]}, {problem}"
            end = RequestEnd.CLOSED_AFTER_REDIRECT if is_connect_error else RequestEnd.NO_ANSWER
        return attrs.evolve(self._build_outcome(end, problem), is_timeout=is_timeout)

    def _build_outcome(self, end: RequestEnd, problem: str) -> RequestOutcome:
        return RequestOutcome(
            end=end,
            address=self._current_address,
            url=_format_url(self._urls[-1]),
            is_redirected=len(self._urls) > 1,
            problem=problem,
        )


async def _resolve_redirect_target(host: str, resolve: AddressResolver) -> Sequence[str]:
    """Return at least one address. Raises _RedirectNotFollowed."""
    try:
        identifier = parse_identifier(host)
        if identifier.type is IdentifierType.IP:
            return [identifier.value]
        with trio.fail_at(trio.current_effective_deadline() - _TIMEOUT_SECONDS / 10):  # ends before the request does
            addresses = await resolve(identifier.value)
    except InvalidRequest:
        raise _RedirectNotFollowed(RequestEnd.BAD_REDIRECT, ", which is not a valid name") from None
    except (DnsFailed, trio.TooSlowError) as error:
        reason = f", whose DNS lookup has failed: {str(error) or 'no answer in time'}"
        raise _RedirectNotFollowed(RequestEnd.NOT_FOLLOWED, reason) from None
    if not addresses:
        raise _RedirectNotFollowed(RequestEnd.BAD_REDIRECT, ", which has neither an A nor an AAAA record")
    return addresses


def _get_host(url: httpx.URL) -> str:
    """Return a URL's host in ASCII, as certificates have it. `url.host` decodes international names."""
    return url.raw_host.decode("ascii")


def _format_url(url: httpx.URL) -> str:
    """Return a URL as plain text, without the credentials and the query that a redirect may contain."""
    location = quote(url.netloc + url.raw_path.partition(b"?")[0], safe="/:[]%")
    return f"{url.scheme}://{location}"[:_MAX_DISPLAYED_URL_CHARACTERS]


def parse_unmapped_address(address: str) -> IPv4Address | IPv6Address:
    """Parse an address. An IPv4-mapped IPv6 address becomes the IPv4 address, to which a connection would go."""
    parsed_address = ip_address(address)
    return getattr(parsed_address, "ipv4_mapped", None) or parsed_address


def is_ipv6(address: str) -> bool:
    """Return True if a connection to an address uses IPv6."""
    return parse_unmapped_address(address).version == 6


def lacks_ipv6_route(address: str) -> bool:
    """Return True for an IPv6 address if this server has no IPv6 connectivity."""
    error = _find_route_error(address) if is_ipv6(address) else None
    return error is not None and error.errno in _NO_IPV6_ERRORS


def has_route(address: str) -> bool:
    """Return True if this server's routing table has an entry for an address."""
    return _find_route_error(address) is None


def _find_route_error(address: str) -> OSError | None:
    """Ask this machine's routing table. Connecting a UDP socket sends nothing, so no peer can influence the result."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as udp_socket:
            udp_socket.connect((address, 80))
    except OSError as error:
        return error
    return None
