"""Private keys, CSRs and the contents of certificates.

This module only computes, without network access. Generating an RSA key can take seconds: run `generate_private_key` in
a thread if the key type `is_slow` (the library lets other threads run in the meantime).
"""

from __future__ import annotations

import base64
import binascii
import enum
import functools
import hashlib
import ipaddress
import re
import warnings
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, TypeVar

import attrs
import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import (
    CertificateIssuerPublicKeyTypes,
    PrivateKeyTypes,
    PublicKeyTypes,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.pki_blocks import PkiObjectKind, encode_pem_block
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.csr_extensions import read_csr_extensions
from acme_manager.domain.certificates.names import (
    SPIFFE_SCHEME,
    Identifier,
    IdentifierType,
    normalize_name,
    parse_identifier,
)
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.text.encoding import encode_base64url

E = TypeVar("E", bound=x509.ExtensionType)
PrivateKey = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey

_MAX_VALIDATED_RSA_KEYS = 10_000
_validated_rsa_key_digests: set[bytes] = set()

PIN_PREFIX = "sha256//"  # of a public key pin
CA_KEY_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)
"""The key usage of a CA certificate."""
UNREADABLE_X509 = (
    ValueError,
    TypeError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
"""The errors that the cryptography library raises for a malformed CSR or certificate."""
_MIN_RSA_BITS = 2048
_WINDOWS_PRINCIPAL_NAME = x509.ObjectIdentifier("1.3.6.1.4.1.311.20.2.3")
_ACCEPTED_CURVES = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)
_MISSING_END_LINE_MESSAGE = (
    "the text contains an incomplete certificate signing request: its END line is missing. "
    "Copy all lines from BEGIN to END again"
)
_SMALL_CSR_CHARACTERS = 4096  # shorter CSRs use the larger cache
_MAX_BACKDATING = timedelta(days=3)  # of notBefore by CAs
_MAX_COMMON_NAME_CHARACTERS = 64  # RFC 5280, appendix A.1: ub-common-name
_EXTENSION_REQUESTS = (  # the attributes of a CSR that list extensions: of PKCS #9, and of Microsoft
    x509.ObjectIdentifier("1.2.840.113549.1.9.14"),
    x509.ObjectIdentifier("1.3.6.1.4.1.311.2.1.14"),
)
_SAN_OID_DER = bytes.fromhex("0603551d11")  # subjectAltName
_DER_SEQUENCE_HEADER = rb"0(?:[\0-\x7f]|\x81.|\x82..|\x83...)"
_CSR_VERSION_FIELD = re.compile(rb"\A(%b%b\x02\x01)(.)" % (_DER_SEQUENCE_HEADER, _DER_SEQUENCE_HEADER), re.DOTALL)
_CERTIFICATE_BLOCK = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n?", re.DOTALL)


class KeyType(enum.StrEnum):
    """The types of keys that the server and the agent generate."""

    RSA2048 = "RSA2048"
    RSA3072 = "RSA3072"
    RSA4096 = "RSA4096"
    EC256 = "EC256"
    EC384 = "EC384"

    @property
    def is_slow(self) -> bool:
        """Whether generating such a key takes long enough to block the event loop."""
        return self.startswith("RSA")


DEFAULT_KEY_TYPE = KeyType.EC256


def parse_key_type(text: str) -> KeyType:
    """Parse a key type, ignoring case. Raises InvalidRequest.

    The Go original also has RSA8192; creating one takes minutes, and public CAs reject it: send a CSR instead.
    """
    try:
        return KeyType(text.upper())
    except ValueError:
        choices = ", ".join(KeyType)
        raise InvalidRequest(f"invalid 'key_type' parameter: '{text}' is not one of {choices}", "key_type") from None


def generate_private_key(key_type: KeyType) -> PrivateKey:
    """Generate a private key; see `KeyType.is_slow`."""
    if key_type.is_slow:
        return rsa.generate_private_key(65537, int(key_type.removeprefix("RSA")))
    return ec.generate_private_key(ec.SECP256R1() if key_type is KeyType.EC256 else ec.SECP384R1())


def key_to_pem(key: PrivateKey) -> str:
    """Return the key as unencrypted PKCS#8, which every server can read."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()


def read_private_key(pem: str) -> PrivateKeyTypes:
    """Read a private key without a passphrase. Raises ValueError.

    Validating an RSA key takes up to a second, and the agent reads its keys in every run. So the same text is validated
    only once. Only its digest stays in memory.
    """
    digest = hashlib.sha256(pem.encode()).digest()
    is_validated = digest in _validated_rsa_key_digests
    try:
        key = serialization.load_pem_private_key(
            pem.encode(), password=None, unsafe_skip_rsa_key_validation=is_validated
        )
    except (TypeError, UnsupportedAlgorithm) as error:
        raise ValueError(str(error)) from error
    if isinstance(key, rsa.RSAPrivateKey) and not is_validated:
        if len(_validated_rsa_key_digests) >= _MAX_VALIDATED_RSA_KEYS:
            _validated_rsa_key_digests.clear()
        _validated_rsa_key_digests.add(digest)
    return key


def create_csr(
    key: PrivateKey, identifiers: Sequence[Identifier], attributes: Sequence[x509.NameAttribute[Any]] = ()
) -> bytes:
    """Create a CSR in DER for these names, with `attributes` in its subject.

    The default common name is the first DNS name that is short enough.
    """
    subject_name = next(
        (
            identifier.value
            for identifier in identifiers
            if identifier.type is IdentifierType.DNS and len(identifier.value) <= _MAX_COMMON_NAME_CHARACTERS
        ),
        None,
    )
    subject = x509.Name(attributes)
    if subject_name and not subject.get_attributes_for_oid(NameOID.COMMON_NAME):
        subject = x509.Name([*attributes, *build_x509_name(subject_name)])
    names = x509.SubjectAlternativeName([identifier_to_general_name(identifier) for identifier in identifiers])
    needs_sha384 = isinstance(key, ec.EllipticCurvePrivateKey) and key.key_size > 256
    builder = x509.CertificateSigningRequestBuilder(subject).add_extension(names, critical=not subject)
    return builder.sign(key, hashes.SHA384() if needs_sha384 else hashes.SHA256()).public_bytes(
        serialization.Encoding.DER
    )


def csr_to_pem(der: bytes) -> str:
    """Convert a CSR from DER to PEM."""
    return encode_pem_block("CERTIFICATE REQUEST", der)


def identifier_to_general_name(identifier: Identifier) -> x509.GeneralName:
    """Convert an identifier to a subject alternative name."""
    if identifier.type is IdentifierType.IP:
        return x509.IPAddress(ipaddress.ip_address(identifier.value))
    if identifier.type is IdentifierType.URI:
        return x509.UniformResourceIdentifier(identifier.value)
    return x509.DNSName(identifier.value)


def build_x509_name(name: str) -> x509.Name:
    """Return a distinguished name that consists only of this common name."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def add_tls_extensions(
    builder: x509.CertificateBuilder, names: Iterable[x509.GeneralName], signer: CertificateIssuerPublicKeyTypes
) -> x509.CertificateBuilder:
    """Add the extensions of a TLS server and client certificate for these names. `signer` is the CA's public key."""
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return (
        builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer), critical=False)
    )


@attrs.frozen(kw_only=True)
class ParsedCsr:
    """A caller's CSR, with a valid signature and a strong key.

    `names` has the common name first, then the alternative names in their order, without duplicates. `non_ascii_name`
    is a name with non-ASCII characters, which CAs refuse; empty if there is none. `key` is the key's algorithm, with
    its size if the algorithm has several.
    """

    der: bytes = attrs.field(repr=False)
    public_key_info: bytes = attrs.field(repr=False)  # as from `encode_public_key_info`
    key: str
    common_name: str
    names: tuple[Identifier, ...]
    non_ascii_name: str

    @property
    def has_address_as_common_name(self) -> bool:
        """Whether its common name is an IP address."""
        return bool(self.common_name) and self.names[0].type is IdentifierType.IP


def parse_csr(text: str) -> ParsedCsr:
    """Parse a base64-encoded PEM CSR. Raises InvalidRequest, with the Go original's wording where it had one.

    Results are cached: a CSR with many names takes 20 ms, and is parsed when it arrives and again when its order is
    placed, after hundreds of other CSRs.
    """
    if len(text) < _SMALL_CSR_CHARACTERS:
        return _parse_small_csr(text)
    return _parse_large_csr(text)


def load_der_csr(der: bytes) -> x509.CertificateSigningRequest:
    """Load a DER CSR, whatever its version. Raises ValueError.

    certbot wrote a wrong version before release 1.29, which CAs ignore. The version is corrected here, which
    invalidates the signature of the result.
    """
    try:
        return x509.load_der_x509_csr(der)
    except x509.InvalidVersion:
        return x509.load_der_x509_csr(_CSR_VERSION_FIELD.sub(b"\\1\0", der))


def _csr_pem_to_der(pem: bytes) -> bytes:
    try:
        return x509.load_pem_x509_csr(pem).public_bytes(serialization.Encoding.DER)
    except x509.InvalidVersion:
        return base64.b64decode(b"".join(pem.split(b"-----")[2].split()))


def _parse_and_validate_csr(text: str) -> ParsedCsr:
    try:
        pem = base64.b64decode(re.sub(r"[\r\n]", "", text), validate=True)
    except (binascii.Error, ValueError) as error:
        reason = "the text is not base64. Send the whole CSR, from its BEGIN line to its END line, encoded in base64"
        if "-BEGIN " in text and "-END " not in text:
            reason = _MISSING_END_LINE_MESSAGE
        raise InvalidRequest(f"invalid 'csr' parameter, bad format: {reason}", "csr") from error
    try:
        der = _csr_pem_to_der(pem)
        request = load_der_csr(der)
        key = request.public_key()
        signed = request.is_signature_valid or has_wrong_version(der)
        subject_name, spellings = _extract_csr_names(request)
    except UNREADABLE_X509 as error:
        raise InvalidRequest(f"invalid 'csr' parameter: {_explain_csr_parse_error(pem, error)}", "csr") from error
    if not signed:
        has_weak_hash = isinstance(request.signature_hash_algorithm, hashes.SHA1 | hashes.MD5)
        reason = (
            "the CSR is signed with SHA-1 or MD5: use SHA-256"
            if has_weak_hash
            else "the CSR's signature does not match its public key: create the CSR again"
        )
        raise InvalidRequest(f"invalid 'csr' parameter: {reason}", "csr")
    weakness = describe_key_weakness(key)
    if weakness:
        raise InvalidRequest(f"invalid 'csr' parameter: {weakness}", "csr")
    if not spellings:
        raise InvalidRequest(
            "invalid 'csr' parameter: the CSR has neither a common name nor alternative names. Create a CSR that "
            "contains the requested domains",
            "csr",
        )
    non_ascii_name = next((text for text in spellings.values() if not text.isascii()), "")
    key_algorithm = describe_public_key(key).removesuffix("-0")
    return ParsedCsr(
        der=der,
        public_key_info=_encode_public_key(key),
        key=key_algorithm,
        common_name=subject_name,
        names=tuple(spellings),
        non_ascii_name=non_ascii_name,
    )


def _explain_csr_parse_error(content: bytes, error: Exception) -> str:
    """Explain in plain words why the library could not parse a CSR."""
    if b"REQUEST-" in content and b"-END " not in content:
        return _MISSING_END_LINE_MESSAGE
    file = PkiFile(content, decrypt=False)
    if b"-BEGIN " in content and not file.csrs:
        return f"the text {file.explain_missing(PkiObjectKind.CSR)}"
    if str(error).startswith("Unable to load PEM"):
        return (
            "PEM decode did not yield a valid block. Is the certificate in the right format? "  # as the Go original
            "Send a CSR that starts with BEGIN CERTIFICATE REQUEST"
        )
    if str(error).startswith("error parsing"):
        return "the CSR is damaged. Copy all lines from BEGIN to END again"
    return f"the CSR can't be read ({error}). Create a new CSR, for example with 'openssl req -new'"


_parse_small_csr = functools.lru_cache(1024)(_parse_and_validate_csr)
_parse_large_csr = functools.lru_cache(16)(_parse_and_validate_csr)


def has_wrong_version(csr: bytes) -> bool:
    """Return True if a DER CSR has an undefined version; see `load_der_csr`."""
    match = _CSR_VERSION_FIELD.match(csr)
    return match is not None and match[2] != b"\0"


def extract_csr_signed_content(csr: str) -> str:
    """Return the signed content of a CSR in hex, for comparison: ECDSA signatures differ even for equal content."""
    return load_der_csr(parse_csr(csr).der).tbs_certrequest_bytes.hex() if csr else ""


def requests_client_auth(csr: bytes) -> bool:
    """Return whether a CSR (DER) asks for a certificate that can identify a client."""
    with suppress(ValueError):
        return ExtendedKeyUsageOID.CLIENT_AUTH in (find_x509_extension(load_der_csr(csr), x509.ExtendedKeyUsage) or ())
    return False


def validate_csr_names(csr: ParsedCsr, identifiers: Sequence[Identifier]) -> None:
    """Raise InvalidRequest unless the CSR is for exactly these names; its common name must be the first."""
    domain = identifiers[0]
    san = identifiers[1:]
    if csr.common_name and normalize_name(csr.common_name) != domain.value:
        raise InvalidRequest(
            f"CSR Common Name should match 'domain' parameter. Domain '{domain}' - Common Name '{csr.common_name}'. "
            "Correct 'domain', or generate a CSR for that name",
            "csr",
        )
    reject_hidden_csr_names(csr.der, identifiers)
    if set(csr.names) != set(identifiers):
        csr_san = [identifier for identifier in csr.names if identifier != domain]
        raise InvalidRequest(
            f"CSR Domains should match 'SAN' parameter. SAN: {_format_names_as_go_list(san)} - CSR domains: "
            f"{_format_names_as_go_list(csr_san)}. " + _describe_name_mismatch(csr.names, identifiers),
            "csr",
        )
    if csr.non_ascii_name:
        message = (
            f"CAs accept only ASCII names. Create the CSR with '{parse_identifier(csr.non_ascii_name)}' instead of "
            f"'{csr.non_ascii_name}'"
        )
        raise InvalidRequest(f"invalid 'csr' parameter: {message}", "csr")


def reject_hidden_csr_names(csr: bytes, identifiers: Sequence[Identifier]) -> None:
    """Raise InvalidRequest if a CA could read a name from a CSR (DER) that is not one of `identifiers`.

    `parse_csr` reads the first common name and the first list of extensions. The PKI engine of Vault and OpenBao signs
    the last common name, and the names of all lists. `parse_csr` must accept such CSRs, because stored records have
    them, so this check runs when a request arrives and again before each order.
    """
    request = load_der_csr(csr)
    requested = {identifier.value for identifier in identifiers}
    for name in list_common_names(request):
        if normalize_name(name) not in requested:
            raise InvalidRequest(
                "invalid 'csr' parameter: its subject has the common name "
                f"{truncate_text(name, _MAX_COMMON_NAME_CHARACTERS)!r}, which is not a requested name. Create a CSR "
                "whose only common name is one of the requested names",
                "csr",
            )
    if _has_second_list_of_names(request):
        raise InvalidRequest(
            "invalid 'csr' parameter: it has several extension requests with different alternative names. "
            "Create a CSR with a single extension request",
            "csr",
        )


def list_common_names(document: x509.CertificateSigningRequest | x509.Certificate) -> Sequence[str]:
    """Return all common names in the subject of a CSR or certificate, except blank ones. Raises ValueError."""
    with warnings.catch_warnings(action="ignore"):  # about empty or overlong common names
        attributes = document.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return [str(attribute.value) for attribute in attributes if attribute.value.strip()]


def _has_second_list_of_names(request: x509.CertificateSigningRequest) -> bool:
    """Return whether an extension request other than the first has alternative names, and differs from the first."""
    try:
        lists = [attribute.value for attribute in request.attributes if attribute.oid in _EXTENSION_REQUESTS]
    except ValueError:  # an attribute with several values, as Windows writes some: fall back to the raw bytes
        visible = 1 if list_subject_alternative_names(request) else 0
        return request.tbs_certrequest_bytes.count(_SAN_OID_DER) > visible
    return any(_SAN_OID_DER in extensions and extensions != lists[0] for extensions in lists[1:])


def _describe_name_mismatch(csr_names: Sequence[Identifier], requested: Sequence[Identifier]) -> str:
    """Return which names only the CSR has, which only the request has, and how to correct that."""
    only_in_csr = sorted(map(str, set(csr_names) - set(requested)))
    only_requested = sorted(map(str, set(requested) - set(csr_names)))
    sentences = []
    if only_in_csr:
        sentences.append(f"The CSR has names that the request lacks: {', '.join(only_in_csr)}")
    if only_requested:
        sentences.append(f"The request has names that the CSR lacks: {', '.join(only_requested)}")
    sentences.append("Correct 'san', or generate a CSR with exactly the names in 'domain' and 'san'")
    return ". ".join(sentences)


def _format_names_as_go_list(names: Iterable[Identifier]) -> str:
    return f"[{' '.join(map(str, names))}]"


def find_x509_extension(
    document: x509.CertificateSigningRequest | x509.Certificate, extension_type: type[E]
) -> E | None:
    """Return an extension of a CSR or a certificate; None if it has none of that type. Raises ValueError."""
    if isinstance(document, x509.CertificateSigningRequest):
        extensions = read_csr_extensions(document)
    else:
        extensions = document.extensions
    for extension in extensions:  # `get_extension_for_class` is slow: its `isinstance` checks go through ABCMeta
        if type(extension.value) is extension_type:
            return extension.value
    return None


def list_subject_alternative_names(
    document: x509.CertificateSigningRequest | x509.Certificate,
) -> Sequence[x509.GeneralName]:
    """Return the subject alternative names of a CSR or a certificate. Raises ValueError."""
    try:
        return list(find_x509_extension(document, x509.SubjectAlternativeName) or ())
    except ValueError as error:
        if "GeneralName::DNSName" not in str(error):
            raise
        raise ValueError("it contains a non-ASCII domain: write the domain in Punycode ('xn--…')") from error


def _extract_csr_names(request: x509.CertificateSigningRequest) -> tuple[str, dict[Identifier, str]]:
    """Return the first common name, and each identifier's spelling. The spelling of an alternative name wins."""
    subject_name = next(iter(list_common_names(request)), "")  # some clients send an empty one instead of none
    texts = [subject_name] if subject_name else []
    for name in list_subject_alternative_names(request):
        if not _is_supported_san(name):
            raise ValueError(
                f"it contains a name that is neither a domain nor an IP address: {_describe_general_name(name)}."
                " Create the CSR without that name"
            )
        texts.append(str(name.value))
    return subject_name, {parse_identifier(text, "csr"): text for text in texts}


def _describe_general_name(name: x509.GeneralName) -> str:
    """Return a subject alternative name of any type as text for a message."""
    if isinstance(name, x509.OtherName):
        if name.type_id == _WINDOWS_PRINCIPAL_NAME:
            return "a Windows user principal name (UPN)"
        return f"an otherName of type {name.type_id.dotted_string}"
    if isinstance(name, x509.DirectoryName):
        return f"the directory name {name.value.rfc4514_string()}"
    if isinstance(name, x509.RegisteredID):
        return f"the registered ID {name.value.dotted_string}"
    return str(name.value)


def _is_supported_san(name: x509.GeneralName) -> bool:
    """Return True for DNS names, IP addresses and SPIFFE IDs. Other URIs and addresses serve other purposes."""
    spiffe = isinstance(name, x509.UniformResourceIdentifier) and name.value.startswith(SPIFFE_SCHEME)
    return spiffe or isinstance(name, x509.DNSName | x509.IPAddress)


def describe_key_weakness(key: object) -> str:
    """Return why a public key is not acceptable; empty if it is acceptable."""
    match key:
        case rsa.RSAPublicKey():
            is_long_enough = key.key_size >= _MIN_RSA_BITS
            return (
                "" if is_long_enough else f"its RSA key has {key.key_size} bits; at least {_MIN_RSA_BITS} are required"
            )
        case ec.EllipticCurvePublicKey():
            is_accepted = isinstance(key.curve, _ACCEPTED_CURVES)
            return "" if is_accepted else f"its curve {key.curve.name} is not one of P-256, P-384 and P-521"
        case ed25519.Ed25519PublicKey():
            return ""
    return "its key type is not one of RSA, ECDSA and Ed25519"


class LeafCertificateInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a leaf certificate. `encryption` is like `ECDSA-256` or `RSA-2048`, `serial` lower-case hex."""

    encryption: str
    serial: str
    sha256: str  # the fingerprint
    not_before: datetime
    not_after: datetime
    names: tuple[Identifier, ...]

    def estimate_issue_time(self, now: datetime) -> datetime:
        """Return when a new certificate was issued: `now`, or its notBefore if the local clock is implausible."""
        earliest = self.not_before - timedelta(seconds=TOLERATED_CLOCK_SKEW_SECONDS)
        return now if earliest <= now <= self.not_before + _MAX_BACKDATING else self.not_before


@functools.lru_cache(maxsize=16)  # a new certificate is parsed for validation, and again for storage
def parse_leaf_certificate(pem: str) -> LeafCertificateInfo:
    """Parse the first certificate in a PEM text. Raises ValueError."""
    leaf = x509.load_pem_x509_certificate(pem.encode())
    return LeafCertificateInfo(
        encryption=describe_public_key(leaf.public_key()),
        serial=f"{leaf.serial_number:x}",
        sha256=leaf.fingerprint(hashes.SHA256()).hex(),
        not_before=leaf.not_valid_before_utc,
        not_after=leaf.not_valid_after_utc,
        names=tuple(
            parse_identifier(str(name.value))
            for name in list_subject_alternative_names(leaf)
            if _is_supported_san(name)
        ),
    )


def compute_leaf_fingerprints(leaf: x509.Certificate) -> dict[str, str]:
    """Return `sha256`, which browsers show, and `sha1`, the default of OpenSSL and Windows, in lower-case hex."""
    der = leaf.public_bytes(serialization.Encoding.DER)
    return {"sha256": hashlib.sha256(der).hexdigest(), "sha1": hashlib.sha1(der, usedforsecurity=False).hexdigest()}


def format_exported_fingerprint(fingerprint: str) -> str:
    """Return a hexadecimal fingerprint as OpenSSL prints it, or `unknown` for an empty fingerprint."""
    pairs = (fingerprint[start : start + 2] for start in range(0, len(fingerprint), 2))
    return ":".join(pairs).upper() or "unknown"


def describe_public_key(key: object) -> str:
    """Return a public key's type and size: `ECDSA-256`, `RSA-2048`, `unknown-0`."""
    match key:
        case rsa.RSAPublicKey():
            return f"RSA-{key.key_size}"
        case ec.EllipticCurvePublicKey():
            return f"ECDSA-{key.key_size}"
        case ed25519.Ed25519PublicKey():
            return "Ed25519-0"
    return "unknown-0"


def hash_pem_text(pem: str) -> str:
    """Return the SHA-256 of the PEM text as stored, in hex, so that clients can compare it with their file."""
    return hashlib.sha256(pem.encode()).hexdigest()


def encryption_to_key_type(encryption: str) -> str:
    """Convert a key description such as `ECDSA-256` to the key type of requests, such as `ec256`."""
    return encryption.replace("ECDSA-", "ec").replace("RSA-", "rsa").lower()


def compute_ari_certificate_id(pem: str) -> str:
    """Return the ARI ID of a PEM leaf (RFC 9773 section 4.1); empty without an authority key ID. Raises ValueError."""
    leaf = x509.load_pem_x509_certificate(pem.encode())
    authority = find_x509_extension(leaf, x509.AuthorityKeyIdentifier)
    issuer_key = authority.key_identifier if authority else None
    return (
        f"{encode_base64url(issuer_key)}.{encode_base64url(encode_der_integer(leaf.serial_number))}"
        if issuer_key
        else ""
    )


def encode_der_integer(number: int) -> bytes:
    """Return the content of a DER INTEGER: as short as possible, with a leading zero if it would look negative."""
    size = (number if number >= 0 else ~number).bit_length() // 8 + 1
    return number.to_bytes(size, "big", signed=True)


def has_purpose(certificate: x509.Certificate, purpose: x509.ObjectIdentifier) -> bool:
    """Return True if a certificate's extended key usage lists a purpose, or if the certificate has no such limit."""
    usages = find_x509_extension(certificate, x509.ExtendedKeyUsage)
    return usages is None or purpose in usages


def can_authenticate_clients(certificate_pem: str) -> bool:
    """Return True if a leaf can authenticate a TLS client, among any other purposes; False if it can't be read."""
    try:
        return has_purpose(x509.load_pem_x509_certificate(certificate_pem.encode()), ExtendedKeyUsageOID.CLIENT_AUTH)
    except ValueError:
        return False


def split_chain(chain: str) -> tuple[str, str]:
    """Split a chain into the leaf and the rest; joined, they are the chain again. Raises ValueError."""
    match = _CERTIFICATE_BLOCK.match(chain)
    if match is None:
        raise ValueError("this is not a PEM certificate")
    return match.group(), chain[match.end() :]


def compute_effective_expiry(chain: str, now: datetime) -> datetime:
    """Return when the leaf of a PEM chain expires, or when its issuer does, if that is earlier.

    Certificates above the issuer may expire, because clients have newer ones. An issuer that has already expired is
    ignored: a renewal would bring the same issuer. Raises ValueError.
    """
    leaf_expiry, issuer_expiry = _read_leaf_and_issuer_expiry(chain)
    return min(leaf_expiry, issuer_expiry) if issuer_expiry is not None and issuer_expiry > now else leaf_expiry


def find_limiting_issuer_expiry(chain: str) -> datetime | None:
    """Return when the issuer of a PEM chain's leaf expires, if that is not later than the leaf's expiry; else None.

    Most private CAs let no certificate outlive their own. Raises ValueError.
    """
    leaf_expiry, issuer_expiry = _read_leaf_and_issuer_expiry(chain)
    return issuer_expiry if issuer_expiry is not None and issuer_expiry <= leaf_expiry else None


@functools.lru_cache(maxsize=16)  # both callers run for each new certificate
def _read_leaf_and_issuer_expiry(chain: str) -> tuple[datetime, datetime | None]:
    """Return when a chain's leaf expires, and when its issuer does, if that is in the chain."""
    leaf, *others = x509.load_pem_x509_certificates(chain.encode())
    issuer_expiries = [certificate.not_valid_after_utc for certificate in others if certificate.subject == leaf.issuer]
    return leaf.not_valid_after_utc, max(issuer_expiries, default=None)


def leaf_matches_csr_key(chain: str, csr: bytes) -> bool:
    """Return whether the leaf of a PEM chain has the key of a CSR in DER. Raises ValueError."""
    return encode_public_key_info(x509.load_pem_x509_certificate(chain.encode())) == encode_public_key_info(
        load_der_csr(csr)
    )


def certificates_have_same_key(pem: str, other_pem: str) -> bool:
    """Return whether two certificates are for the same key. Raises ValueError."""
    key = encode_public_key_info(x509.load_pem_x509_certificate(pem.encode()))
    return key == encode_public_key_info(x509.load_pem_x509_certificate(other_pem.encode()))


def csrs_have_same_key(csr: str, other_csr: str) -> bool:
    """Return whether two CSRs, as callers send them, are for the same key. Raises InvalidRequest."""
    return parse_csr(csr).public_key_info == parse_csr(other_csr).public_key_info


def extract_csr_public_key(csr: bytes) -> bytes:
    """Return the DER public key of a PEM CSR. Raises ValueError."""
    try:
        return encode_public_key_info(load_der_csr(_csr_pem_to_der(csr)))
    except UnsupportedAlgorithm as error:
        raise ValueError(str(error)) from error


def extract_leaf_public_key(chain: str) -> bytes:
    """Return the DER public key of the leaf of a PEM chain. Raises ValueError."""
    return encode_public_key_info(x509.load_pem_x509_certificate(chain.encode()))


def encode_public_key_info(key_holder: x509.Certificate | x509.CertificateSigningRequest | PrivateKeyTypes) -> bytes:
    """Return the SubjectPublicKeyInfo in DER, which is equal for a key and all of its CSRs and certificates."""
    return _encode_public_key(key_holder.public_key())


def _encode_public_key(key: PublicKeyTypes) -> bytes:
    return key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def compute_public_key_pin(public_key: bytes) -> str:
    """Return the hash of a SubjectPublicKeyInfo in DER, as `curl --pinnedpubkey` takes it."""
    return PIN_PREFIX + base64.b64encode(hashlib.sha256(public_key).digest()).decode()
