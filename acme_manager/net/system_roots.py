"""Reads the root certificates that the operating system trusts."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Sequence
from contextlib import suppress

from cryptography import x509

from acme_manager.net.tls import create_client_tls_context, get_trust_store_fingerprint


def read_system_roots() -> Sequence[x509.Certificate]:
    """Return the system's roots. Call this in a thread: the trust store is parsed again after each change."""
    return _parse_system_roots(get_trust_store_fingerprint())


@functools.lru_cache(maxsize=1)
def _parse_system_roots(_fingerprint: object) -> Sequence[x509.Certificate]:
    roots = []
    with warnings.catch_warnings(action="ignore"):  # some public roots have the serial number 0
        for der in create_client_tls_context().get_ca_certs(binary_form=True):
            with suppress(ValueError, x509.InvalidVersion):
                roots.append(x509.load_der_x509_certificate(der))
    return tuple(roots)
