"""The two names of the built-in HTTP-01 responder in `http_challenge`.

Users read and write `builtin`. The Go program knows only `kvring`, and an agent orders a new certificate if the
stored value differs from its own. So input is converted to `kvring` when it is read. Storage, API responses and the
agent's requests never contain `builtin`.
"""

from __future__ import annotations

BUILTIN = "builtin"
STORED_BUILTIN = "kvring"


def to_stored_challenge_name(http_challenge: str) -> str:
    """Return an `http_challenge` value as it is stored, compared and sent to other programs."""
    return STORED_BUILTIN if http_challenge == BUILTIN else http_challenge


def to_display_challenge_name(http_challenge: str) -> str:
    """Return an `http_challenge` value as pages and messages show it."""
    return BUILTIN if http_challenge == STORED_BUILTIN else http_challenge


def format_challenge(challenge: str) -> str:
    """Return the label of a `challenge` value of the certificate list, such as "DNS-01 (route53)" for `dns: route53`.

    Filter URLs and CSV files contain the value, not the label.
    """
    challenge_type, _, solver = challenge.partition(": ")
    if challenge_type == "http":
        return f"HTTP-01 ({to_display_challenge_name(solver)})"
    if challenge_type == "dns":
        return f"DNS-01 ({solver})"
    return challenge.capitalize()


def describe_challenge(dns_provider: str, http_provider: str) -> str:
    """Return a challenge's type and provider, such as `DNS-01 (rfc2136)`; empty if there is no challenge."""
    if dns_provider:
        return f"DNS-01 ({dns_provider})"
    return f"HTTP-01 ({to_display_challenge_name(http_provider)})" if http_provider else ""
