"""The properties of an installed or served leaf certificate."""

from __future__ import annotations

from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.oid import PublicKeyAlgorithmOID as Key
from msgspec.structs import replace

from acme_manager.domain.certificates.verdict import Fault, VerdictCode
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.discovery.pem_files import EXTENSION_PARSE_ERRORS
from acme_manager.domain.hosts.report_phrases import MISSING_CHAIN_WARNING
from acme_manager.domain.hosts.verification import CertificateProperties

RSA = "RSA"
ECDSA = "ECDSA"
_KEY_TYPE_BY_OID = {Key.RSAES_PKCS1_v1_5: RSA, Key.RSASSA_PSS: RSA, Key.EC_PUBLIC_KEY: ECDSA}
_GENERAL_CHAIN_ADVICE = (
    "Use the certificate file in certificate_dir, which includes the chain with `bundle: true`, remove any separate "
    "chain file such as Apache's SSLCertificateChainFile, and reload the service"
)
_CHAIN_NOT_INSTALLED_MESSAGE = (
    f"{MISSING_CHAIN_WARNING}, so many clients reject the connection. The installed files lack that CA certificate "
    "too: get a version with its chain from the CA. If a root has signed the certificate directly, add that root to "
    "this host's trust store"
)
_DEVICE_CHAIN_ADVICE = "Many clients reject the connection: install all CA certificates of the chain on the destination"
_EXPIRED_CHAIN_MESSAGE = (
    f"{MISSING_CHAIN_WARNING}, and sends an expired version of that CA certificate instead. Reload the service, and "
    "check that the service uses the chain in certificate_dir. If that chain has expired too, renew the certificate"
)


class LeafCertificate(CertificateProperties, frozen=True):
    """A certificate that is installed or served. `key_type` is RSA or ECDSA, or empty for other keys."""

    pem: str = ""
    chain_pem: str = ""  # all certificates after the leaf, as they were sent or installed
    chain_fault: Fault | None = None  # from the verdict on a served certificate
    client_only: bool = False  # its extended key usage excludes servers

    @classmethod
    def from_certificate(cls, certificate: x509.Certificate) -> LeafCertificate:
        """Return the leaf for a parsed certificate."""
        return cls(
            fingerprint=certificate.fingerprint(SHA256()),
            serial=f"{certificate.serial_number:x}",
            names=_extract_certificate_names(certificate),
            key_type=_KEY_TYPE_BY_OID.get(certificate.public_key_algorithm_oid, ""),
            not_before=certificate.not_valid_before_utc,
            not_after=certificate.not_valid_after_utc,
            issuer=_format_x509_name(certificate.issuer, NameOID.ORGANIZATION_NAME),
            self_signed=certificate.issuer == certificate.subject,
            pem=certificate.public_bytes(Encoding.PEM).decode(),
            client_only=_is_client_only(certificate),
        )

    @classmethod
    def from_pem_chain(cls, pem: str) -> LeafCertificate:
        """Return the leaf for a certificate that is followed by its chain (PEM). Raises ValueError."""
        leaf, *cas = dict.fromkeys(x509.load_pem_x509_certificates(pem.encode()))
        chain_pem = "".join(ca.public_bytes(Encoding.PEM).decode() for ca in cas)
        return replace(cls.from_certificate(leaf), chain_pem=chain_pem)

    @property
    def wildcards(self) -> list[str]:
        """The wildcard names, sorted."""
        return sorted(name for name in self.names if name.startswith("*"))

    def can_serve(self, name: str) -> bool:
        """Return False if clients reject this certificate for a name, whatever its dates and chain are."""
        return is_name_covered(self.names, name) and not (self.self_signed or self.client_only)

    def describe_missing_chain(
        self, served: LeafCertificate, server: object, now: datetime, *, is_device: bool = False, fix: str = ""
    ) -> str:
        """Describe the `chain_fault` with which `server` serves this installed certificate; empty without a fault.

        `fix` replaces the general advice for a service that doesn't send the installed chain.
        """
        if served.chain_fault is None or self.not_after <= now:  # an expired certificate needs a renewal first
            return ""
        if is_device and self.chain_pem:
            return f"{server} {MISSING_CHAIN_WARNING} ({served.chain_fault.reason}). {_DEVICE_CHAIN_ADVICE}"
        if served.chain_fault.code is VerdictCode.CHAIN_EXPIRED:
            return f"{server} {_EXPIRED_CHAIN_MESSAGE}"
        if not self.chain_pem:
            return f"{server} {_CHAIN_NOT_INSTALLED_MESSAGE}"
        return (
            f"{server} {MISSING_CHAIN_WARNING}, so many clients reject the connection. {fix or _GENERAL_CHAIN_ADVICE}"
        )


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
