"""Checks whether port 80 of a domain reaches this server, as a CA's http-01 validation requires."""

from __future__ import annotations

import enum
from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address

import attrs
import httpx
import trio

from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import PROBE_TOKEN
from acme_manager.common.net.pool import HttpConnectionPool, read_response_body
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.server.http01.external_store import WELL_KNOWN

_PROBE_TIMEOUT_SECONDS = 4.0  # addresses are probed concurrently
_MAX_ADDRESSES = 4
_MAX_REDIRECTS = 5
_MAX_RESPONSE_BYTES = 64 * 1024
_MAX_DISPLAYED_PATH_CHARACTERS = 100
_GATEWAY_ERRORS = frozenset({502, 503, 504})


class Http01Fault(enum.StrEnum):
    """Why a challenge request does not reach this server. Each value is the key of the runbook entry with the fix."""

    NO_ROUTE = "no challenge route"
    REDIRECTED = "challenge redirected"
    ROUTE_FAILS = "challenge route fails"
    UNREACHABLE = "port 80 unreachable"


@attrs.frozen
class ReachabilityResult:
    """The result of a probe. `ok` is None if the CA may get another result, for example on its own network path."""

    ok: bool | None
    detail: str
    fault: Http01Fault | None = None
    final_url: str = ""  # of a probe that has not reached this server
    has_external_redirect: bool = False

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


async def check_http01_reachability(domain: str, addresses: Sequence[str]) -> ReachabilityResult:
    """Request a challenge at the first addresses of a domain, as a CA does.

    The check fails if any address reaches another server. Otherwise it succeeds if any address reaches this server.
    """
    results = await map_concurrently(lambda address: _probe_http01_address(domain, address), addresses[:_MAX_ADDRESSES])
    return next(result for verdict in (False, True, None) for result in results if result.ok is verdict)


async def _probe_http01_address(domain: str, address: str) -> ReachabilityResult:
    parsed_address = ip_address(address)
    if parsed_address.is_link_local or parsed_address.is_multicast or parsed_address.is_unspecified:
        return ReachabilityResult(None, f"a CA can't connect to the address {address}", Http01Fault.UNREACHABLE)
    host = f"[{domain}]" if ":" in domain else domain
    url = httpx.URL(f"http://{host}/{WELL_KNOWN}/{PROBE_TOKEN}")
    connections = HttpConnectionPool(create_unverified_tls_context(), max_connections=1, idle_timeout=0)
    is_redirected = False

    def describe_failure(ok: bool | None, detail: str, fault: Http01Fault) -> ReachabilityResult:
        if is_redirected:
            detail = f"after a redirect to port {443 if url.scheme == 'https' else 80}, {detail}"
            if fault is not Http01Fault.ROUTE_FAILS:
                fault = Http01Fault.REDIRECTED
        return ReachabilityResult(ok, detail, fault, _format_url(url))

    with trio.move_on_after(_PROBE_TIMEOUT_SECONDS):
        try:
            for _ in range(_MAX_REDIRECTS):
                headers = {"Host": url.netloc.decode("ascii")}
                extensions = {"sni_hostname": domain}
                request = httpx.Request("GET", url.copy_with(host=address), headers=headers, extensions=extensions)
                response = await connections.handle_async_request(request)
                body = await read_response_body(response, _MAX_RESPONSE_BYTES)
                if not response.has_redirect_location:
                    if str(ChallengeNotFound(PROBE_TOKEN)).encode() in (body or b""):
                        return ReachabilityResult(True, f"{address} reaches this server")
                    status = response.status_code
                    detail = f"{address} reaches a different server, which answers with status {status}"
                    fault = Http01Fault.ROUTE_FAILS if status in _GATEWAY_ERRORS else Http01Fault.NO_ROUTE
                    return describe_failure(False, detail, fault)
                url = url.join(response.headers["location"])
                # A CA would follow the redirect, but this probe does not.
                if url.host != domain or url.port is not None:
                    detail = f"{address} redirects the challenge request to {url.scheme}://{url.netloc.decode('ascii')}"
                    return ReachabilityResult(None, detail, final_url=_format_url(url), has_external_redirect=True)
                is_redirected = True
        except (httpx.TransportError, httpx.InvalidURL) as error:
            return describe_failure(None, f"this server can't connect to {address}: {error}", Http01Fault.UNREACHABLE)
        detail = f"{address} redirects the challenge request too many times"
        return ReachabilityResult(False, detail, Http01Fault.REDIRECTED, _format_url(url))
    return describe_failure(None, f"{address} does not answer requests from this server", Http01Fault.UNREACHABLE)


def _format_url(url: httpx.URL) -> str:
    """Return a URL for display, without the credentials and the query that a redirect may contain."""
    path = url.raw_path.partition(b"?")[0].decode("ascii")
    return f"{url.scheme}://{url.netloc.decode('ascii')}{path[:_MAX_DISPLAYED_PATH_CHARACTERS]}"
