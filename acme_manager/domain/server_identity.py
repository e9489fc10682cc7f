"""The server's own key, and the certificates that it makes for it: all of that follows from one secret.

So it is the same on every node, and after every start: whoever has pinned the key, like `curl --pinnedpubkey`, or
trusts the CA, knows the server whichever node answers. The CAs that the configuration names certify the same key.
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
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551  # of the curve P-256
_BEGIN = datetime(2026, 1, 1, tzinfo=UTC)
_END = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
_PERIOD = timedelta(days=180)  # each has a certificate of its own, which is also valid in the next one
_SKEW = timedelta(days=2)
_EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
_LATEST = _END - 3 * _PERIOD


class ServerIdentity:
    """What follows from a secret. Signatures have nothing random, so that certificates are equal byte for byte."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._key = self._derive("server")

    def _derive(self, purpose: str) -> ec.EllipticCurvePrivateKey:
        """Return a key for one purpose (HKDF, and FIPS 186-5 appendix A.2.1)."""
        found = int.from_bytes(HKDF(hashes.SHA256(), 48, _CONTEXT, purpose.encode()).derive(self._secret))
        return ec.derive_private_key(found % (_ORDER - 1) + 1, ec.SECP256R1())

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
        public = self._signer.public_key()
        return (
            x509.CertificateBuilder(self._name, self._name, public, 1, _BEGIN, _END)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(SIGNS_CERTIFICATES, critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
            .sign(self._signer, hashes.SHA256(), ecdsa_deterministic=True)
        )

    @property
    def _name(self) -> x509.Name:
        number = x509.SubjectKeyIdentifier.from_public_key(self._signer.public_key()).digest.hex()[:8]
        return common_name(f"ACME Manager {number}")

    def chain(self, names: Iterable[str], at: datetime) -> str:
        """Return a certificate for these names at that time, and that of the CA, in PEM.

        It is the same for half a year, so that a browser asks only once whether to accept it.
        """
        begun = period_of(at)
        alternatives = [general_name(one) for one in _usable(names)]
        told = f"{begun.isoformat()} {' '.join(str(one.value) for one in alternatives)}"
        serial = int.from_bytes(hashlib.sha256(told.encode()).digest()[:16])
        subject = common_name("ACME Manager")
        last = begun + 2 * _PERIOD
        builder = x509.CertificateBuilder(self._name, subject, self._key.public_key(), serial, begun - _SKEW, last)
        leaf = for_tls(builder, alternatives, self._signer.public_key()).sign(
            self._signer, hashes.SHA256(), ecdsa_deterministic=True
        )
        return "".join(one.public_bytes(Encoding.PEM).decode() for one in (leaf, self.authority))

    def csr(self, names: Sequence[Identifier]) -> str:
        """Return what a CA gets for these names: a CSR as `CertificateParams` has it."""
        request = x509.load_der_x509_csr(make_csr(self._key, names))
        return base64.b64encode(request.public_bytes(Encoding.PEM)).decode()

    def belongs_to(self, chain: str) -> bool:
        """Return whether the first certificate of a PEM text is for this key. Raises ValueError."""
        return spki(x509.load_pem_x509_certificate(chain.encode())) == spki(self._key)


def period_of(at: datetime) -> datetime:
    """Return when the period begins whose certificate is shown at that time, however wrong the clock is."""
    first = datetime.min.replace(tzinfo=UTC)
    return first + (min(max(at, _EARLIEST), _LATEST) - first) // _PERIOD * _PERIOD


def _usable(names: Iterable[str]) -> list[Identifier]:
    """Return those names that a certificate can have: the names of hosts need not be among them."""
    found = dict[Identifier, None]()
    for name in names:
        with suppress(InvalidRequest):
            found[parse_identifier(name)] = None
    return list(found)
