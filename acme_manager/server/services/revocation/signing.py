"""Decides whether the CA account or the certificate's own key signs a revocation request.

Let's Encrypt treats every request that a certificate's key has signed as a key compromise, whatever its reason: it
blocks the key, and revokes all certificates with that key. It blocks no key for a request that an account has signed.
See `RevokeCertByKey` and `RevokeCertByApplicant` in Boulder's ra/ra.go.
"""

from __future__ import annotations

import attrs
import structlog

from acme_manager.common.errors import IssuanceFailed, IssuerRateLimited, StorageDenied
from acme_manager.common.ports.issuance import Issuer
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.revocation.shared_keys import SharedKeyFinder
from acme_manager.server.services.runtime.follow_ups import FollowUpKind, FollowUps

_log = structlog.get_logger(__name__)

_WRONG_ACCOUNT_PROBLEMS = frozenset({"unauthorized", "accountDoesNotExist"})


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RevocationSigner:
    """Sends revocation requests, so that a key is blocked only if it is compromised or of no further use."""

    shared_keys: SharedKeyFinder
    follow_ups: FollowUps

    async def send_revocation(
        self, issuer: Issuer, stored: StoredCertificate, reason: int | None, deadline: float
    ) -> bool:
        """Revoke a certificate, and return whether it was valid until then.

        Raises the errors of Issuer.revoke_certificate, and StorageUnavailable.
        """
        if not stored.private_key:
            return await issuer.revoke_certificate(stored.cert, reason, deadline=deadline)
        if reason != RevocationReason.keyCompromise:
            return await self._revoke_with_account_or_unused_key(issuer, stored, reason, deadline)
        if not await self.shared_keys.is_key_of_valid_successor(stored):
            return await _revoke_with_compromised_key(issuer, stored, deadline)
        _log.error(
            "an earlier version of the certificate is being revoked for key compromise, but the current version has "
            "the same key. The CA was not asked to block the key, because that would also revoke the current version. "
            "Replace the key now with 'acme-manager certificate replace-key CERTIFICATE'",
            key=stored.certificate.key,
            alerted_as="leaked_key",
        )
        await self.follow_ups.record(
            FollowUpKind.LEAKED_KEY,
            stored.certificate,
            f"When the version with the serial number {stored.certificate.serial} was revoked for key compromise, the "
            "current version still had the same key",
        )
        return await issuer.revoke_certificate(stored.cert, reason, deadline=deadline)

    async def _revoke_with_account_or_unused_key(
        self, issuer: Issuer, stored: StoredCertificate, reason: int | None, deadline: float
    ) -> bool:
        try:
            return await issuer.revoke_certificate(stored.cert, reason, deadline=deadline)
        except IssuanceFailed as error:
            # Another account may have ordered the certificate, or the account may be gone.
            if error.problem is None or error.problem.code not in _WRONG_ACCOUNT_PROBLEMS:
                raise
            refusal = error
        obstacle = await self._find_reason_to_protect_key(stored)
        if obstacle:
            raise IssuanceFailed(
                f"{refusal}. The request was not repeated with the certificate's key, because {obstacle}, and the "
                "CA may then block the key and revoke every certificate with that key. Revoke the certificate "
                "directly at the CA or, to give up the key, replace the key with the reason keyCompromise",
                refusal.problem,
            ) from refusal
        return await issuer.revoke_certificate(stored.cert, reason, private_key=stored.private_key, deadline=deadline)

    async def _find_reason_to_protect_key(self, stored: StoredCertificate) -> str:
        """Return why the CA must not block a certificate's key, or an empty string."""
        if stored.certificate.reuse_key:
            return "'reuse_key' says to keep that key"
        try:
            is_shared = await self.shared_keys.is_key_shared(stored)
        except StorageDenied:
            return "storage denied the search for other certificates with that key"
        return "another valid certificate has the same key" if is_shared else ""


async def _revoke_with_compromised_key(issuer: Issuer, stored: StoredCertificate, deadline: float) -> bool:
    """Prove the compromise by signing with the key. If the CA refuses that, revoke with the account."""
    reason = RevocationReason.keyCompromise
    try:
        return await issuer.revoke_certificate(stored.cert, reason, private_key=stored.private_key, deadline=deadline)
    except IssuerRateLimited:
        raise
    except IssuanceFailed as error:
        _log.info(
            "the CA refused a revocation that the certificate's key has signed, so the account signs it. The CA may "
            "have blocked the key already, or may not accept such requests",
            key=stored.certificate.key,
            error=str(error),
        )
    return await issuer.revoke_certificate(stored.cert, reason, deadline=deadline)
