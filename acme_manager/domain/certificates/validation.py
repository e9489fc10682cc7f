"""Finds identities that were not requested, in the CSRs for a private CA and in its certificates.

A private CA validates no names, so only this server stands between a CSR and the identity in the certificate. Its
certificates must therefore have no identity that was not requested. ACME CAs validate each name, and some add one.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

from cryptography import x509
from cryptography.x509.oid import NameOID

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import (
    find_x509_extension,
    list_subject_alternative_names,
    load_der_csr,
    reject_hidden_csr_names,
)
from acme_manager.domain.certificates.names import Identifier, IdentifierType, domain_to_unicode, normalize_name
from acme_manager.domain.limits.sizes import truncate_text

MAX_IDENTITY_CHARACTERS = 100

# The PKI engine takes these subject attributes from the role, which the operator controls, and never from the CSR.
_ATTRIBUTES_OF_ROLE = frozenset(
    {
        NameOID.COUNTRY_NAME,
        NameOID.STATE_OR_PROVINCE_NAME,
        NameOID.LOCALITY_NAME,
        NameOID.STREET_ADDRESS,
        NameOID.POSTAL_CODE,
        NameOID.ORGANIZATION_NAME,
        NameOID.ORGANIZATIONAL_UNIT_NAME,
    }
)
# The PKI engine copies these from the CSR if the role allows it, and refuses the CSR otherwise.
_ATTRIBUTES_OF_CSR = frozenset({NameOID.COMMON_NAME, NameOID.SERIAL_NUMBER, NameOID.USER_ID})
_ATTRIBUTE_LABELS = {NameOID.SERIAL_NUMBER: "serialNumber", NameOID.EMAIL_ADDRESS: "emailAddress"}
_SAN_LABELS: dict[type[x509.GeneralName], str] = {
    x509.DNSName: "DNS",
    x509.IPAddress: "IP",
    x509.UniformResourceIdentifier: "URI",
    x509.RFC822Name: "email",
}


def list_unrequested_identities(leaf: str, identifiers: Sequence[Identifier]) -> Sequence[str]:
    """Return what a PEM certificate of a private CA certifies beyond these names, such as `CN=admin` or `DNS:admin`.

    Raises one of UNREADABLE_X509.
    """
    certificate = x509.load_pem_x509_certificate(leaf.encode())
    requested = {identifier.value for identifier in identifiers}
    identities = [
        _format_subject_attribute(attribute)
        for attribute in _list_subject_attributes(certificate)
        if attribute.oid not in _ATTRIBUTES_OF_ROLE and not _is_requested_attribute(attribute, requested)
    ]
    identities += [
        _format_san(name)
        for name in list_subject_alternative_names(certificate)
        if not _is_requested_san(name, requested)
    ]
    constraints = find_x509_extension(certificate, x509.BasicConstraints)
    if constraints is not None and constraints.ca:
        identities.append("CA:TRUE")
    return identities


def list_addresses_as_dns_names(
    document: x509.Certificate | x509.CertificateSigningRequest, identifiers: Sequence[Identifier]
) -> set[str]:
    """Return the requested IP addresses that a certificate or CSR has as DNS names, such as `DNS:192.0.2.8`."""
    addresses = {identifier.value for identifier in identifiers if identifier.type is IdentifierType.IP}
    names = list_subject_alternative_names(document) if addresses else ()
    return {_format_san(name) for name in names if isinstance(name, x509.DNSName) and name.value in addresses}


def check_csr_for_private_ca(csr: bytes, identifiers: Sequence[Identifier]) -> None:
    """Raise InvalidRequest if a private CA could take an identity from a CSR (DER) that is not one of these names.

    Attributes that the CA ignores, such as O, OU and emailAddress, are accepted.
    """
    reject_hidden_csr_names(csr, identifiers)
    requested = {identifier.value for identifier in identifiers}
    for attribute in _list_subject_attributes(load_der_csr(csr)):
        if attribute.oid in _ATTRIBUTES_OF_CSR and not _is_requested_attribute(attribute, requested):
            raise InvalidRequest(
                f"invalid 'csr' parameter: its subject has {_format_subject_attribute(attribute)}, and a private CA "
                "certifies only the requested names. Create the CSR without that attribute",
                "csr",
            )


def _list_subject_attributes(
    document: x509.Certificate | x509.CertificateSigningRequest,
) -> list[x509.NameAttribute[Any]]:
    with warnings.catch_warnings(action="ignore"):  # about empty or overlong values
        return [attribute for attribute in document.subject if attribute.value]


def _is_requested_attribute(attribute: x509.NameAttribute[Any], requested: set[str]) -> bool:
    return attribute.oid == NameOID.COMMON_NAME and _is_requested_name(str(attribute.value), requested)


def _is_requested_san(name: x509.GeneralName, requested: set[str]) -> bool:
    if not isinstance(name, x509.DNSName | x509.IPAddress | x509.UniformResourceIdentifier):
        return False
    return _is_requested_name(str(name.value), requested)


def _is_requested_name(text: str, requested: set[str]) -> bool:
    """Return whether a text is a requested name: in any case, or as its proper Unicode form.

    Other characters that IDNA maps to the name, such as full-width letters, don't count: verifiers don't map them.
    """
    name = normalize_name(text)
    return name in requested and (text.isascii() or text.lower() == domain_to_unicode(name))


def _format_subject_attribute(attribute: x509.NameAttribute[Any]) -> str:
    label = _ATTRIBUTE_LABELS.get(attribute.oid, attribute.rfc4514_attribute_name)
    return _sanitize_for_message(f"{label}={attribute.value!s}")


def _format_san(name: x509.GeneralName) -> str:
    return _sanitize_for_message(f"{_SAN_LABELS.get(type(name), type(name).__name__)}:{name.value}")


def _sanitize_for_message(text: str) -> str:
    """Return a text from a CSR or certificate in one short line, for messages."""
    visible = "".join(character if character.isprintable() else "?" for character in text)
    return truncate_text(visible, MAX_IDENTITY_CHARACTERS)
