"""Compares an imported certificate with the version that it replaces, and with the names that were requested."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.keys import has_purpose
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.hosts.verification import is_name_covered
from acme_manager.domain.imports.chain import ImportedLeaf
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time

_PURPOSES = {ExtendedKeyUsageOID.SERVER_AUTH: "TLS servers", ExtendedKeyUsageOID.CLIENT_AUTH: "TLS clients"}


def list_missing_names(leaf: ImportedLeaf, expected: Iterable[Identifier]) -> list[str]:
    """Return the expected names that a certificate does not cover, not even with a wildcard."""
    names = {name.value for name in leaf.names}
    return [name.value for name in expected if name.value not in names and not is_name_covered(names, name.value)]


def iter_leaf_warnings(leaf: ImportedLeaf, expected: Iterable[Identifier]) -> Iterator[str]:
    """Yield warnings about names for which clients would reject the certificate."""
    missing = list_missing_names(leaf, dict.fromkeys(expected))
    if missing:
        yield f"the new certificate does not cover {format_truncated_name_list(missing)}"
    if not leaf.has_alternative_names and has_purpose(leaf.certificate, ExtendedKeyUsageOID.SERVER_AUTH):
        yield "the certificate has no subject alternative names (SANs), so browsers reject it on a server"


def iter_replacement_warnings(leaf: ImportedLeaf, expires: datetime, current: StoredCertificate) -> Iterator[str]:
    """Yield warnings about what the current version has, and the new certificate lacks."""
    validity = get_validity_period(current.certificate)
    if validity is not None and expires < validity.end:
        yield (
            f"the new certificate expires on {format_utc_time(expires)}, sooner than the current certificate "
            f"({format_utc_time(validity.end)})"
        )
    current_leaf = x509.load_pem_x509_certificate(current.cert.encode())
    for purpose, users in _PURPOSES.items():
        if has_purpose(current_leaf, purpose) and not has_purpose(leaf.certificate, purpose):
            yield f"the new certificate is no longer valid for {users} (extended key usage)"
    if not current.certificate.imported:
        yield f"automatic renewal by the issuer '{current.certificate.next_issuer}' stops"
