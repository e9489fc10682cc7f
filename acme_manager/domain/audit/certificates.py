"""How an audit entry identifies the certificate that the entry is about."""

from __future__ import annotations

from cryptography import x509

from acme_manager.domain.audit.actions import (
    DELETE_ACTION,
    ORDER_ACTIONS,
    RENAME_ACTION,
    RESTORE_ACTION,
    REVOKE_ACTION,
    TRANSFER_ACTION,
    TRANSFER_SOURCE_PREFIX,
    TRANSFER_TARGET_PREFIX,
)
from acme_manager.domain.audit.entries import MAX_NAMES_CHARACTERS, AuditRecord
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.keys import compute_leaf_fingerprints

REMOVAL_ACTIONS = frozenset({DELETE_ACTION, RENAME_ACTION, TRANSFER_ACTION})
"""The actions whose entry is written when the certificate no longer has the entry's ID."""

# In these entries, a serial number means that this version was issued, revoked or destroyed.
_VERSION_ACTIONS = ORDER_ACTIONS | {REVOKE_ACTION, "certificate.clean_up"}


def build_version_fields(certificate: Certificate) -> dict[str, str]:
    """Return the fields with which an entry identifies a version of a certificate."""
    return {"serial": certificate.serial, "sha256": certificate.leaf_sha256, **_build_name_fields(certificate)}


def build_fingerprint_fields(stored: StoredCertificate) -> dict[str, str]:
    """Return the fields `sha256` and `sha1`; no fields if the stored certificate can't be parsed."""
    try:
        return compute_leaf_fingerprints(x509.load_pem_x509_certificate(stored.cert.encode()))
    except ValueError:
        return {}


def build_default_certificate_fields(action: str, certificate: Certificate) -> dict[str, str]:
    """Return the fields for an entry whose writer has named no version. `certificate` is the latest version."""
    return _build_name_fields(certificate) if action in _VERSION_ACTIONS else build_version_fields(certificate)


def _build_name_fields(certificate: Certificate) -> dict[str, str]:
    return {"names": format_audit_names(certificate.domain, certificate.san), "issuer": certificate.issuer}


def format_audit_names(*name_lists: str) -> str:
    """Return an entry's field `names` for lists of names that are separated by commas or spaces."""
    return " ".join(dict.fromkeys(" ".join(name_lists).replace(",", " ").split()))


def parse_recorded_certificate(entry: AuditRecord) -> Certificate | None:
    """Return the ID, issuer and names of an entry's certificate; None if any of them may be missing."""
    names = entry.names.split()
    if not (names and entry.issuer) or len(entry.names) >= MAX_NAMES_CHARACTERS:
        return None
    id = CertificateId.from_key(entry.object if "/" in entry.object else entry.owner)  # a new ACME order has no ID
    return Certificate(owner=id.owner, name=id.name, issuer=entry.issuer, domain=names[0], san=",".join(names[1:]))


def parse_id_change(entry: AuditRecord) -> tuple[str, str] | None:
    """Return the old and the new ID if the entry says that a certificate has received a new ID."""
    if entry.refused:
        return None
    if entry.action == RESTORE_ACTION and entry.detail.startswith(TRANSFER_TARGET_PREFIX):
        return entry.object, entry.detail.removeprefix(TRANSFER_TARGET_PREFIX)
    if entry.action in {RENAME_ACTION, TRANSFER_ACTION} and entry.detail.startswith(TRANSFER_SOURCE_PREFIX):
        return entry.detail.removeprefix(TRANSFER_SOURCE_PREFIX), entry.object
    return None
