"""Binds a bulk operation to the certificates that its preview has shown."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec

from acme_manager.common.errors import Conflict
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.bulk_operations.confirmed_selection import (
    MAX_CONFIRMED_BYTES,
    MAX_CONFIRMED_CERTIFICATES,
    MAX_SELECTOR_BYTES_WITH_DIGESTS,
    ConfirmedSelection,
    compute_certificate_digests,
)
from acme_manager.domain.bulk_operations.operation import BulkOperation
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives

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


async def record_selection(
    directives: BulkDirectives, draft: BulkOperation, certificates: Iterable[Certificate]
) -> ConfirmedSelection | None:
    """Return the record of an operation's certificates; None if the selector lists them, or no record is possible."""
    if draft.selector.lists_certificates:
        return None
    if len(msgspec.json.encode(draft.selector)) > MAX_SELECTOR_BYTES_WITH_DIGESTS:
        return None
    digests = bytearray()
    async for certificate in CooperativeIterator(certificates):
        digests += compute_certificate_digests(certificate)
        if len(digests) > MAX_CONFIRMED_BYTES:
            return None
    backdated_times = tuple(operation.started_at - 1 for operation in (*directives.open, draft))
    return ConfirmedSelection(digests=bytes(digests), backdated_times=backdated_times)


async def build_selection_warnings(
    directives: BulkDirectives, draft: BulkOperation, certificates: Iterable[Certificate]
) -> list[str]:
    """Return a warning if certificates can join an operation after its start."""
    selector = draft.selector
    has_editable_filters = (
        bool(selector.labels or selector.owners or selector.names) and not selector.lists_certificates
    )
    if not has_editable_filters or await record_selection(directives, draft, certificates) is not None:
        return []
    return [
        "certificates that get a selected label, name or owner later will join this operation. To prevent that, "
        f"select at most {MAX_CONFIRMED_CERTIFICATES:,} certificates with short filters"
    ]
