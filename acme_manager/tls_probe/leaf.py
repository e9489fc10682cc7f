"""The properties of an installed or served leaf certificate."""

from __future__ import annotations

from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.oid import PublicKeyAlgorithmOID as Key
from msgspec.structs import replace

from acme_manager.domain.certificates.keys import UNREADABLE_X509, find_limiting_issuer_expiry
from acme_manager.domain.discovery.pem_files import EXTENSION_PARSE_ERRORS
from acme_manager.domain.hosts.host_report import MISSING_CHAIN_WARNING
from acme_manager.domain.hosts.verification import (
    CertificateProperties,
)

RSA = "RSA"
ECDSA = "ECDSA"
_KEY_TYPE_BY_OID = {Key.RSAES_PKCS1_v1_5: RSA, Key.RSASSA_PSS: RSA, Key.EC_PUBLIC_KEY: ECDSA}
_MISSING_CHAIN_MESSAGE = (
    f"{MISSING_CHAIN_WARNING}, so many clients reject the connection. Set "
    "`bundle: true` on the certificate to get both in one file"
)
_EXPIRED_CHAIN_MESSAGE = (
    f"{MISSING_CHAIN_WARNING}, and sends an expired version of that CA certificate instead. Reload the service, and "
    "check that the service uses the chain in certificate_dir"
)


class LeafCertificate(CertificateProperties, frozen=True):
    """A certificate that is installed or served. `key_type` is RSA or ECDSA, or empty for other keys."""

    pem: str = ""
    chain_pem: str = ""  # the certificates that a server has sent after the leaf
    lacks_intermediate: bool = False  # served without its issuer's certificate; if installed: needs none
    issuer_ends: datetime | None = None  # set if the issuer in the chain does not outlive the leaf
    client_only: bool = False  # its extended key usage excludes servers

    @classmethod
    def from_certificate(cls, certificate: x509.Certificate) -> LeafCertificate:
        """Return the leaf for a parsed certificate."""
        return cls(
            fingerprint=certificate.fingerprint(SHA256()),
            serial=f"{certificate.serial_number:x}",
            names=_extract_certificate_names(certificate),
            key_type=_KEY_TYPE_BY_OID.get(certificate.public_key_algorithm_oid, ""),
            begins=certificate.not_valid_before_utc,
            ends=certificate.not_valid_after_utc,
            issuer=_format_x509_name(certificate.issuer, NameOID.ORGANIZATION_NAME),
            self_signed=certificate.issuer == certificate.subject,
            pem=certificate.public_bytes(Encoding.PEM).decode(),
            client_only=_is_client_only(certificate),
        )

    @classmethod
    def from_pem_chain(cls, pem: str) -> LeafCertificate:
        """Return the leaf for an installed certificate with its chain (PEM). Raises ValueError."""
        leaf, *chain = x509.load_pem_x509_certificates(pem.encode())
        return replace(
            cls.from_certificate(leaf),
            lacks_intermediate=all(ca_certificate.issuer == ca_certificate.subject for ca_certificate in chain),
            issuer_ends=read_issuer_expiry(pem),
        )

    def describe_missing_chain(self, served: LeafCertificate, server: object, now: datetime) -> str:
        """Return a warning if `server` serves this installed certificate without its intermediate; otherwise ""."""
        if self.lacks_intermediate:
            return ""
        if served.lacks_intermediate:
            return f"{server} {_MISSING_CHAIN_MESSAGE}"
        if served.issuer_ends and served.issuer_ends <= now < (self.issuer_ends or self.ends):
            return f"{server} {_EXPIRED_CHAIN_MESSAGE}"
        return ""


def read_issuer_expiry(pem: str) -> datetime | None:
    """Return when the issuer in a PEM chain expires; None if the issuer outlives the leaf, or can't be read."""
    try:
        return find_limiting_issuer_expiry(pem)
    except UNREADABLE_X509:
        return None


def _extract_certificate_names(certificate: x509.Certificate) -> frozenset[str]:
    """Return the subject alternative names. Without any, return the common name, which some clients still accept."""
    try:
        alternatives = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError, *EXTENSION_PARSE_ERRORS):
        return frozenset({_format_x509_name(certificate.subject, NameOID.COMMON_NAME).lower()})
    return frozenset(str(name.value).lower() for name in alternatives)


def _format_x509_name(name: x509.Name, preferred: x509.ObjectIdentifier) -> str:
    attributes = name.get_attributes_for_oid(preferred)
    return str(attributes[0].value) if attributes else name.rfc4514_string()


def _is_client_only(certificate: x509.Certificate) -> bool:
    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (x509.ExtensionNotFound, ValueError, *EXTENSION_PARSE_ERRORS):
        return False
    return set(usages) == {ExtendedKeyUsageOID.CLIENT_AUTH}
