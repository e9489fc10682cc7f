"""A cheap key exchange for the TLS clients of tests that connect thousands of times."""

from __future__ import annotations

import ssl


def use_fast_key_exchange(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make a client offer only P-256. A system that prefers P-384 triples the CPU time of a handshake, on both sides.

    With TLS 1.2, such a client can't use a certificate on another curve.
    """
    context.set_ecdh_curve("prime256v1")
    return context
