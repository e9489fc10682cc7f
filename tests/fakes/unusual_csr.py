"""CSRs with subjects and attributes that the cryptography library refuses to build."""

from __future__ import annotations

import base64
import textwrap

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from acme_manager.domain.certificates.keys import encode_public_key_info

# Object identifiers, as the content of their DER encoding.
CN = "550403"
SERIAL_NUMBER = "550405"
ORGANIZATION = "55040a"
UNIT = "55040b"
UID = "0992268993f22c640101"
EMAIL = "2a864886f70d010901"
PKCS9_EXTENSIONS = "2a864886f70d01090e"
MICROSOFT_EXTENSIONS = "2b06010401823702010e"
_SAN = "551d11"
_ECDSA_WITH_SHA256 = "2a8648ce3d040302"

UTF8_STRING = 0x0C
BMP_STRING = 0x1E
_SEQUENCE = 0x30
_SET = 0x31


def der(tag, *parts):
    content = b"".join(parts)
    if len(content) < 128:
        return bytes([tag, len(content)]) + content
    length = len(content).to_bytes((len(content).bit_length() + 7) // 8)
    return bytes([tag, 0x80 | len(length)]) + length + content


def oid(content):
    return der(0x06, bytes.fromhex(content))


def rdn(*attributes, tag=UTF8_STRING):
    """Return one part of a subject. Each attribute is an (OID, text) pair."""
    encoding = "utf-16-be" if tag == BMP_STRING else "utf-8"
    encoded = [der(_SEQUENCE, oid(kind), der(tag, text.encode(encoding))) for kind, text in attributes]
    return der(_SET, *sorted(encoded))


def san(*names):
    """Return a subjectAltName extension. Texts are DNS names."""
    general = [x509.DNSName(name) if isinstance(name, str) else name for name in names]
    return extension(_SAN, x509.SubjectAlternativeName(general))


def extension(kind, value):
    return der(_SEQUENCE, oid(kind), der(0x04, value.public_bytes()))


def extension_request(*extensions, kind=PKCS9_EXTENSIONS):
    return der(_SEQUENCE, oid(kind), der(_SET, der(_SEQUENCE, *extensions)))


def build_csr(subject, attributes=()):
    """Return a signed CSR in DER, for a new key."""
    key = ec.generate_private_key(ec.SECP256R1())
    info = der(
        _SEQUENCE,
        der(0x02, b"\0"),
        der(_SEQUENCE, *subject),
        encode_public_key_info(key),
        der(0xA0, *sorted(attributes)),
    )
    signature = key.sign(info, ec.ECDSA(hashes.SHA256()))
    return der(_SEQUENCE, info, der(_SEQUENCE, oid(_ECDSA_WITH_SHA256)), der(0x03, b"\0", signature))


def as_pem(csr):
    lines = textwrap.wrap(base64.b64encode(csr).decode(), 64)
    return "\n".join(["-----BEGIN CERTIFICATE REQUEST-----", *lines, "-----END CERTIFICATE REQUEST-----", ""])


def as_parameter(csr):
    """Return a CSR as the API takes it."""
    return base64.b64encode(as_pem(csr).encode()).decode()
