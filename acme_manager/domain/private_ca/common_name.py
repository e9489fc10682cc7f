"""Rules for the common name of a CSR, which both the PKI engine and OpenSSL take for a DNS name if it resembles one."""

from __future__ import annotations

from collections.abc import Iterable

from cryptography import x509

from acme_manager.domain.certificates.keys import (
    find_x509_extension,
    identifier_to_general_name,
    list_common_names,
    list_subject_alternative_names,
)
from acme_manager.domain.certificates.names import Identifier, IdentifierType, parse_identifier

EXPLICIT_NAMES_ROLE_SUFFIX = "-explicit-names"
"""Each role of the built-in CA has a variant with this suffix, which takes names from parameters, not from the CSR."""


def may_copy_common_name_to_sans(csr: x509.CertificateSigningRequest) -> bool:
    """Return whether the engine may add the common name as a DNS name, which a CSR without that SAN relies on."""
    return all(parse_identifier(name).type is IdentifierType.DNS for name in list_common_names(csr))


def find_common_name_without_san(csr: x509.CertificateSigningRequest) -> Identifier | None:
    """Return an IP address or URI that is only the common name. The engine adds no SAN for these types."""
    sans = list_subject_alternative_names(csr)
    for name in map(parse_identifier, list_common_names(csr)):
        if name.type is not IdentifierType.DNS and identifier_to_general_name(name) not in sans:
            return name
    return None


def has_address_read_as_domain(csr: x509.CertificateSigningRequest) -> bool:
    """Return whether the common name is an IPv4 address to which OpenSSL applies DNS name constraints.

    OpenSSL does that to a common name with dots, unless there is a DNS name among the alternative names.
    """
    if any(isinstance(name, x509.DNSName) for name in list_subject_alternative_names(csr)):
        return False
    return any(parse_identifier(name).type is IdentifierType.IP and "." in name for name in list_common_names(csr))


def permits_only_some_domains(cas: Iterable[x509.Certificate]) -> bool:
    """Return whether the name constraints of any of the CAs list permitted DNS names."""
    all_constraints = filter(None, (find_x509_extension(ca, x509.NameConstraints) for ca in cas))
    subtrees = (subtree for constraints in all_constraints for subtree in constraints.permitted_subtrees or ())
    return any(isinstance(subtree, x509.DNSName) for subtree in subtrees)
