"""How an audit entry identifies the certificate that the entry is about."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from msgspec.structs import replace

from acme_manager.domain.audit.actions import (
    MOVE_ACTIONS,
    ORDER_ACTIONS,
    RESTORE_ACTION,
    REVOKE_ACTION,
    TRANSFER_SOURCE_PREFIX,
    TRANSFER_TARGET_PREFIX,
)
from acme_manager.domain.audit.entries import MAX_NAMES_CHARACTERS, AuditRecord
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.identity import derive_uid
from acme_manager.domain.certificates.keys import compute_leaf_fingerprints, extract_leaf_public_key
from acme_manager.domain.refs import Ref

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


def build_key_download_fields(stored: StoredCertificate) -> dict[str, str]:
    """Return the fingerprints and `key_sha256`, as far as the stored certificate can be parsed."""
    fields = build_fingerprint_fields(stored)
    with suppress(ValueError, UnsupportedAlgorithm):
        fields["key_sha256"] = hash_public_key(extract_leaf_public_key(stored.cert))
    return fields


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
    return Certificate(
        owner=id.owner,
        name=id.name,
        uid=entry.object_uid,
        issuer=entry.issuer,
        domain=names[0],
        san=",".join(names[1:]),
    )


def describe_departure(moved: Certificate, previous: CertificateId) -> tuple[Ref, dict[str, str]]:
    """Return the subject and the fields of the entry which says that a certificate has left its previous ID."""
    fields = {"moved_to": moved.key, "detail": TRANSFER_TARGET_PREFIX + moved.key, **build_version_fields(moved)}
    return replace(moved.ref, name=previous.key, owner=previous.owner), fields


def describe_move(moved: Certificate, previous: CertificateId) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the fields, with the subject, of the entries for a certificate's previous ID and for its new ID."""
    subject, departure = describe_departure(moved, previous)
    arrival = {"moved_from": previous.key, "detail": TRANSFER_SOURCE_PREFIX + previous.key}
    return {"subject": subject, **departure}, {"subject": moved, **arrival}


def get_id_change(entry: AuditRecord) -> tuple[str, str] | None:
    """Return the old and the new ID if the entry says that a certificate has received a new ID."""
    if entry.refused or entry.action not in MOVE_ACTIONS:
        return None
    if entry.action == RESTORE_ACTION and entry.moved_to:  # a restore has no entry for the new ID
        return entry.object, entry.moved_to
    return (entry.moved_from, entry.object) if entry.moved_from else None


def may_be_about(entry: AuditRecord, uid: str, keys: Iterable[str]) -> bool:
    """Return True for an entry that names its subject only by an ID, if one of these IDs implies this UID."""
    return not entry.object_kind and any(derive_uid(key) == uid for key in keys)
