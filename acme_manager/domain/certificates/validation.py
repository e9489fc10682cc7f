"""Validation of an issued certificate before it is stored. The same rules apply to all issuers.

A private CA validates no names, so only this server stands between a CSR and the identity in the certificate. Its
certificates must therefore have no identity that was not requested. ACME CAs validate each name, and some add one.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from cryptography import x509
from cryptography.x509.oid import NameOID

from acme_manager.domain.certificates.client_validation import (
    UNKNOWN_ROOTS,
    CertificateDefect,
    DefectKind,
    TrustStore,
    validate_as_client,
)
from acme_manager.domain.certificates.keys import (
    UNREADABLE_X509,
    find_x509_extension,
    leaf_matches_csr_key,
    list_subject_alternative_names,
    load_der_csr,
    parse_leaf_certificate,
    reject_hidden_csr_names,
    split_chain,
)
from acme_manager.domain.certificates.names import Identifier, domain_to_unicode, normalize_name
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.errors import CertificateNotYetValid, CertificateRejected, InvalidRequest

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
_ADVICE_BY_DEFECT = {
    DefectKind.NAME_MISMATCH: "create the CSR with that entry",
    DefectKind.NAME_NOT_PERMITTED: "remove this name, or choose another issuer",
    DefectKind.EXPIRED: "check the clocks of this server and of the CA",
    DefectKind.NOT_YET_VALID: "check the clocks of this server and of the CA",
}


def validate_issued_certificate(
    chain: str,
    csr: bytes,
    identifiers: Sequence[Identifier],
    now: datetime,
    *,
    replaces: str = "",
    current_chain: str = "",
    trust: TrustStore = UNKNOWN_ROOTS,
    private_ca: bool,
) -> Sequence[str]:
    """Raise CertificateRejected unless a PEM chain is what a CSR (DER) and these names have requested, and works.

    A defect for which TLS clients reject the certificate is tolerated if a failed order would be no better. For a name,
    the leaf that the certificate `replaces` must have that name too: its users evidently don't mind. For other defects,
    there must be no working `current_chain`. Returns the tolerated defects.
    """
    try:
        mismatch = _find_mismatch_with_request(chain, csr, identifiers, replaces, private_ca=private_ca)
        certificates = x509.load_pem_x509_certificates(chain.encode())
        defects = validate_as_client(certificates, now, names=identifiers, trust=trust).defects
    except (*UNREADABLE_X509, InvalidRequest) as error:
        raise CertificateRejected(
            f"the certificate that the CA returned can't be read: {error}. Report this error to the CA's operator",
            chain,
        ) from error
    if mismatch:
        raise CertificateRejected(mismatch, chain)
    for defect in defects:
        if defect.name:
            if defect.name not in _read_leaf_names(replaces):
                raise CertificateRejected(_explain_defect(defect), chain, ca_at_fault=False)
        elif _is_working(current_chain, now, certificates[0].issuer, trust):
            error_class = CertificateNotYetValid if defect.kind is DefectKind.NOT_YET_VALID else CertificateRejected
            raise error_class(f"{_explain_defect(defect)}. The current certificate stays in use", chain)
    return [_explain_defect(defect) for defect in defects]


def _explain_defect(defect: CertificateDefect) -> str:
    advice = _ADVICE_BY_DEFECT.get(defect.kind, "repair the CA's chain, or choose another issuer")
    return f"TLS clients would reject the new certificate, because {defect.reason}: {advice}"


def _is_working(chain: str, now: datetime, ca_name: x509.Name, trust: TrustStore) -> bool:
    """Return whether clients accept a stored PEM chain. `trust` applies only if the named CA has issued the leaf."""
    with suppress(*UNREADABLE_X509):
        certificates = x509.load_pem_x509_certificates(chain.encode())
        is_same_ca = certificates[0].issuer == ca_name
        verdict = validate_as_client(certificates, now, trust=trust if is_same_ca else UNKNOWN_ROOTS)
        return all(defect.name for defect in verdict.defects)
    return False


def _find_mismatch_with_request(
    chain: str, csr: bytes, identifiers: Sequence[Identifier], replaces: str, *, private_ca: bool
) -> str:
    """Return how the leaf differs from the request, or an empty string."""
    if not leaf_matches_csr_key(chain, csr):
        return "the certificate is for a different key than the CSR"
    leaf, _ = split_chain(chain)
    if leaf == replaces:
        return "the CA returned the current certificate instead of issuing a new certificate"
    if private_ca:
        unrequested = list_unrequested_identities(leaf, identifiers)
        if unrequested:
            return f"the certificate has identities that were not requested: {format_truncated_name_list(unrequested)}"
    missing = set(identifiers) - set(parse_leaf_certificate(leaf).names)
    if missing:
        return f"the certificate does not cover {', '.join(sorted(map(str, missing)))}"
    return ""


def _read_leaf_names(leaf: str) -> set[str]:
    """Return the names of a stored leaf; none if there is no leaf, or it can't be read."""
    with suppress(*UNREADABLE_X509, InvalidRequest):
        return {name.value for name in parse_leaf_certificate(leaf).names}
    return set()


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
