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

from acme_manager.domain.keys import (
    SIGNS_CERTIFICATES,
    common_name,
    for_tls,
    general_name,
    key_to_pem,
    make_csr,
    pin_of,
    spki,
)
from acme_manager.domain.names import Identifier, parse_identifier
from acme_manager.errors import InvalidRequest

_CONTEXT = b"acme-manager server identity v1"
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_BEGIN = datetime(2026, 1, 1, tzinfo=UTC)
_END = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
_PERIOD = timedelta(days=180)  # each period has its own certificate, which is also valid in the next period
_SKEW = timedelta(days=2)
_EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
_LATEST = _END - 3 * _PERIOD


class ServerIdentity:
    """The keys and certificates derived from a secret. Signatures are deterministic, so certificates are identical."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._key = self._derive("server")

    def _derive(self, purpose: str) -> ec.EllipticCurvePrivateKey:
        """Return a key for one purpose (HKDF, and FIPS 186-5 appendix A.2.1)."""
        seed = int.from_bytes(HKDF(hashes.SHA256(), 48, _CONTEXT, purpose.encode()).derive(self._secret))
        return ec.derive_private_key(seed % (_ORDER - 1) + 1, ec.SECP256R1())

    @cached_property
    def key(self) -> str:
        """The private key in PEM."""
        return key_to_pem(self._key)

    @cached_property
    def pin(self) -> str:
        """The public key's hash, as `curl --pinnedpubkey` takes it."""
        return pin_of(spki(self._key))

    @cached_property
    def _signer(self) -> ec.EllipticCurvePrivateKey:
        return self._derive("authority")

    @cached_property
    def authority(self) -> x509.Certificate:
        """The CA's certificate, which never changes."""
        public_key = self._signer.public_key()
        return (
            x509.CertificateBuilder(self._name, self._name, public_key, 1, _BEGIN, _END)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(SIGNS_CERTIFICATES, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
            .sign(self._signer, hashes.SHA256(), ecdsa_deterministic=True)
        )

    @property
    def _name(self) -> x509.Name:
        key_id = x509.SubjectKeyIdentifier.from_public_key(self._signer.public_key()).digest.hex()[:8]
        return common_name(f"ACME Manager {key_id}")

    def chain(self, names: Iterable[str], at: datetime) -> str:
        """Return a certificate for these names at that time, followed by the CA's certificate, in PEM.

        The certificate stays the same for half a year, so that a browser asks only once whether to accept it.
        """
        period_start = period_of(at)
        alternatives = [general_name(identifier) for identifier in _usable(names)]
        serial_input = f"{period_start.isoformat()} {' '.join(str(name.value) for name in alternatives)}"
        serial = int.from_bytes(hashlib.sha256(serial_input.encode()).digest()[:16])
        subject = common_name("ACME Manager")
        not_after = period_start + 2 * _PERIOD
        builder = x509.CertificateBuilder(
            self._name, subject, self._key.public_key(), serial, period_start - _SKEW, not_after
        )
        leaf = for_tls(builder, alternatives, self._signer.public_key()).sign(
            self._signer, hashes.SHA256(), ecdsa_deterministic=True
        )
        return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in (leaf, self.authority))

    def csr(self, names: Sequence[Identifier]) -> str:
        """Return a CSR for these names, in the format of `CertificateParams.csr`."""
        request = x509.load_der_x509_csr(make_csr(self._key, names))
        return base64.b64encode(request.public_bytes(Encoding.PEM)).decode()

    def belongs_to(self, chain: str) -> bool:
        """Return whether the first certificate of a PEM text is for this key. Raises ValueError."""
        return spki(x509.load_pem_x509_certificate(chain.encode())) == spki(self._key)


def period_of(at: datetime) -> datetime:
    """Return the start of the rotation period that contains the time, however wrong the clock is."""
    first = datetime.min.replace(tzinfo=UTC)
    return first + (min(max(at, _EARLIEST), _LATEST) - first) // _PERIOD * _PERIOD


def _usable(names: Iterable[str]) -> list[Identifier]:
    """Return the names that a certificate can have, without duplicates. Host names are not always valid."""
    identifiers = dict[Identifier, None]()
    for name in names:
        with suppress(InvalidRequest):
            identifiers[parse_identifier(name)] = None
    return list(identifiers)
