"""Finds the certificates that depend on a root of a private CA, and the hosts and clients that have them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from itertools import compress

import attrs
from cryptography import x509

from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.deployments.deployment import UNKNOWN_SERIAL
from acme_manager.domain.discovery.pem_files import iter_certificates_in_text
from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority, find_root_certificates
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.features.private_ca.publication import PublishedCaState
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.model import Dependent, ImpactAction
from acme_manager.server.services.revocation.revocation import RevocationService

_CERTIFICATES_PER_BATCH = 50
_MAX_CONCURRENT_READS = 8


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RootUsageFinder:
    """Finds what depends on one root. Methods raise StorageUnavailable and StorageDenied."""

    store: CertificateStore
    revocations: RevocationService
    impact: ImpactAnalyzer
    published: PublishedCaState
    root: PrivateCaAuthority

    async def list_current_certificates(self, certificates: Sequence[Certificate]) -> list[Certificate]:
        """Return the certificates whose current version chains only to the root, the oldest first.

        A root signs until its successor takes over, so reading ends with the first batch that has no such certificate.
        """
        oldest_first = sorted(certificates, key=lambda certificate: certificate.issued_at)
        found: list[Certificate] = []
        for start in range(0, len(oldest_first), _CERTIFICATES_PER_BATCH):
            batch = oldest_first[start : start + _CERTIFICATES_PER_BATCH]
            results = await map_concurrently(self._is_current_under_root, batch, max_concurrency=_MAX_CONCURRENT_READS)
            if not any(results):
                break
            found += compress(batch, results)
        return found

    async def list_dependents(
        self, certificates: Sequence[Certificate], current_under_root: Sequence[Certificate]
    ) -> list[Dependent]:
        """Return the hosts and clients that have a current or earlier version under the root."""
        keys_under_root = {certificate.key for certificate in current_under_root}
        results = await map_concurrently(
            partial(self._list_dependents_of, keys_under_root), certificates, max_concurrency=_MAX_CONCURRENT_READS
        )
        return [dependent for dependents in results for dependent in dependents]

    async def _list_dependents_of(self, keys_under_root: Collection[str], certificate: Certificate) -> list[Dependent]:
        current_serial = certificate.serial_number
        serials: set[str] = {current_serial} if certificate.key in keys_under_root else set()
        if await self.impact.find_held_serials(certificate) - {current_serial}:
            versions = await self.revocations.read_all_versions(certificate.id)
            serials.update(version.info.serial for version in versions if self._is_under_root(version.stored))
        if not serials:
            return []
        serials.add(UNKNOWN_SERIAL)
        return await self.impact.list_version_dependents(certificate, serials.__contains__, ImpactAction.RETIRE)

    async def _is_current_under_root(self, certificate: Certificate) -> bool:
        stored, _ = await self.store.read_version(certificate.id)
        return self._is_under_root(stored)

    def _is_under_root(self, stored: StoredCertificate | None) -> bool:
        leaf = next(iter_certificates_in_text(stored.cert), None) if stored else None
        return leaf is not None and chains_only_to_root(leaf, self.published, self.root)


def chains_only_to_root(certificate: x509.Certificate, published: PublishedCaState, root: PrivateCaAuthority) -> bool:
    """Return True if a certificate has no trusted root apart from this root."""
    trusted = [authority.certificate for authority in published.authorities if not authority.retired]
    return find_root_certificates(certificate, trusted) == {root.certificate}
