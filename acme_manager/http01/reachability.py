"""Looks whether port 80 of a name leads to this server, as it has to once a CA asks there for a challenge."""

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

_NOBODYS = "is-this-acme-manager"  # no CA's: every node answers that it doesn't know it
_PATIENCE = 4.0  # seconds for all addresses
_MOST = 4  # addresses
_REDIRECTS = 5  # that are followed
_LONGEST = 64 * 1024  # octets of an answer

Seen = tuple[bool | None, str]
"""Whether this server answers, and what was seen. None: that can't be told from here."""
LeadsHere = Callable[[str, Sequence[str]], Awaitable[Seen]]


async def leads_here(name: str, addresses: Sequence[str]) -> Seen:
    """Ask for a challenge at the first addresses of a name, as a CA does. One that leads elsewhere makes it a no."""
    seen = await together(lambda one: _ask(name, one), addresses[:_MOST])
    return next(one for answer in (False, True, None) for one in seen if one[0] is answer)


async def _ask(name: str, address: str) -> Seen:
    known = ip_address(address)
    if known.is_link_local or known.is_multicast or known.is_unspecified:
        return None, f"a CA can't connect to the address {address}"
    url = httpx.URL(f"http://{f'[{name}]' if ':' in name else name}/{WELL_KNOWN}/{_NOBODYS}")
    connections = KeptConnections(any_server(), most=1, idle=0)
    with trio.move_on_after(_PATIENCE):
        try:
            for _ in range(_REDIRECTS):
                headers = {"Host": url.netloc.decode("ascii")}
                more = {"sni_hostname": name}
                request = httpx.Request("GET", url.copy_with(host=address), headers=headers, extensions=more)
                answer = await connections.handle_async_request(request)
                body = await body_of(answer, _LONGEST)
                if not answer.has_redirect_location:
                    if str(ChallengeNotFound(_NOBODYS)).encode() in (body or b""):
                        return True, f"{address} reaches this server"
                    return False, (
                        f"{address} reaches a different server, which answers with status {answer.status_code}"
                    )
                url = url.join(answer.headers["location"])
                if url.host != name or url.port is not None:  # a CA follows it, wherever that is
                    return None, (
                        f"{address} redirects the challenge request to {url.scheme}://{url.netloc.decode('ascii')}"
                    )
        except (httpx.TransportError, httpx.InvalidURL) as error:
            return None, f"this server can't connect to {address}: {error}"
        return False, f"{address} redirects the challenge request too many times"
    return None, f"{address} does not answer requests from this server"
