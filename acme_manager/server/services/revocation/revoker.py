"""Sends one revocation to a CA, and records its result. Requests go through pending.py, which repeats failures."""

from __future__ import annotations

from contextlib import suppress

import attrs
import structlog
import trio

from acme_manager.common.errors import (
    InvalidRequest,
    IssuerUnavailable,
    StorageDenied,
    Unavailable,
)
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.domain.certificates.certificate import (
    StoredCertificate,
)
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.certificate_store.archive import (
    CertificateArchive,
    can_reissue_after_revocation,
)
from acme_manager.server.services.certificate_store.revocation_facts import RevocationNotStored
from acme_manager.server.services.certificate_store.versions import (
    RevokedSerials,
)
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.revocation.revoked_keys import prevent_key_reuse
from acme_manager.server.services.revocation.signing import RevocationSigner
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger("acme_manager.server.services.revocation.revocation")  # the released `caller`

_KEY_STORAGE_TIMEOUT_SECONDS = 5.0  # the longest that storing a key's status delays the request to the CA


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Revoker:
    """Revokes certificates at their CAs."""

    deps: NodeDeps
    progress: IssuanceStepPublisher
    revoked: RevokedSerials
    signer: RevocationSigner
    archive: CertificateArchive
    audit: CertificateAudit

    async def revoke(
        self, stored: StoredCertificate, reason: int | None = None, *, key_compromised: bool = False
    ) -> bool:
        """Revoke a certificate at the CA that issued it, and return whether it was valid until then.

        `key_compromised` marks the private key as leaked, whatever `reason` says. Raises the errors of Issuer.revoke
        and Cluster.confirm, StorageUnavailable, and IssuerUnavailable if the CA takes too long. RevocationNotStored
        means that the CA has revoked the certificate.
        """
        if not stored.cert:
            _log.warning(
                "revocation skipped because the record in storage contains no certificate. If the certificate was "
                "issued, revoke it directly at the CA",
                key=stored.certificate.id.key,
            )
            return False
        await self.deps.ring.confirm_leadership()
        leaked = key_compromised or reason == RevocationReason.keyCompromise
        is_key_status_stored = False
        # The key goes first, because a revoked serial number makes the work look finished.
        with trio.move_on_after(_KEY_STORAGE_TIMEOUT_SECONDS), suppress(RevocationNotStored):
            await self.store_key_status(stored, leaked=leaked)
            is_key_status_stored = True
        issuer = self.deps.issuers.get(stored.certificate.actual_issuer)
        timeout = self.deps.settings.common.cert_timeout
        timeout_error = IssuerUnavailable(
            f"the CA did not revoke the certificate within {timeout:g} s (common.cert_timeout): try again later"
        )
        is_repeated = self.deps.state.serials.look_up(stored.certificate).is_revoked
        async with write_batch(is_best_effort=True) as batch:  # `store_revoked_serial` reports a failed write
            async with self.audit.record_revocation(stored, reason, is_repeated=is_repeated):
                with raise_on_timeout(timeout, timeout_error) as scope:
                    was_valid = await self.signer.send_revocation(issuer, stored, reason, scope.deadline)
                with suppress(Unavailable, InvalidRequest):  # nodes must know, even if the following writes fail
                    self.revoked.record_revocation(batch, stored)
            if not is_key_status_stored:
                await self.store_key_status(stored, leaked=leaked)
            await self.store_revoked_serial(stored)
        with suppress(StorageDenied):  # restoring also checks the revoked serial numbers
            if can_reissue_after_revocation(stored, self.deps.issuers):
                await self.archive.mark_revoked(stored.certificate, to_unix_milliseconds(self.deps.clock.now()))
            else:
                await self.archive.discard(stored.certificate)
        self.progress.publish_step(stored.certificate.id, IssuanceStep.REVOKED)
        return was_valid

    async def store_key_status(self, stored: StoredCertificate, *, leaked: bool) -> None:
        """Store what a revocation means for the certificate's key. Raises RevocationNotStored."""
        async with self.revoked.store_facts() as batch:
            with suppress(InvalidRequest):
                prevent_key_reuse(batch, self.deps, self.revoked, stored, leaked=leaked)

    async def store_revoked_serial(self, stored: StoredCertificate) -> None:
        """Store that the CA has revoked a certificate. Raises RevocationNotStored."""
        async with self.revoked.store_facts() as batch:
            with suppress(InvalidRequest):
                self.revoked.record_revocation(batch, stored)
