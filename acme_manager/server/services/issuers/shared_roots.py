"""Finds the issuers whose clients a service admits, because the service trusts the roots of another issuer."""

from __future__ import annotations

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.discovery.pem_files import iter_certificates_in_text
from acme_manager.domain.versions.model import CaKind, IssuingCa
from acme_manager.server.services.issuers.issuers import IssuerRegistry


def may_sign_clients(ca: IssuingCa) -> bool:
    """Return True for a private CA that signs client certificates, or whose purposes are unknown."""
    return ca.kind is CaKind.PRIVATE and (ca.purposes is None or "client" in ca.purposes)


async def list_other_admitted_issuers(issuers: IssuerRegistry, trusted_issuer: str) -> list[str]:
    """Return the other private issuers that may sign client certificates below a root of `trusted_issuer`.

    An issuer is included if its purpose is unknown, or if the roots can't be read.
    """
    trusted_ca = issuers.find_ca(trusted_issuer)
    admitted = []
    for name in sorted(filter(issuers.is_private_ca, issuers.names())):
        ca = issuers.find_ca(name)
        if name == trusted_issuer or ca is None or trusted_ca is None or not may_sign_clients(ca):
            continue
        if ca.authority == trusted_ca.authority or await _may_share_root(issuers, name, trusted_issuer):
            admitted.append(name)
    return admitted


async def _may_share_root(issuers: IssuerRegistry, first: str, second: str) -> bool:
    """Return False if the PKI engines of two issuers are known to have no root in common."""
    try:
        with limit_storage_wait():
            first_roots = await _fetch_root_keys(issuers, first)
            second_roots = await _fetch_root_keys(issuers, second)
    except AcmeManagerError:
        return True
    return not (first_roots and second_roots and first_roots.isdisjoint(second_roots))


async def _fetch_root_keys(issuers: IssuerRegistry, name: str) -> set[bytes]:
    bundle = await issuers.get(name).fetch_trust_bundle()
    return set(map(encode_public_key_info, iter_certificates_in_text(bundle.roots if bundle else "")))
