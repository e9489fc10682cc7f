"""Finds the earlier versions of imported certificates that hosts still have, and whose key is compromised.

This server can't revoke such a version, and hosts report only serial numbers, so the leader looks up the keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.disclosure import KeyStatus, hash_public_key
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from acme_manager.server.services.certificate_store.versions import CertificateVersion, RevokedSerials
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps


class _VersionKey(NamedTuple):
    version: CertificateVersion
    key_hash: str


@attrs.define(kw_only=True, eq=False, repr=False)
class LeakedVersionFinder:
    """Publishes the serial numbers of earlier versions with a compromised key. Runs on the leader."""

    deps: NodeDeps
    reports: HostReportRegistry
    revocations: RevocationService
    revoked: RevokedSerials
    # By the certificate's ID and current fingerprint.
    _version_keys: dict[tuple[str, str], Sequence[_VersionKey]] = attrs.field(factory=dict, init=False)

    async def run_once(self) -> WorkerStats:
        """Check the imported certificates that have outdated hosts. Raises StorageUnavailable, NotLeader, NoQuorum."""
        revoked = self.revoked
        if not revoked.has_any_leaked_key():
            return {}
        checked: dict[tuple[str, str], Sequence[_VersionKey]] = {}
        async for key in CooperativeIterator(tuple(self.reports.reported_certificate_keys())):
            certificate = self.deps.state.certificates.get(key)
            if certificate is None or not self._may_have_earlier_import_on_host(certificate):
                continue
            cache_key = (key, certificate.fingerprint)
            checked[cache_key] = self._version_keys.get(cache_key) or await self._read_version_keys(certificate)
            for version, key_hash in checked[cache_key]:
                if revoked.get_key_status(key_hash) is KeyStatus.COMPROMISED:
                    revoked.record_leaked_version(certificate, version)
        self._version_keys = checked
        return {"certificates checked": len(checked)}

    def _may_have_earlier_import_on_host(self, certificate: Certificate) -> bool:
        was_imported = certificate.imported or self.deps.issuers.is_manual(certificate.issuer)
        return was_imported and self.reports.has_unconfirmed_deployment(certificate)

    async def _read_version_keys(self, certificate: Certificate) -> list[_VersionKey]:
        return [
            _VersionKey(version.info, hash_public_key(extract_leaf_public_key(version.stored.cert)))
            for version in await self.revocations.read_all_versions(certificate.id)
            if version.info.valid and version.stored is not None
        ]
