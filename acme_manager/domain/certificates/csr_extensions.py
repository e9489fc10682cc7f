"""Reads the extensions of a CSR that has several extension requests, such as the standard one and Microsoft's.

CAs accept such CSRs, and stored certificates have them, but the cryptography library refuses them since version 51.
`reject_hidden_csr_names` ensures that the later requests add no names.
"""

from __future__ import annotations

from typing import Annotated

from cryptography import x509
from cryptography.hazmat import asn1
from cryptography.hazmat.primitives.serialization import Encoding

_EXTENSION_REQUEST_OIDS = ("1.2.840.113549.1.9.14", "1.3.6.1.4.1.311.2.1.14")  # PKCS #9 and Microsoft


@asn1.sequence
class _Attribute:
    oid: x509.ObjectIdentifier
    values: asn1.TLV


@asn1.sequence
class _RequestInfo:
    version: asn1.TLV
    subject: asn1.TLV
    public_key: asn1.TLV
    attributes: Annotated[list[_Attribute], asn1.Implicit(0)]


@asn1.sequence
class _Request:
    info: _RequestInfo
    algorithm: asn1.TLV
    signature: asn1.TLV


def read_csr_extensions(request: x509.CertificateSigningRequest) -> x509.Extensions:
    """Return the extensions in the first extension request of a CSR. Raises ValueError."""
    try:
        return request.extensions
    except ValueError:
        return _keep_first_extension_request(request).extensions


def _keep_first_extension_request(request: x509.CertificateSigningRequest) -> x509.CertificateSigningRequest:
    """Return a copy without any other attribute (RFC 2986, section 4). The copy's signature is invalid."""
    decoded = asn1.decode_der(_Request, request.public_bytes(Encoding.DER))
    extension_requests = [
        attribute for attribute in decoded.info.attributes if attribute.oid.dotted_string in _EXTENSION_REQUEST_OIDS
    ]
    decoded.info.attributes = extension_requests[:1]
    return x509.load_der_x509_csr(asn1.encode_der(decoded))
