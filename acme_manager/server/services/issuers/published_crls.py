"""Finds the CRL that a CRL distribution point refers to."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

import trio
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.errors import AcmeManagerError, NotFound
from acme_manager.domain.private_ca.crl_bundle import parse_crl_bundle
from acme_manager.server.services.issuers.issuers import IssuerRegistry

_CACHED_BUNDLES = 4


async def find_crl(issuers: IssuerRegistry, key_id: str) -> bytes:
    """Return the CRL (DER) of the CA with this subject key identifier (hexadecimal).

    Raises NotFound. If an issuer that may have the CRL is unavailable, its error is raised instead.
    """
    failure: AcmeManagerError | None = None
    for name in issuers.names():
        try:
            trust = await issuers.get(name).fetch_trust_bundle()
        except AcmeManagerError as error:
            failure = error
            continue
        if trust is None:
            continue
        crls = await trio.to_thread.run_sync(_index_crls_by_key_id, trust.revoked)
        if key_id.lower() in crls:
            return crls[key_id.lower()]
    raise failure or NotFound(
        "no private CA of this server has this key identifier (the ID in the requested URL): use the CRL URL from "
        "the certificate's CRL distribution point"
    )


@lru_cache(_CACHED_BUNDLES)
def _index_crls_by_key_id(bundle: str) -> Mapping[str, bytes]:
    return {crl.signer.key_id: crl.parsed.public_bytes(Encoding.DER) for crl in parse_crl_bundle(bundle)}
