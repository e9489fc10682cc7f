"""Finds the names that an owner already has, which stricter rules don't take away."""

from __future__ import annotations

from collections.abc import Collection

from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.server.services.state.state import ClusterState


def collect_owner_names(
    state: ClusterState, owner: str, issuer: str | None, ignored_keys: Collection[str] = ()
) -> set[str]:
    """Return the names in the owner's certificates from an issuer, or (None) from all issuers."""
    names = set[str]()
    for certificate in state.certificates.records_of_owner(owner):
        if issuer in {None, certificate.issuer, certificate.next_issuer} and certificate.key not in ignored_keys:
            names.update(collect_certificate_names(certificate.domain, certificate.san))
    return names
