"""Reads the extensions of a CSR that has several extension requests, such as the standard one and Microsoft's.

CAs accept such CSRs, and stored certificates have them, but the cryptography library refuses them since version 51.
`reject_hidden_csr_names` ensures that the later requests add no names.
"""

from __future__ import annotations

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.util.der import encode_der_element, list_der_children

_EXTENSION_REQUEST_OIDS_DER = (
    bytes.fromhex("06092a864886f70d01090e"),  # PKCS #9
    bytes.fromhex("060a2b06010401823702010e"),  # Microsoft
)
_SEQUENCE_TAG = 0x30
_ATTRIBUTES_TAG = 0xA0


def read_csr_extensions(request: x509.CertificateSigningRequest) -> x509.Extensions:
    """Return the extensions in the first extension request of a CSR. Raises ValueError."""
    try:
        return request.extensions
    except ValueError:
        return _keep_first_extension_request(request).extensions


def _keep_first_extension_request(request: x509.CertificateSigningRequest) -> x509.CertificateSigningRequest:
    """Return a copy without any other attribute (RFC 2986, section 4). The copy's signature is invalid."""
    request_info, *signature = list_der_children(request.public_bytes(Encoding.DER))
    *fields, attributes = list_der_children(request_info)
    extension_requests = [
        attribute
        for attribute in list_der_children(attributes)
        if list_der_children(attribute)[0] in _EXTENSION_REQUEST_OIDS_DER
    ]
    request_info = encode_der_element(
        _SEQUENCE_TAG, *fields, encode_der_element(_ATTRIBUTES_TAG, *extension_requests[:1])
    )
    return x509.load_der_x509_csr(encode_der_element(_SEQUENCE_TAG, request_info, *signature))
