"""Recognizes a Python that can't run a server, because FIPS mode has disabled BLAKE2.

Stored IDs and the digests that nodes compare are BLAKE2 digests with custom sizes. In FIPS mode, Red Hat's Python
disables its own BLAKE2, and offers OpenSSL's instead, which has one size. `usedforsecurity=False` doesn't help, and a
truncated digest has another value, because the size is an input of BLAKE2.
"""

from __future__ import annotations

import hashlib

FIPS_MODE_MESSAGE = (
    "the server can't run in FIPS mode: its stored data needs the hash function BLAKE2, which is disabled in this "
    "host's Python. Install the server on a host without FIPS mode. The agent and the acme-manager command don't need "
    "BLAKE2"
)


def is_blake2_available() -> bool:
    """Return True if this Python computes BLAKE2 digests with a custom size."""
    try:
        hashlib.blake2b(digest_size=8)
    except (TypeError, ValueError):  # the size is unknown to OpenSSL's BLAKE2, or the algorithm is refused
        return False
    return True
