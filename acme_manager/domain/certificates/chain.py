"""Describes the certificates of a chain for display, and builds the PEM and PKCS#12 files for download."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from unicodedata import category, normalize

import attrs
import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.hazmat.primitives.serialization.pkcs12 import PBES, serialize_key_and_certificates
from cryptography.x509.oid import AuthorityInformationAccessOID, ExtendedKeyUsageOID, SignatureAlgorithmOID

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.client_validation import find_longest_path, is_issued_by
from acme_manager.domain.certificates.keys import (
    describe_public_key,
    find_x509_extension,
    read_private_key,
    split_chain,
)
from acme_manager.domain.dane import build_recommended_tlsa_record
from acme_manager.domain.discovery.pem_files import EXTENSION_PARSE_ERRORS
from acme_manager.domain.limits.sizes import truncate_text

# PBKDF2 makes guessing a password expensive (20 ms). But a file's MAC also confirms a correct guess, and the library
# always uses 2,048 rounds for the MAC. So only a long password protects a file.
_PBKDF2_ROUNDS = 100_000
_MAX_PASSWORD_CHARACTERS = 256
_MAX_CA_NAME_CHARACTERS = 150
_PUBLIC_TLS_POLICY = re.compile(r"2\.23\.140\.1\.[12]\b")  # server policies of the CA/Browser Forum


class ChainCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """One certificate of a chain. Distinguished names are as in RFC 4514; IDs and serials are lower-case hex.

    Examples: `key` is `ECDSA-256`, `signature` is `ECDSA with SHA384`, and `usages` (extended key usage, RFC 5280
    section 4.2.1.12) has `server auth`. `timestamps` is the number of embedded SCTs (RFC 6962). `unlogged` marks a
    certificate of a public CA without SCTs, which browsers reject.
    """

    subject: str
    issuer: str
    serial: str
    not_before: datetime
    not_after: datetime
    names: tuple[str, ...]  # subject alternative names of all types
    key: str
    signature: str
    fingerprint: str  # SHA-256 of the certificate itself, as browsers and `openssl x509 -fingerprint` show it
    tlsa: str  # the data of the TLSA record that pins its public key
    ca: bool
    key_id: str
    issuer_key_id: str
    usages: tuple[str, ...]
    crl_urls: tuple[str, ...]
    ocsp_urls: tuple[str, ...]
    issuer_urls: tuple[str, ...]  # where to download the issuer's certificate
    timestamps: int
    unlogged: bool


def list_crl_urls(certificate_pem: str) -> tuple[str, ...]:
    """Return the URLs from which a leaf's CRL can be downloaded; none if the leaf can't be read."""
    try:
        leaf = describe_chain(split_chain(certificate_pem)[0])[0]
    except ValueError:
        return ()
    return tuple(url for url in leaf.crl_urls if url.lower().startswith("http"))


def describe_chain(pem: str) -> Sequence[ChainCertificate]:
    """Parse all certificates in a PEM text, in their order. Raises ValueError."""
    try:
        return [
            _describe_chain_certificate(certificate) for certificate in x509.load_pem_x509_certificates(pem.encode())
        ]
    except (UnsupportedAlgorithm, TypeError, *EXTENSION_PARSE_ERRORS) as error:
        raise ValueError(f"the certificate can't be read: {error}") from error


def describe_chain_gap(chain: Sequence[x509.Certificate]) -> str:
    """Say what clients miss in a chain: the leaf's signer, or the SCTs that browsers require. Empty if nothing."""
    leaf = chain[0]
    issuer = repr(truncate_text(leaf.issuer.rfc4514_string(), _MAX_CA_NAME_CHARACTERS))
    named = [certificate for certificate in chain if certificate.subject == leaf.issuer]
    if not named:
        return f"the chain is incomplete: the CA certificate {issuer} is missing"
    if leaf not in named and not any(is_issued_by(leaf, ca) for ca in named):
        return (
            f"the CA certificate {issuer} has the right name, but does not match the signature, so one of the two "
            "certificates is damaged or wrong"
        )
    with suppress(ValueError, TypeError, *EXTENSION_PARSE_ERRORS):  # such a certificate may still be valid
        if _is_unlogged(leaf):
            return "the certificate has no Certificate Transparency timestamps (SCTs), which browsers require"
    return ""


def describe_lost_intermediate(
    chain: Sequence[x509.Certificate], current_cas: Sequence[x509.Certificate], now: datetime
) -> str:
    """Name the valid intermediate or cross-signed root of the current version before which a chain ends, if any."""
    last = find_longest_path(chain, now)[-1]
    signers = [ca for ca in current_cas if ca.not_valid_after_utc > now and is_issued_by(last, ca)]
    if last.subject == last.issuer or all(ca.subject == ca.issuer for ca in signers):
        return ""
    issuer = repr(truncate_text(last.issuer.rfc4514_string(), _MAX_CA_NAME_CHARACTERS))
    return f"the chain is incomplete: the CA certificate {issuer} is missing or invalid, and is not a trusted root"


def _is_unlogged(certificate: x509.Certificate) -> bool:
    policies = find_x509_extension(certificate, x509.CertificatePolicies) or ()
    if not any(_PUBLIC_TLS_POLICY.match(policy.policy_identifier.dotted_string) for policy in policies):
        return False
    constraints = find_x509_extension(certificate, x509.BasicConstraints)
    if constraints is not None and constraints.ca:
        return False
    return not find_x509_extension(certificate, x509.PrecertificateSignedCertificateTimestamps)


def _describe_chain_certificate(certificate: x509.Certificate) -> ChainCertificate:
    constraints = find_x509_extension(certificate, x509.BasicConstraints)
    subject_key_id = find_x509_extension(certificate, x509.SubjectKeyIdentifier)
    authority_key_id = find_x509_extension(certificate, x509.AuthorityKeyIdentifier)
    access_locations = defaultdict[x509.ObjectIdentifier, list[x509.GeneralName]](list)
    for access in find_x509_extension(certificate, x509.AuthorityInformationAccess) or ():
        access_locations[access.access_method].append(access.access_location)
    distribution_points = [
        point.full_name or () for point in find_x509_extension(certificate, x509.CRLDistributionPoints) or ()
    ]
    timestamps = len(find_x509_extension(certificate, x509.PrecertificateSignedCertificateTimestamps) or ())
    is_ca = constraints is not None and constraints.ca
    return ChainCertificate(
        subject=certificate.subject.rfc4514_string(),
        issuer=certificate.issuer.rfc4514_string(),
        serial=f"{certificate.serial_number:x}",
        not_before=certificate.not_valid_before_utc,
        not_after=certificate.not_valid_after_utc,
        names=tuple(
            _format_general_name(name) for name in find_x509_extension(certificate, x509.SubjectAlternativeName) or ()
        ),
        key=describe_public_key(certificate.public_key()).removesuffix("-0"),
        signature=_format_oid_name(certificate.signature_algorithm_oid, SignatureAlgorithmOID),
        fingerprint=certificate.fingerprint(hashes.SHA256()).hex(),
        tlsa=str(build_recommended_tlsa_record(certificate)),
        ca=is_ca,
        key_id=subject_key_id.digest.hex() if subject_key_id else "",
        issuer_key_id=(authority_key_id.key_identifier or b"").hex() if authority_key_id else "",
        usages=tuple(
            _format_oid_name(usage, ExtendedKeyUsageOID).lower()
            for usage in find_x509_extension(certificate, x509.ExtendedKeyUsage) or ()
        ),
        crl_urls=tuple(_extract_urls(name for names in distribution_points for name in names)),
        ocsp_urls=tuple(_extract_urls(access_locations[AuthorityInformationAccessOID.OCSP])),
        issuer_urls=tuple(_extract_urls(access_locations[AuthorityInformationAccessOID.CA_ISSUERS])),
        timestamps=timestamps,
        unlogged=_is_unlogged(certificate),
    )


def _extract_urls(names: Iterable[x509.GeneralName]) -> Iterator[str]:
    return (name.value for name in names if isinstance(name, x509.UniformResourceIdentifier))


def _format_general_name(name: x509.GeneralName) -> str:
    return name.value.rfc4514_string() if isinstance(name.value, x509.Name) else str(name.value)


def _format_oid_name(oid: x509.ObjectIdentifier, oid_class: type) -> str:
    """Return the library's name for an OID, with spaces; if it has none, the dotted numbers."""
    constant_name = next((name for name, value in vars(oid_class).items() if value == oid), oid.dotted_string)
    return constant_name.replace("_WITH_", " with ").replace("_", " ")


@attrs.frozen(kw_only=True)
class PemBundle:
    """A certificate as PEM: the leaf (in a bundle, followed by its chain), the chain, and the key."""

    certificate: str
    chain: str = ""
    key: str = attrs.field(default="", repr=False)

    @classmethod
    def from_stored_certificate(cls, stored: StoredCertificate) -> PemBundle:
        """Return the PEM texts of a stored certificate. The key is included only if the server created it."""
        return cls(certificate=stored.cert, chain=stored.ca_issuer, key=stored.private_key)

    @property
    def fullchain(self) -> str:
        """Leaf and chain, each certificate once. Raises ValueError."""
        unique = dict.fromkeys(x509.load_pem_x509_certificates(f"{self.certificate}\n{self.chain}".encode()))
        return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in unique)

    @property
    def combined(self) -> str:
        """Key, leaf and chain, as HAProxy wants them. Raises ValueError."""
        return f"{self.key.strip()}\n{self.fullchain}"

    @property
    def private_key(self) -> rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey:
        """The parsed key. Raises ValueError."""
        key = read_private_key(self.key)
        if not isinstance(key, rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey):
            raise ValueError(f"unsupported key type: {type(key).__name__}")
        return key


def build_pkcs12(bundle: PemBundle, alias: str, password: str, *, legacy: bool = False) -> bytes:
    """Return a PKCS#12 file in the format of OpenSSL 3 and Java 17: PBES2 with AES-256, and a MAC with SHA-256.

    With `legacy`, the file uses 3DES and SHA-1, which every program can read. Windows Server 2016 reports a wrong
    password for the modern format. `alias` is the entry's name. Without a password, nothing is encrypted. Raises
    ValueError if a part of the bundle can't be read.
    """
    leaf, *chain = x509.load_pem_x509_certificates(bundle.fullchain.encode())
    cipher, digest = (
        (PBES.PBESv1SHA1And3KeyTripleDESCBC, hashes.SHA1())  # noqa: S303
        if legacy
        else (PBES.PBESv2SHA256AndAES256CBC, hashes.SHA256())
    )
    builder = PrivateFormat.PKCS12.encryption_builder().kdf_rounds(_PBKDF2_ROUNDS).hmac_hash(digest)
    encryption = builder.key_cert_algorithm(cipher).build(password.encode()) if password else NoEncryption()
    return serialize_key_and_certificates(alias.encode(), bundle.private_key, leaf, chain, encryption)


def export_stored_certificate_as_pkcs12(stored: StoredCertificate, password: str, *, legacy: bool = False) -> bytes:
    """Return the PKCS#12 file of a certificate whose key the server created. `legacy` is as for `build_pkcs12`.

    Raises InvalidRequest if the key is on the host, or if the password is empty or too long.
    """
    if not stored.private_key:
        raise InvalidRequest(
            "no PKCS#12 file is available, because the server does not have the private key of a certificate that "
            "was requested with a CSR. Create the file on the host that has the private key, "
            "for example with 'openssl pkcs12 -export'"
        )
    if not 0 < len(password) <= _MAX_PASSWORD_CHARACTERS:
        raise InvalidRequest(f"'password' must have 1 to {_MAX_PASSWORD_CHARACTERS} characters", "password")
    try:
        return build_pkcs12(
            PemBundle.from_stored_certificate(stored), _get_name_or_domain(stored.certificate), password, legacy=legacy
        )
    except ValueError as error:
        raise InvalidRequest(
            f"the stored certificate can't be read: {error}. Renew the certificate, then download it again"
        ) from error


def build_download_file_name(certificate: Certificate, extension: str) -> str:
    """Return the name of a download: `www.example.com.p12`, `_.example.com.key`, `münchen.key`.

    It is safe for file systems and shells.
    """
    allowed_categories = "LMN"  # letters of any script, marks on them, and digits
    title = normalize("NFC", _get_name_or_domain(certificate))
    safe = (
        character if character in "._-" or category(character)[0] in allowed_categories else "_" for character in title
    )
    return "".join(safe).lstrip(".") + extension


def _get_name_or_domain(certificate: Certificate) -> str:
    return certificate.name or certificate.domain
