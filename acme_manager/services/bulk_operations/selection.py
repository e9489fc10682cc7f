"""Binds the start of a bulk operation to the certificates that its preview has shown."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from acme_manager.domain.certificate import Certificate
from acme_manager.errors import Conflict
from acme_manager.util.concurrency import CooperativeIterator

_DIGEST_BYTES = 16


async def compute_selection_digest(certificates: Iterable[Certificate]) -> str:
    """Return a digest of the IDs and names of certificates, in any order. A renewal does not change the digest."""
    digest = 0
    async for certificate in CooperativeIterator(certificates):
        identity = f"{certificate.key}\n{certificate.domain}\n{certificate.san}".encode(errors="replace")
        digest ^= int.from_bytes(hashlib.sha256(identity).digest()[:_DIGEST_BYTES])
    return digest.to_bytes(_DIGEST_BYTES).hex()


async def require_previewed_selection(previewed_digest: str, certificates: Iterable[Certificate]) -> None:
    """Raise Conflict if the caller has sent the digest of a preview, and other certificates are selected now."""
    if previewed_digest and previewed_digest != await compute_selection_digest(certificates):
        raise Conflict(
            "nothing was changed, because the filters select other certificates than in the preview: check a new "
            "preview, and confirm again"
        )
