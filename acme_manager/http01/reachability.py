"""Checks whether port 80 of a domain reaches this server, as a CA's http-01 validation requires."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from ipaddress import ip_address

import httpx
import trio

from acme_manager.errors import ChallengeNotFound
from acme_manager.http01.store import WELL_KNOWN
from acme_manager.net.pool import KeptConnections, body_of
from acme_manager.net.tls import any_server
from acme_manager.util.concurrency import together

_NOBODYS = "is-this-acme-manager"  # no CA issues it, so every node answers with its own not-found error
_PATIENCE = 4.0  # addresses are probed concurrently
_MOST = 4
_REDIRECTS = 5
_LONGEST = 64 * 1024

Seen = tuple[bool | None, str]
"""Whether this server answered, or None if the probe was inconclusive, and a description of the result."""
LeadsHere = Callable[[str, Sequence[str]], Awaitable[Seen]]


async def leads_here(name: str, addresses: Sequence[str]) -> Seen:
    """Request a challenge at the first addresses of a domain, as a CA does.

    The check fails if any address reaches another server. Otherwise it succeeds if any address reaches this server.
    """
    results = await together(lambda address: _ask(name, address), addresses[:_MOST])
    return next(result for verdict in (False, True, None) for result in results if result[0] is verdict)


async def _ask(name: str, address: str) -> Seen:
    parsed_address = ip_address(address)
    if parsed_address.is_link_local or parsed_address.is_multicast or parsed_address.is_unspecified:
        return None, f"a CA can't connect to the address {address}"
    host = f"[{name}]" if ":" in name else name
    url = httpx.URL(f"http://{host}/{WELL_KNOWN}/{_NOBODYS}")
    connections = KeptConnections(any_server(), most=1, idle=0)
    with trio.move_on_after(_PATIENCE):
        try:
            for _ in range(_REDIRECTS):
                headers = {"Host": url.netloc.decode("ascii")}
                extensions = {"sni_hostname": name}
                request = httpx.Request("GET", url.copy_with(host=address), headers=headers, extensions=extensions)
                response = await connections.handle_async_request(request)
                body = await body_of(response, _LONGEST)
                if not response.has_redirect_location:
                    if str(ChallengeNotFound(_NOBODYS)).encode() in (body or b""):
                        return True, f"{address} reaches this server"
                    return False, (
                        f"{address} reaches a different server, which answers with status {response.status_code}"
                    )
                url = url.join(response.headers["location"])
                if url.host != name or url.port is not None:  # a CA would follow the redirect, but this probe does not
                    return None, (
                        f"{address} redirects the challenge request to {url.scheme}://{url.netloc.decode('ascii')}"
                    )
        except (httpx.TransportError, httpx.InvalidURL) as error:
            return None, f"this server can't connect to {address}: {error}"
        return False, f"{address} redirects the challenge request too many times"
    return None, f"{address} does not answer requests from this server"
