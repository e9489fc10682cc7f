"""Holds the settings with which the agent connects to the servers, and chooses the server to try first."""

from __future__ import annotations

import hashlib
import random
import ssl
from collections.abc import Mapping, Sequence

import attrs

READ_TIMEOUT_SECONDS = 60.0  # for a request that does not wait for the CA
CONNECT_TIMEOUT_SECONDS = 10.0


@attrs.frozen(kw_only=True)
class ServerConnectionSettings:
    """The servers' URLs, which end in `/api/v1`, with the API token and the TLS and proxy settings."""

    urls: tuple[str, ...]
    token: str = attrs.field(repr=False)
    fallback_tokens: tuple[str, ...] = attrs.field(default=(), repr=False)  # tried next if `token` is rejected
    token_advice: str = ""  # where the token comes from, and how to replace it
    tls: ssl.SSLContext | None = None  # None: the system's CAs are trusted
    environ: Mapping[str, str] = attrs.field(factory=dict, repr=False)  # specifies proxies
    verifies_tls: bool = True  # whether the servers' certificates are verified
    client_certificate_file: str = ""  # for error messages
    for_setup: bool = False  # advice refers to the flags of `setup`, not those of the service


@attrs.define(eq=False)
class PreferredServerSelector:
    """Remembers the server that was used last, so that an unavailable server costs its timeout only once."""

    url: str = ""
    _seed: bytes = attrs.field(factory=lambda: random.randbytes(8))  # noqa: S311 to spread the load

    def order_urls(self, urls: Sequence[str]) -> list[str]:
        """Return the URLs in the order in which to try them, starting with the preferred server or the first URL.

        Each agent has its own cyclic order, so that the agents of a failed node spread over all other nodes.
        """
        cycle = sorted(urls, key=lambda url: hashlib.sha256(self._seed + url.encode()).digest())
        first = cycle.index(self.url if self.url in urls else urls[0])
        return [*cycle[first:], *cycle[:first]]
