"""Finds the other certificates that use a compromised key, so that their owners get an alert.

Only a key that a person or a host has supplied can be shared. The server generates a separate key for each certificate.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.disclosure import KeyStatus, derive_key_identifier, hash_public_key
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.certificates.disclosures import KeyDisclosures
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.define(kw_only=True, eq=False, repr=False)
class LeakedKeyTracker:
    """Records the compromised keys of imported certificates, and marks all users of such keys. Runs on the leader."""

    deps: NodeDeps
    disclosures: KeyDisclosures
    store: CertificateStore
    revoked: RevokedSerials
    key_reuse: KeyReusePolicy
    wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _key_hashes: dict[str, str] = attrs.field(factory=dict, init=False)  # by the certificate's fingerprint

    @asynccontextmanager
    async def watch_directives(self) -> AsyncIterator[None]:
        """Start a run whenever a directive starts or ends."""
        with self.deps.state.directives.watch_changes(lambda *_: self.wakeup.notify()):
            yield

    async def run_once(self) -> WorkerStats:
        """Compare the supplied keys with the compromised keys. Raises StorageUnavailable, NotLeader."""
        if not self.deps.state.directives.open and not self.revoked.has_any_leaked_key():
            return {}
        with_supplied_keys = [
            certificate
            async for certificate in self.deps.state.certificates.iter_records_cooperatively()
            if certificate.has_supplied_key
        ]
        async with write_batch(is_best_effort=True) as batch:  # a failed write must not delay the alerts
            async for certificate in CooperativeIterator(with_supplied_keys):
                await self.record_imported_key_if_leaked(batch, certificate)
        if not self.revoked.has_any_leaked_key():
            return {}
        current_hashes: dict[str, str] = {}
        async for certificate in CooperativeIterator(with_supplied_keys):
            key_hash = await self._find_key_hash(certificate)
            current_hashes[certificate.fingerprint] = key_hash
            if self.revoked.get_key_status(key_hash) is KeyStatus.COMPROMISED and self._needs_alert(certificate):
                await self.disclosures.record(certificate)
        self._key_hashes = current_hashes
        return {"certificates checked": len(with_supplied_keys)}

    async def record_imported_key_if_leaked(self, batch: WriteBatch, certificate: Certificate) -> None:
        """Refuse an imported key that a directive calls compromised. Revocation records all other keys."""
        if not certificate.imported:
            return
        if self.deps.state.directives.get_requirements(certificate).revoke is not RevocationReason.keyCompromise:
            return
        key_hash = await self._find_key_hash(certificate)
        if key_hash:  # even if the key is already refused, because storage may lack that fact
            self.revoked.record_leaked_key_hash(batch, key_hash)

    async def _find_key_hash(self, certificate: Certificate) -> str:
        """Return the hash of the public key, or an empty string if the certificate is replaced or unreadable."""
        key_hash = self._key_hashes.get(certificate.fingerprint, "")
        if key_hash:
            return key_hash
        if certificate.csr:
            return derive_key_identifier(certificate)
        stored, _ = await self.store.read_version(certificate.id)
        if stored is not None and stored.certificate.fingerprint == certificate.fingerprint:
            with suppress(ValueError):
                key_hash = hash_public_key(extract_leaf_public_key(stored.cert))
        self._key_hashes[certificate.fingerprint] = key_hash
        return key_hash

    def _needs_alert(self, certificate: Certificate) -> bool:
        """Return False if the certificate is being changed, or is already known to need a new key."""
        state = self.deps.state
        return (
            state.certificates.get(certificate.key) == certificate
            and not self.deps.jobs.is_running(certificate.key)
            and state.directives.get_requirements(certificate).revoke is not RevocationReason.keyCompromise
            and not self.key_reuse.find_reason_to_replace_key(certificate)
        )
