"""Checks whether port 80 of a domain reaches this server, as a CA's http-01 validation requires, or one host."""

from __future__ import annotations

import errno
import socket
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Protocol

import attrs
import httpx
import trio

from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import PROBE_TOKEN, RELAY_WITHOUT_SERVER
from acme_manager.common.net.pool import HttpConnectionPool, read_response_body
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.http01.external_store import WELL_KNOWN

_PROBE_TIMEOUT_SECONDS = 4.0  # addresses are probed concurrently
_CONNECT_TIMEOUT_SECONDS = 3.5  # tells a port that drops packets from a slow web server
_MAX_ADDRESSES = 4
_MAX_REDIRECTS = 5
_MAX_RESPONSE_BYTES = 64 * 1024
_MAX_DISPLAYED_PATH_CHARACTERS = 100
_NO_ANSWER = "does not answer requests from this server"
_GATEWAY_ERRORS = frozenset({502, 503, 504})
_NO_IPV6_ERRORS = frozenset({errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.ENETUNREACH})


@attrs.frozen
class ReachabilityResult:
    """The result of a probe. `ok` is None if the CA may get another result, for example on its own network path."""

    ok: bool | None
    detail: str
    fault: Http01Fault | None = None
    final_url: str = ""  # of a probe that has not reached this server
    has_external_redirect: bool = False
    server_lacks_ipv6: bool = False  # so the address was not probed
    failed_address: str = ""  # has given a wrong answer
    reached_addresses: tuple[str, ...] = ()  # have passed the request to this server
    closed_addresses: tuple[str, ...] = ()  # have accepted no connection on port 80; see PreflightResult

    @property
    def remedy(self) -> str:
        """The one fix that applies; empty after a success."""
        if self.fault:
            advice = get_runbook_entry(self.fault).advice
            return advice[0].lower() + advice[1:].removesuffix(".")
        if self.ok:
            return ""
        return f'request that URL from outside your network: the answer must be "{ChallengeNotFound(PROBE_TOKEN)}"'


ReachabilityCheck = Callable[[str, Sequence[str]], Awaitable[ReachabilityResult]]


class ChallengeWithValue(Protocol):
    """A `token` that only one host answers with `value`."""

    @property
    def token(self) -> str:
        """The last part of the requested path."""

    @property
    def value(self) -> str:
        """The body of the host's response."""


NameChallengeProbe = Callable[[str, str, ChallengeWithValue], Awaitable[ReachabilityResult]]


@attrs.frozen(kw_only=True)
class _Expectation:
    """The token that a probe requests, the test for the response's status and body, and the words for both results."""

    token: str
    is_met: Callable[[int, bytes], bool]
    success: str
    failure: str


_OWN_RESPONDER = _Expectation(
    token=PROBE_TOKEN,
    is_met=lambda _status, body: str(ChallengeNotFound(PROBE_TOKEN)).encode() in body,
    success="reaches this server",
    failure="does not forward the request to this server, but answers",
)


async def check_http01_reachability(domain: str, addresses: Sequence[str]) -> ReachabilityResult:
    """Request a challenge at the first addresses of a domain, as a CA does.

    The check fails if any address reaches another server. Otherwise it succeeds if any address reaches this server.
    A success lists the closed addresses, because only earlier tests can tell whether this server should reach them.
    """
    probed = addresses[:_MAX_ADDRESSES]
    results = await map_concurrently(lambda address: _probe_http01_address(domain, address, _OWN_RESPONDER), probed)
    by_address = dict(zip(probed, results, strict=True))
    if all(result.closed_addresses for result in results):
        routed = [address for address in probed if _find_route_error(address) is None]
        if not routed:  # the fault is in this server's own network
            return attrs.evolve(results[0], closed_addresses=())
        # IPv4 addresses come last. More sites and servers have working IPv4 than IPv6.
        return attrs.evolve(by_address[routed[-1]], closed_addresses=tuple(probed))
    address = next(
        address for verdict in (False, True, None) for address in probed if by_address[address].ok is verdict
    )
    closed = [address for address in probed if by_address[address].closed_addresses]
    return attrs.evolve(
        by_address[address],
        failed_address=address if by_address[address].ok is False else "",
        reached_addresses=tuple(address for address in probed if by_address[address].ok),
        closed_addresses=_select_blocking_addresses(closed, addresses) if by_address[address].ok else (),
    )


def _select_blocking_addresses(closed: Sequence[str], addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the closed addresses that can fail a validation. A CA falls back from IPv6 to IPv4, but no further."""
    has_ipv4 = any(ip_address(address).version == 4 for address in addresses)
    without_fallback = [address for address in closed if ip_address(address).version == 4 or not has_ipv4]
    return tuple(address for address in without_fallback if _find_route_error(address) is None)


async def probe_name_challenge(domain: str, address: str, challenge: ChallengeWithValue) -> ReachabilityResult:
    """Request a host's challenge at one address of a domain. The probe succeeds only for exactly the right value."""
    if parse_unmapped_address(address).version == 6 and _lacks_ipv6_route(address):
        detail = f"{address} was not checked, because the server has no IPv6 connectivity"
        return ReachabilityResult(None, detail, Http01Fault.UNREACHABLE, server_lacks_ipv6=True)
    expectation = _Expectation(
        token=challenge.token,
        is_met=lambda status, body: status == HTTPStatus.OK and body == challenge.value.encode(),
        success="reaches this host",
        failure="reaches another host or a site without the challenge route, which answers",
    )
    return await _probe_http01_address(domain, address, expectation)


def parse_unmapped_address(address: str) -> IPv4Address | IPv6Address:
    """Parse an address. An IPv4-mapped IPv6 address becomes the IPv4 address, to which a connection would go."""
    parsed_address = ip_address(address)
    return getattr(parsed_address, "ipv4_mapped", None) or parsed_address


def _lacks_ipv6_route(address: str) -> bool:
    error = _find_route_error(address)
    return error is not None and error.errno in _NO_IPV6_ERRORS


def _find_route_error(address: str) -> OSError | None:
    """Ask this machine's routing table. Connecting a UDP socket sends nothing, so no peer can influence the result."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as udp_socket:
            udp_socket.connect((address, 80))
    except OSError as error:
        return error
    return None


async def _probe_http01_address(domain: str, address: str, expectation: _Expectation) -> ReachabilityResult:
    parsed_address = parse_unmapped_address(address)
    if parsed_address.is_link_local or parsed_address.is_multicast or parsed_address.is_unspecified:
        return ReachabilityResult(None, f"a CA can't connect to the address {address}", Http01Fault.UNREACHABLE)
    host = f"[{domain}]" if ":" in domain else domain
    url = httpx.URL(f"http://{host}/{WELL_KNOWN}/{expectation.token}")
    connections = HttpConnectionPool(create_unverified_tls_context(), max_connections=1, idle_timeout=0)
    is_redirected = False

    def describe_failure(ok: bool | None, detail: str, fault: Http01Fault) -> ReachabilityResult:
        if is_redirected:
            detail = f"after a redirect to port {443 if url.scheme == 'https' else 80}, {detail}"
            if fault not in {Http01Fault.ROUTE_FAILS, Http01Fault.RELAY_CUT_OFF}:
                fault = Http01Fault.REDIRECTED
        return ReachabilityResult(ok, detail, fault, _format_url(url))

    with trio.move_on_after(_PROBE_TIMEOUT_SECONDS):
        try:
            for _ in range(_MAX_REDIRECTS):
                headers = {"Host": url.netloc.decode("ascii")}
                extensions = {"sni_hostname": domain, "timeout": {"connect": _CONNECT_TIMEOUT_SECONDS}}
                request = httpx.Request("GET", url.copy_with(host=address), headers=headers, extensions=extensions)
                response = await connections.handle_async_request(request)
                body = await read_response_body(response, _MAX_RESPONSE_BYTES)
                if not response.has_redirect_location:
                    status = response.status_code
                    if expectation.is_met(status, body or b""):
                        return ReachabilityResult(True, f"{address} {expectation.success}")
                    return describe_failure(False, *_describe_wrong_answer(address, status, body, expectation))
                url = url.join(response.headers["location"])
                # A CA would follow the redirect, but this probe does not.
                if url.host != domain or url.port is not None:
                    return _evaluate_external_redirect(address, url, expectation.token)
                is_redirected = True
        except (httpx.TransportError, httpx.InvalidURL) as error:
            result = describe_failure(None, _describe_request_error(address, error), Http01Fault.UNREACHABLE)
            is_closed = isinstance(error, httpx.ConnectError | httpx.ConnectTimeout) and not is_redirected
            return attrs.evolve(result, closed_addresses=(address,) if is_closed else ())
        detail = f"{address} redirects the challenge request too many times"
        return ReachabilityResult(False, detail, Http01Fault.REDIRECTED, _format_url(url))
    return describe_failure(None, f"{address} {_NO_ANSWER}", Http01Fault.UNREACHABLE)


def _evaluate_external_redirect(address: str, target: httpx.URL, token: str) -> ReachabilityResult:
    """Return the result for a redirect to another name or port. No target can answer a challenge without its token."""
    detail = f"{address} redirects the challenge request to {target.scheme}://{target.netloc.decode('ascii')}"
    if token in str(target):
        return ReachabilityResult(None, detail, final_url=_format_url(target), has_external_redirect=True)
    detail += " without the challenge token"
    return ReachabilityResult(False, detail, Http01Fault.REDIRECTED, _format_url(target))


def _describe_request_error(address: str, error: Exception) -> str:
    if isinstance(error, httpx.ConnectTimeout):
        return f"{address} {_NO_ANSWER}"
    return f"this server can't connect to {address}: {error}"


def _describe_wrong_answer(
    address: str, status: int, body: bytes | None, expectation: _Expectation
) -> tuple[str, Http01Fault]:
    if body == RELAY_WITHOUT_SERVER:
        return f"the relay at {address} can't reach this server", Http01Fault.RELAY_CUT_OFF
    fault = Http01Fault.ROUTE_FAILS if status in _GATEWAY_ERRORS else Http01Fault.NO_ROUTE
    return f"{address} {expectation.failure} with status {status}", fault


def _format_url(url: httpx.URL) -> str:
    """Return a URL for display, without the credentials and the query that a redirect may contain."""
    path = url.raw_path.partition(b"?")[0].decode("ascii")
    return f"{url.scheme}://{url.netloc.decode('ascii')}{path[:_MAX_DISPLAYED_PATH_CHARACTERS]}"
