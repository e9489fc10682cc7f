"""Checks whether port 80 of a domain reaches this server, as a CA's http-01 validation requires."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address

import httpx
import trio

from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.pool import HttpConnectionPool, read_response_body
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.http01.external_store import WELL_KNOWN

_PROBE_TOKEN = "is-this-acme-manager"  # no CA issues it, so every node answers with its own not-found error  # noqa: S105 not a secret
_PROBE_TIMEOUT_SECONDS = 4.0  # addresses are probed concurrently
_MAX_ADDRESSES = 4
_MAX_REDIRECTS = 5
_MAX_RESPONSE_BYTES = 64 * 1024

EXTERNAL_REDIRECT = "redirects the challenge request to "

ReachabilityResult = tuple[bool | None, str]
"""Whether this server answered, or None if the probe was inconclusive, and a description of the result."""
ReachabilityCheck = Callable[[str, Sequence[str]], Awaitable[ReachabilityResult]]


async def check_http01_reachability(domain: str, addresses: Sequence[str]) -> ReachabilityResult:
    """Request a challenge at the first addresses of a domain, as a CA does.

    The check fails if any address reaches another server. Otherwise it succeeds if any address reaches this server.
    """
    results = await map_concurrently(lambda address: _probe_http01_address(domain, address), addresses[:_MAX_ADDRESSES])
    return next(result for verdict in (False, True, None) for result in results if result[0] is verdict)


async def _probe_http01_address(domain: str, address: str) -> ReachabilityResult:
    parsed_address = ip_address(address)
    if parsed_address.is_link_local or parsed_address.is_multicast or parsed_address.is_unspecified:
        return None, f"a CA can't connect to the address {address}"
    host = f"[{domain}]" if ":" in domain else domain
    url = httpx.URL(f"http://{host}/{WELL_KNOWN}/{_PROBE_TOKEN}")
    connections = HttpConnectionPool(create_unverified_tls_context(), max_connections=1, idle_timeout=0)
    with trio.move_on_after(_PROBE_TIMEOUT_SECONDS):
        try:
            for _ in range(_MAX_REDIRECTS):
                headers = {"Host": url.netloc.decode("ascii")}
                extensions = {"sni_hostname": domain}
                request = httpx.Request("GET", url.copy_with(host=address), headers=headers, extensions=extensions)
                response = await connections.handle_async_request(request)
                body = await read_response_body(response, _MAX_RESPONSE_BYTES)
                if not response.has_redirect_location:
                    if str(ChallengeNotFound(_PROBE_TOKEN)).encode() in (body or b""):
                        return True, f"{address} reaches this server"
                    return False, (
                        f"{address} reaches a different server, which answers with status {response.status_code}"
                    )
                url = url.join(response.headers["location"])
                # A CA would follow the redirect, but this probe does not.
                if url.host != domain or url.port is not None:
                    return None, (f"{address} {EXTERNAL_REDIRECT}{url.scheme}://{url.netloc.decode('ascii')}")
        except (httpx.TransportError, httpx.InvalidURL) as error:
            return None, f"this server can't connect to {address}: {error}"
        return False, f"{address} redirects the challenge request too many times"
    return None, f"{address} does not answer requests from this server"
