"""A cheap key exchange for the TLS connections of tests. `scripts/test` selects openssl.cnf in this folder."""

from __future__ import annotations

import os
import ssl

OPENSSL_VARIABLES = {name: value for name, value in os.environ.items() if name == "OPENSSL_CONF"}
"""For the programs that get an environment of their own."""


def use_fast_key_exchange(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make a client offer only P-256. A system that prefers P-384 triples the CPU time of a handshake, on both sides.

    With TLS 1.2, such a client can't use a certificate on another curve.
    """
    context.set_ecdh_curve("prime256v1")
    return context
