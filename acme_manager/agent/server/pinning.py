"""Verifies a server by its pinned public key."""

from __future__ import annotations

import re
import ssl
from collections.abc import Collection

from cryptography import x509

from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.domain.certificates.keys import PIN_PREFIX, compute_public_key_pin, encode_public_key_info

PIN_MISMATCH_VERIFY_CODE = -1  # `verify_code` of the error raised when the pinned key does not match
_PIN_SEPARATOR = re.compile(r"[\s,;]+")
_BASE64_SHA256 = re.compile(r"[A-Za-z0-9+/]{43}=")


def parse_pinned_keys(text: str) -> Collection[str]:
    """Read one key or several, separated as in curl or by commas. Raises ValueError."""
    digests = [pin.removeprefix(PIN_PREFIX) for pin in _PIN_SEPARATOR.split(text.strip().strip("\"'")) if pin]
    if not digests or not all(map(_BASE64_SHA256.fullmatch, digests)):
        raise ValueError(
            f"must be {PIN_PREFIX} followed by a SHA-256 hash in base64, as printed by `acme-manager-server init`"
        )
    return frozenset(PIN_PREFIX + digest for digest in digests)


def build_pinned_tls_context(pins: Collection[str]) -> ssl.SSLContext:
    """Return a context that accepts only servers with one of these keys. Nothing is sent to any other."""

    class PinVerifyingSslObject(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            certificate_der = self.getpeercert(binary_form=True)
            assert certificate_der is not None, "a server shows a certificate in every handshake"
            key = compute_public_key_pin(encode_public_key_info(x509.load_der_x509_certificate(certificate_der)))
            if key not in pins:
                error = ssl.SSLCertVerificationError("the server's public key does not match the pinned key")
                error.verify_code = PIN_MISMATCH_VERIFY_CODE
                error.verify_message = f"the server's key is {key}, which is not the pinned key"
                raise error

    context = create_unverified_tls_context()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.sslobject_class = PinVerifyingSslObject
    return context
