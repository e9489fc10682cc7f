"""Throttles failed authentication attempts.

A source is a peer together with the client address in its forwarding header. The header distinguishes clients behind
one load balancer, but it can be forged, so each peer also has its own bucket.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address, ip_address
from operator import itemgetter

import attrs

_ADDRESS_WITH_PORT = re.compile(r"\[(?P<v6>.+)\](?::\d+)?|(?P<v4>[\d.]+):\d+")


def normalize_client_address(text: str) -> IPv4Address | IPv6Address | str:
    """Parse an IP address in any notation, ignoring a port. Return the text itself if it is not an address.

    Some proxies add the client's port, which differs for each connection.
    """
    match = _ADDRESS_WITH_PORT.fullmatch(text.strip())
    host = text.strip()
    if match:
        host = match["v6"] or match["v4"]
    try:
        address = ip_address(host)
    except ValueError:
        return text
    return getattr(address, "ipv4_mapped", None) or address


def get_client_network_key(text: str) -> object:
    """Return a key for all addresses that one client controls: an IPv4 address, or an IPv6 /64."""
    address = normalize_client_address(text)
    return int(address) >> 64 if isinstance(address, IPv6Address) else address


_MAX_BUCKETS = 10_000


@attrs.define(eq=False)
class PerSourceTokenBuckets:
    """One bucket per source: `burst` attempts at once, and one more every `refill` seconds. Times are monotonic."""

    burst: int
    refill: float
    _full_at: dict[str, float] = attrs.field(factory=dict, init=False)

    def compute_wait_seconds(self, source: str, now: float, count: int = 1) -> float:
        """Return the seconds until that source may make `count` attempts; 0: now."""
        next_allowed_at = self._full_at.get(source, now) - (self.burst - count) * self.refill
        return max(0.0, next_allowed_at - now)

    def record_attempt(self, source: str, now: float, count: int = 1) -> None:
        """Count attempts."""
        if len(self._full_at) >= _MAX_BUCKETS:
            # Keep the emptiest buckets. Otherwise an attacker with many addresses could reset each of their buckets.
            self._full_at = dict(sorted(self._full_at.items(), key=itemgetter(1), reverse=True)[: _MAX_BUCKETS // 2])
        self._full_at[source] = max(self._full_at.get(source, now), now) + count * self.refill


class FailedAuthenticationThrottle:
    """Limits failed authentication attempts per source and per peer."""

    def __init__(self) -> None:
        self._sources = PerSourceTokenBuckets(burst=10, refill=6.0)
        self._peers = PerSourceTokenBuckets(burst=100, refill=0.5)

    def compute_wait_seconds(self, peer: str, forwarded: str, now: float) -> float:
        """Return the seconds until the next attempt is allowed; 0: now."""
        peer, source = _build_bucket_keys(peer, forwarded)
        return max(self._sources.compute_wait_seconds(source, now), self._peers.compute_wait_seconds(peer, now))

    def record_failed_attempt(self, peer: str, forwarded: str, now: float) -> None:
        """Count a failed attempt."""
        peer, source = _build_bucket_keys(peer, forwarded)
        self._sources.record_attempt(source, now)
        self._peers.record_attempt(peer, now)


def _build_bucket_keys(peer: str, forwarded: str) -> tuple[str, str]:
    """Return the keys of the peer's bucket and of the source's bucket."""
    return str(get_client_network_key(peer)), f"{get_client_network_key(peer)} {get_client_network_key(forwarded)}"
