"""Provides the SHA-256 fingerprints of certificates whose metadata is from an earlier release, and has none."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import trio

from acme_manager.common.errors import InvalidRequest, StorageDenied, Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, stored_certificate_from_json
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.server.services.features.search.storage_index import MAX_CONCURRENT_READS
from acme_manager.server.services.runtime.dependencies import NodeDeps

_LOAD_TIMEOUT_SECONDS = 20.0


class FingerprintCache:
    """Reads each missing fingerprint from storage once."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._sha256_by_version: dict[tuple[str, str], str] = {}  # by key and `fingerprint`

    def get_sha256(self, certificate: Certificate) -> str:
        """Return the fingerprint in lower-case hex; empty if `load_missing` could not read it."""
        return certificate.leaf_sha256 or self._sha256_by_version.get((certificate.key, certificate.fingerprint), "")

    async def load_missing(self, certificates: Iterable[Certificate]) -> None:
        """Read missing fingerprints, until storage fails or the time is up. The next call continues."""
        missing = [
            certificate async for certificate in CooperativeIterator(certificates) if not self.get_sha256(certificate)
        ]
        with trio.move_on_after(_LOAD_TIMEOUT_SECONDS), suppress(Unavailable, StorageDenied):
            await map_concurrently(self._load, missing, max_concurrency=MAX_CONCURRENT_READS)

    async def _load(self, certificate: Certificate) -> None:
        with suppress(ValueError, InvalidRequest):  # the record is gone or damaged
            secret = await self._deps.storage.get(
                keys.build_certificate_path(self._deps.certificate_prefix, certificate.id)
            )
            stored = stored_certificate_from_json(secret.value or {})
            version = (certificate.key, stored.certificate.fingerprint)
            self._sha256_by_version[version] = parse_leaf_certificate(stored.cert).sha256
