"""The properties of an installed or served leaf certificate."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from cryptography.x509.oid import PublicKeyAlgorithmOID as Key
from msgspec.structs import replace

from acme_manager.domain.certificates.client_validation import DefectKind, TrustStore, is_issued_by, validate_as_client
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.discovery.pem_files import EXTENSION_PARSE_ERRORS
from acme_manager.domain.hosts.host_report import MISSING_CHAIN_WARNING
from acme_manager.domain.hosts.verification import CertificateProperties

RSA = "RSA"
ECDSA = "ECDSA"
_KEY_TYPE_BY_OID = {Key.RSAES_PKCS1_v1_5: RSA, Key.RSASSA_PSS: RSA, Key.EC_PUBLIC_KEY: ECDSA}
_MISSING_CHAIN_MESSAGE = (
    f"{MISSING_CHAIN_WARNING}, so many clients reject the connection. Use the certificate file in certificate_dir, "
    "which includes the chain with `bundle: true`, and reload the service"
)
_CHAIN_NOT_INSTALLED_MESSAGE = (
    f"{MISSING_CHAIN_WARNING}, so many clients reject the connection. The installed files lack that CA certificate "
    "too: get a version with its chain from the CA. If a root has signed the certificate directly, add that root to "
    "this host's trust store"
)
_EXPIRED_CHAIN_MESSAGE = (
    f"{MISSING_CHAIN_WARNING}, and sends an expired version of that CA certificate instead. Reload the service, and "
    "check that the service uses the chain in certificate_dir. If that chain has expired too, renew the certificate"
)


class LeafCertificate(CertificateProperties, frozen=True):
    """A certificate that is installed or served. `key_type` is RSA or ECDSA, or empty for other keys."""

    pem: str = ""
    chain_pem: str = ""  # the certificates after the leaf; if installed: only those of its issuer
    lacks_intermediate: bool = False  # served without its issuer's certificate; if installed: needs none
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
    def from_pem_chain(
        cls, pem: str, read_roots: Callable[[], Iterable[x509.Certificate]] | None = None
    ) -> LeafCertificate:
        """Return the leaf for an installed certificate with its chain (PEM). Raises ValueError.

        If the chain lacks the issuer, the roots from `read_roots` decide whether clients need an intermediate.
        """
        chain = x509.load_pem_x509_certificates(pem.encode())
        leaf = chain[0]
        issuers = [ca for ca in chain if ca.subject == leaf.issuer]
        if issuers or read_roots is None:
            is_issued_by_root = all(ca.issuer == ca.subject for ca in issuers)
        else:
            is_issued_by_root = any(root.subject == leaf.issuer and is_issued_by(leaf, root) for root in read_roots())
        return replace(
            cls.from_certificate(leaf),
            lacks_intermediate=is_issued_by_root,
            chain_pem="".join(ca.public_bytes(Encoding.PEM).decode() for ca in issuers),
        )

    @property
    def wildcards(self) -> list[str]:
        """The wildcard names, sorted."""
        return sorted(name for name in self.names if name.startswith("*"))

    def can_serve(self, name: str) -> bool:
        """Return False if clients reject this certificate for a name, whatever its dates and chain are."""
        return is_name_covered(self.names, name) and not (self.self_signed or self.client_only)

    def describe_rejection(self, trust: TrustStore, now: datetime) -> str:
        """Return why clients reject the dates or chain of this served certificate, or else "".

        A chain that lacks only its root is accepted, because clients may have roots that this host lacks.
        """
        if not self.pem:
            return ""
        try:
            chain = x509.load_pem_x509_certificates((self.pem + self.chain_pem).encode())
            verdict = validate_as_client(chain, now, trust=trust)
        except UNREADABLE_X509:
            return "its chain can't be read"
        if len(verdict.path) == 1:
            return verdict.describe_defects()
        return verdict.describe_defects(set(DefectKind) - {DefectKind.UNTRUSTED})

    def describe_missing_chain(self, served: LeafCertificate, server: object, now: datetime) -> str:
        """Return the problem if `server` serves this installed certificate without a valid intermediate, or else ""."""
        if self.lacks_intermediate or self.ends <= now:  # an expired certificate needs a renewal first
            return ""
        is_missing = served.lacks_intermediate
        if served.chain_pem:
            try:
                chain = x509.load_pem_x509_certificates((served.pem + served.chain_pem).encode())
                verdict = validate_as_client(chain, now)
            except UNREADABLE_X509:
                is_missing = True
            else:
                if verdict.describe_defects({DefectKind.CA_EXPIRED}):
                    return f"{server} {_EXPIRED_CHAIN_MESSAGE}"
                is_missing = len(verdict.path) == 1
        if not is_missing:
            return ""
        return f"{server} {_MISSING_CHAIN_MESSAGE if self.chain_pem else _CHAIN_NOT_INSTALLED_MESSAGE}"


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
