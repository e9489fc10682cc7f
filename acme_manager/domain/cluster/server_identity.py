"""The server's own key and self-signed certificates, all derived from one secret.

They are therefore the same on every node and after every restart. A client that pins the key (`curl --pinnedpubkey`) or
trusts the CA recognizes the server, whichever node responds. The configured CAs certify the same key.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import (
    CA_KEY_USAGE,
    add_tls_extensions,
    build_x509_name,
    compute_public_key_pin,
    create_csr,
    encode_public_key_info,
    identifier_to_general_name,
    key_to_pem,
)
from acme_manager.domain.certificates.names import Identifier, parse_identifier

STORAGE_SERVER_NAME = "storage.acme-manager.internal"
"""The name in every node's certificate for the embedded storage, so that addresses may change."""

_HKDF_SALT = b"acme-manager server identity v1"
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_CA_NOT_BEFORE = datetime(2026, 1, 1, tzinfo=UTC)
_CA_NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
_ROTATION_PERIOD = timedelta(days=180)  # each period has its own certificate, which is also valid in the next period
_BACKDATING = timedelta(days=2)
_EARLIEST_TIME = datetime(1970, 1, 1, tzinfo=UTC)
_LATEST_TIME = _CA_NOT_AFTER - 3 * _ROTATION_PERIOD


class ServerIdentity:
    """The keys and certificates derived from a secret. Signatures are deterministic, so certificates are identical."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._key = self._derive_private_key("server")

    def _derive_private_key(self, purpose: str) -> ec.EllipticCurvePrivateKey:
        """Return a key for one purpose (HKDF, and FIPS 186-5 appendix A.2.1)."""
        seed = int.from_bytes(HKDF(hashes.SHA256(), 48, _HKDF_SALT, purpose.encode()).derive(self._secret))
        return ec.derive_private_key(seed % (_P256_ORDER - 1) + 1, ec.SECP256R1())

    @cached_property
    def key(self) -> str:
        """The private key in PEM."""
        return key_to_pem(self._key)

    @cached_property
    def pin(self) -> str:
        """The public key's hash, as `curl --pinnedpubkey` takes it."""
        return compute_public_key_pin(encode_public_key_info(self._key))

    @cached_property
    def _ca_key(self) -> ec.EllipticCurvePrivateKey:
        return self._derive_private_key("authority")

    @cached_property
    def ca_certificate(self) -> x509.Certificate:
        """The CA's certificate, which never changes."""
        public_key = self._ca_key.public_key()
        return (
            x509.CertificateBuilder(self._ca_subject, self._ca_subject, public_key, 1, _CA_NOT_BEFORE, _CA_NOT_AFTER)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(CA_KEY_USAGE, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
            .sign(self._ca_key, hashes.SHA256(), ecdsa_deterministic=True)
        )

    @property
    def _ca_subject(self) -> x509.Name:
        key_id = x509.SubjectKeyIdentifier.from_public_key(self._ca_key.public_key()).digest.hex()[:8]
        return build_x509_name(f"ACME Manager {key_id}")

    def build_certificate_chain(self, names: Iterable[str], at: datetime) -> str:
        """Return a certificate for these names at that time, followed by the CA's certificate, in PEM.

        The certificate stays the same for half a year, so that a browser asks only once whether to accept it.
        """
        period_start = compute_rotation_period_start(at)
        alternatives = [identifier_to_general_name(identifier) for identifier in _parse_valid_identifiers(names)]
        serial_input = f"{period_start.isoformat()} {' '.join(str(name.value) for name in alternatives)}"
        serial = int.from_bytes(hashlib.sha256(serial_input.encode()).digest()[:16])
        subject = build_x509_name("ACME Manager")
        not_after = period_start + 2 * _ROTATION_PERIOD
        builder = x509.CertificateBuilder(
            self._ca_subject, subject, self._key.public_key(), serial, period_start - _BACKDATING, not_after
        )
        leaf = add_tls_extensions(builder, alternatives, self._ca_key.public_key()).sign(
            self._ca_key, hashes.SHA256(), ecdsa_deterministic=True
        )
        return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in (leaf, self.ca_certificate))

    def build_csr(self, names: Sequence[Identifier]) -> str:
        """Return a CSR for these names, in the format of `CertificateParams.csr`."""
        request = x509.load_der_x509_csr(create_csr(self._key, names))
        return base64.b64encode(request.public_bytes(Encoding.PEM)).decode()

    def matches_certificate_key(self, chain: str) -> bool:
        """Return whether the first certificate of a PEM text is for this key. Raises ValueError."""
        return encode_public_key_info(x509.load_pem_x509_certificate(chain.encode())) == encode_public_key_info(
            self._key
        )


def compute_rotation_period_start(at: datetime) -> datetime:
    """Return the start of the rotation period that contains the time, however wrong the clock is."""
    first = datetime.min.replace(tzinfo=UTC)
    return first + (min(max(at, _EARLIEST_TIME), _LATEST_TIME) - first) // _ROTATION_PERIOD * _ROTATION_PERIOD


def _parse_valid_identifiers(names: Iterable[str]) -> list[Identifier]:
    """Return the names that a certificate can have, without duplicates. Host names are not always valid."""
    identifiers = dict[Identifier, None]()
    for name in names:
        with suppress(InvalidRequest):
            identifiers[parse_identifier(name)] = None
    return list(identifiers)
