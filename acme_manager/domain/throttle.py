"""Throttles failed authentication attempts.

A source is a peer together with the client address in its forwarding header. The header distinguishes clients behind
one load balancer, but it can be forged, so each peer also has its own bucket.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from operator import itemgetter

import attrs

_WRITTEN = re.compile(r"\[(?P<v6>.+)\](?::\d+)?|(?P<v4>[\d.]+):\d+")


def address_in(text: str) -> IPv4Address | IPv6Address | str:
    """Parse an IP address in any notation, ignoring a port. Return the text itself if it is not an address.

    Some proxies add the client's port, which differs for each connection.
    """
    match = _WRITTEN.fullmatch(text.strip())
    host = text.strip()
    if match:
        host = match["v6"] or match["v4"]
    try:
        address = ip_address(host)
    except ValueError:
        return text
    return getattr(address, "ipv4_mapped", None) or address


def household(text: str) -> object:
    """Return a key for all addresses that one client controls: an IPv4 address, or an IPv6 /64."""
    address = address_in(text)
    return int(address) >> 64 if isinstance(address, IPv6Address) else address


_MOST = 10_000


@attrs.define(eq=False)
class Buckets:
    """One bucket per source: `burst` attempts at once, and one more every `refill` seconds. Times are monotonic."""

    burst: int
    refill: float
    _full_at: dict[str, float] = attrs.field(factory=dict, init=False)

    def wait(self, source: str, now: float) -> float:
        """Return the seconds until that source may try again; 0: now."""
        next_allowed_at = self._full_at.get(source, now) - (self.burst - 1) * self.refill
        return max(0.0, next_allowed_at - now)

    def take(self, source: str, now: float) -> None:
        """Count an attempt."""
        if len(self._full_at) >= _MOST:
            # Keep the emptiest buckets. Otherwise an attacker with many addresses could reset each of their buckets.
            self._full_at = dict(sorted(self._full_at.items(), key=itemgetter(1), reverse=True)[: _MOST // 2])
        self._full_at[source] = max(self._full_at.get(source, now), now) + self.refill


class Throttle:
    """Limits failed authentication attempts per source and per peer."""

    def __init__(self) -> None:
        self._sources = Buckets(burst=10, refill=6.0)
        self._peers = Buckets(burst=100, refill=0.5)

    def wait(self, peer: str, forwarded: str, now: float) -> float:
        """Return the seconds until the next attempt is allowed; 0: now."""
        peer, source = _names(peer, forwarded)
        return max(self._sources.wait(source, now), self._peers.wait(peer, now))

    def failed(self, peer: str, forwarded: str, now: float) -> None:
        """Count a failed attempt."""
        peer, source = _names(peer, forwarded)
        self._sources.take(source, now)
        self._peers.take(peer, now)


def _names(peer: str, forwarded: str) -> tuple[str, str]:
    """Return the keys of the peer's bucket and of the source's bucket."""
    return str(household(peer)), f"{household(peer)} {household(forwarded)}"
