"""The CA certificates of a private CA, and the CRLs that they have signed."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, cast

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import SignatureAlgorithmOID

from acme_manager.domain.certificates.client_validation import DefectKind, TrustStore, is_issued_by, validate_as_client
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.private_ca.crl_bundle import BundledCrl, extract_crls

_SHA1_SIGNATURES = frozenset({SignatureAlgorithmOID.RSA_WITH_SHA1, SignatureAlgorithmOID.ECDSA_WITH_SHA1})
_REVOKED_OR_UNTRUSTED = frozenset({DefectKind.REVOKED, DefectKind.CA_REVOKED, DefectKind.UNTRUSTED})


class SignedCrl(msgspec.Struct, frozen=True, kw_only=True):
    """A CRL with the fields that are needed often. `pem` has no trailing newline."""

    pem: str
    serials: frozenset[int]
    number: int
    this_update: datetime
    next_update: datetime

    @classmethod
    def parse(cls, pem: str) -> SignedCrl:
        """Parse a CRL. Raises ValueError."""
        crl = x509.load_pem_x509_crl(pem.encode())
        if crl.next_update_utc is None:
            raise ValueError("the CRL has no nextUpdate")
        numbers = [extension.value for extension in crl.extensions if isinstance(extension.value, x509.CRLNumber)]
        return cls(
            pem=pem.strip(),
            serials=frozenset(entry.serial_number for entry in crl),
            number=numbers[0].crl_number if numbers else 0,
            this_update=crl.last_update_utc,
            next_update=crl.next_update_utc,
        )

    @property
    def lifetime(self) -> timedelta:
        """The time from thisUpdate to nextUpdate."""
        return self.next_update - self.this_update

    def remaining_lifetime_share(self, now: datetime) -> float:
        """Return the share of the CRL's lifetime that is left: 1 when new, and 0 or less when expired."""
        return (self.next_update - now) / max(self.lifetime, timedelta(seconds=1))


class PrivateCaAuthority(msgspec.Struct, frozen=True, kw_only=True):
    """A root or intermediate in a PKI engine. `crl` is None if the engine can't sign a CRL with it."""

    issuer_id: str  # the engine's ID of this CA
    certificate: x509.Certificate
    is_default: bool = False  # whether the engine signs with this CA, unless a role names another issuer
    retired: bool = False  # only for roots
    crl: SignedCrl | None = None

    @property
    def name(self) -> str:
        """The subject, such as `CN=Example Root`."""
        return self.certificate.subject.rfc4514_string()

    @property
    def is_root(self) -> bool:
        """Whether the certificate is self-issued."""
        return self.certificate.issuer == self.certificate.subject

    @property
    def fingerprint(self) -> str:
        """The SHA-256 fingerprint of the certificate, in hex."""
        return self.certificate.fingerprint(SHA256()).hex()

    @property
    def crl_scope(self) -> str:
        """A digest of subject and key. Reissued and cross-signed certificates of one CA share it, and one CRL."""
        return hashlib.sha256(
            self.certificate.subject.public_bytes() + encode_public_key_info(self.certificate)
        ).hexdigest()[:32]


def certificate_to_pem(certificate: x509.Certificate) -> str:
    """Return a certificate in PEM."""
    return certificate.public_bytes(Encoding.PEM).decode()


def is_crl_signed_by(crl: x509.CertificateRevocationList, ca: x509.Certificate) -> bool:
    """Return whether a CA has signed a CRL."""
    try:
        return crl.issuer == ca.subject and crl.is_signature_valid(cast("Any", ca.public_key()))
    except (ValueError, TypeError, UnsupportedAlgorithm):
        return False


def select_crls_of_cas(bundle: str, cas: Sequence[x509.Certificate]) -> list[BundledCrl]:
    """Return the CRLs in a PEM text that these CAs have signed.

    A SHA-1 signature can't be verified here, so the CA's name decides: without that CRL, services refuse all clients.
    """
    subjects = {ca.subject for ca in cas}
    return [
        crl
        for crl in extract_crls(bundle)
        if any(is_crl_signed_by(crl.parsed, ca) for ca in cas)
        or (crl.parsed.issuer in subjects and crl.parsed.signature_algorithm_oid in _SHA1_SIGNATURES)
    ]


def read_revoked_serials(
    crls: Iterable[str], cas: Collection[x509.Certificate]
) -> dict[x509.Certificate, frozenset[int]]:
    """Return the serial numbers in PEM CRLs, by the CA that has signed each CRL. Raises ValueError."""
    parsed_crls = (x509.load_pem_x509_crl(pem.encode()) for pem in crls)
    return {
        ca: frozenset(entry.serial_number for entry in crl)
        for crl in parsed_crls
        for ca in cas
        if is_crl_signed_by(crl, ca)
    }


def find_root_certificates(certificate: x509.Certificate, cas: Iterable[x509.Certificate]) -> set[x509.Certificate]:
    """Return the roots among `cas` to which a certificate chains. With cross-signing there can be several."""
    unvisited = set(cas)
    ancestors = set[x509.Certificate]()
    children = [certificate]
    while children:
        child = children.pop()
        parents = {ca for ca in unvisited if is_issued_by(child, ca)}
        unvisited -= parents
        ancestors |= parents
        children.extend(parents)
    return {ca for ca in ancestors if ca.issuer == ca.subject}


def list_trusted_intermediates(
    cas: Sequence[x509.Certificate], trust: TrustStore, now: datetime
) -> list[x509.Certificate]:
    """Return the unrevoked intermediates below the trusted roots, in the same order on every node.

    Expired intermediates stay, because each change restarts services. A root's cross-signed certificate is left out,
    because it would only make paths longer.
    """
    root_names = {root.subject for root in trust.roots}
    intermediates = []
    for ca in set(cas):
        verdict = validate_as_client([ca, *cas], now, trust=trust)
        if ca.subject not in root_names and not verdict.describe_defects(_REVOKED_OR_UNTRUSTED):
            intermediates.append(ca)
    return sorted(intermediates, key=lambda ca: (ca.not_valid_before_utc, ca.signature))
