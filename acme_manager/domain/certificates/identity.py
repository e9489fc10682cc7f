"""The permanent identity of certificates. See docs/internals/identities.md."""

from __future__ import annotations

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.refs import ObjectKind, generate_uid, resolve_uid


def choose_uid(new_version: Certificate, current: Certificate | None) -> str:
    """Return the UID to store with an issued or imported version. `current` is the certificate that has the ID."""
    if current is not None:
        return current.uid
    if new_version.imported:  # the same file can be imported many times
        return generate_uid()
    if new_version.uid:  # a revoked certificate is being restored
        return new_version.uid
    # A leader that resumes the order must choose the UID that the audit log already has.
    return derive_uid(f"{new_version.key}/{new_version.leaf_sha256}")


def derive_uid(key: str) -> str:
    """Return the UID that a certificate's key implies. A certificate from the Go program has no other UID."""
    return resolve_uid(ObjectKind.CERTIFICATE, key, "")


def has_derived_uid(certificate: Certificate) -> bool:
    """Return True if a certificate's UID follows from its ID, so that its predecessors may have the same UID."""
    return certificate.ref.uid == derive_uid(certificate.key)


def is_same_certificate(first: Certificate, second: Certificate) -> bool:
    """Return True if two records are of one certificate, whatever their IDs. Derived UIDs need a common version."""
    if not (has_derived_uid(first) or has_derived_uid(second)):
        return first.uid == second.uid
    return not set(list_current_and_previous_serials(first)).isdisjoint(list_current_and_previous_serials(second))


def build_version_key(owner: str, serial_or_fingerprint: str) -> str:
    """Return the name by which a host or an endpoint refers to a version. A rename doesn't change that name."""
    return f"{owner}\0{serial_or_fingerprint.lower().lstrip('0')}"


def list_version_keys(certificate: Certificate) -> set[str]:
    """Return the version keys of a certificate's current and earlier versions."""
    identifiers = (certificate.fingerprint, *list_current_and_previous_serials(certificate))
    return {build_version_key(certificate.owner, identifier) for identifier in identifiers if identifier}


def is_replacement(successor: Certificate, deleted: Certificate) -> bool:
    """Return True if a certificate has the ID, the issuer and all names of a deleted certificate."""
    deleted_names = collect_certificate_names(deleted.domain, deleted.san)
    has_all_names = deleted_names <= collect_certificate_names(successor.domain, successor.san)
    return has_all_names and (successor.key, successor.issuer) == (deleted.key, deleted.issuer)
