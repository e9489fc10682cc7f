"""Restores the revocations that were lost in a storage restore.

There are two sources. Storage has a copy of each revoked certificate, which covers the time up to the backup, or up
to the restore if the overwritten data was readable. Agents and running nodes have the last CRL, which covers the time
after the backup.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import islice

import msgspec
import structlog
import trio
from cryptography import x509

from acme_manager.common.errors import InvalidRequest, Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently, run_in_thread_if
from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority, is_crl_signed_by
from acme_manager.server.issuance.pki_engine import PkiEngineApi
from acme_manager.server.services.features.private_ca.additions import LARGE_CRL_BYTES
from acme_manager.server.services.features.private_ca.declarations import EXPIRED_SERIALS_RETENTION
from acme_manager.server.services.features.private_ca.publication import (
    CaPublicationReader,
    PublishedCaState,
    read_engine_certificate,
)
from acme_manager.server.services.features.private_ca.records import MAX_CONCURRENCY, PrivateCaRecords
from acme_manager.server.services.features.private_ca.revoker import PrivateCaRevoker

_log = structlog.get_logger(__name__)

_MAX_COPIES_PER_RUN = 10_000
_MAX_ENGINE_LOOKUPS = 1000  # for one agent's CRL; further serial numbers become additions, which is much faster
_RETRY_SECONDS = 10.0

BeforeRevoking = Callable[[Mapping[int, datetime]], Awaitable[None]]
BeforeRevokingAgain = Callable[[Collection[int], bool], Awaitable[None]]
"""Gets the serial numbers, and whether the engine was rolled back. A new engine also lacks the older revocations."""


class RestoredRevocations(msgspec.Struct, frozen=True, kw_only=True):
    """The response to an agent's CRL. `droppable` are the serial numbers that its next CRL may lack."""

    droppable: Collection[int]
    restored: int = 0


class RevocationRecovery:
    """Keeps the CRLs of one engine complete. Its methods raise RevocationFailed, IssuanceFailed and Unavailable."""

    def __init__(
        self,
        *,
        engine: PkiEngineApi,
        records: PrivateCaRecords,
        publication: CaPublicationReader,
        revoker: PrivateCaRevoker,
        clock: Clock,
    ) -> None:
        self._engine = engine
        self._records = records
        self._publication = publication
        self._revoker = revoker
        self._clock = clock
        self._complete_issuers = frozenset[str]()  # IDs of the issuers whose CRLs were found to be complete
        self._complete: PublishedCaState | None = None  # the last CRLs that were found to be complete
        self._incomplete: PublishedCaState | None = None  # the last CRLs that were found to be incomplete
        self._verify = CoalescedCall(self._verify_crls_complete)
        self._expired = set[int]()
        self._expired_known_for = ""  # the CRLs whose missing serial numbers `_expired` accounts for
        self._refresh_expired = CoalescedCall(self._record_expired_serials)
        self._without_certificate = set[int]()  # listed in a CRL, but not stored in the engine
        self._restoring = trio.Lock()

    async def read_complete_publication(self) -> PublishedCaState:
        """Return the roots and CRLs, unless they lack revocations that storage has copies of.

        A restore creates a new engine, whose issuers have new IDs. Its first CRLs are empty, and no host may get them.
        A snapshot keeps the IDs, but its CRLs lack serial numbers that this node has seen.
        """
        published = await self._publication.read()
        may_be_restored = _issuer_ids(published) != self._complete_issuers or bool(self._publication.fuller_crls)
        if may_be_restored and published is not self._incomplete and published is not self._complete:
            published = await self._verify()
        if published is self._incomplete:
            raise Unavailable(
                "the CRL is temporarily unavailable because some revoked certificates are missing from it, for "
                "example after a storage restore. The leader adds them back automatically: try again shortly. "
                "If the error persists, see the alerts on the Overview page "
                "(`acme-manager status`)",
                _RETRY_SECONDS,
            )
        return published

    async def _verify_crls_complete(self) -> PublishedCaState:
        published, unlisted = await self._find_unlisted_serials()
        for serial in unlisted:
            certificate = await self._records.read_revoked_certificate(serial)
            if certificate and _is_lost_revocation(certificate, published, self._clock.now()):
                self._incomplete = published
                return published
        self._incomplete = None
        self._complete = published
        self._complete_issuers = _issuer_ids(published)
        return published

    async def _find_unlisted_serials(self) -> tuple[PublishedCaState, list[int]]:
        """Return the published CRLs, and the serial numbers of the copies that no CRL lists."""
        copies = await self._records.list_revoked_serials()  # first: a copy is written after its CRL is published
        published = await self._publication.read()
        return published, list(copies - _listed_serials(published))

    async def _find_unlisted_certificates(self) -> tuple[PublishedCaState, list[x509.Certificate]]:
        published, unlisted = await self._find_unlisted_serials()
        certificates = await map_concurrently(
            self._records.read_revoked_certificate, unlisted, max_concurrency=MAX_CONCURRENCY
        )
        return published, [certificate for certificate in certificates if certificate]

    async def reconcile(self, before_revoking: BeforeRevokingAgain | None) -> Mapping[str, int]:
        """As the leader, make the CRLs and the copies in storage agree. Return the counts of the changes."""
        published, unlisted = await self._find_unlisted_certificates()
        passed = self._clock.certainly_passed_time()
        lost = [
            certificate
            async for certificate in CooperativeIterator(unlisted)
            if _is_lost_revocation(certificate, published, passed)
        ]
        if lost:
            if before_revoking is not None:
                was_complete = _issuer_ids(published) == self._complete_issuers
                await before_revoking([certificate.serial_number for certificate in lost], was_complete)
            published = await self._revoker.revoke_batch(lost)
            _log.info(
                "revoked certificates were missing from the private CA's CRL and have been added back. "
                "No action is needed",
                count=len(lost),
            )
        await self._refresh_expired()
        copied = await self._copy_revocations_from_engine(published)
        async for certificate in CooperativeIterator(lost):
            if not published.lists_certificate(certificate):
                await self._revoker.revoke(certificate)  # raises an error with the engine's reason
        return {"revoked again": len(lost), "copied": copied}

    async def _copy_revocations_from_engine(self, published: PublishedCaState) -> int:
        """Store copies of certificates that were revoked directly in the engine, to know when they expire."""
        listed = _listed_serials(published)
        self._without_certificate &= listed
        uncopied = listed - await self._records.list_revoked_serials() - self._without_certificate
        return sum(
            await map_concurrently(
                self._copy_revoked_certificate,
                list(islice(uncopied, _MAX_COPIES_PER_RUN)),
                max_concurrency=MAX_CONCURRENCY,
            )
        )

    async def _copy_revoked_certificate(self, serial: int) -> bool:
        stored = await read_engine_certificate(self._engine, serial)
        if stored is None:
            self._without_certificate.add(serial)
            return False
        await self._revoker.store_copy(stored.certificate, stored.revoked_at)
        return True

    async def _record_expired_serials(self) -> None:
        """Replace the copies of certificates that have expired and left the CRL by their serial numbers."""
        published, unlisted = await self._find_unlisted_certificates()
        passed = self._clock.certainly_passed_time()
        expired = [certificate.serial_number for certificate in unlisted if certificate.not_valid_after_utc <= passed]
        await self._records.add_expired(expired, self._clock.now())
        self._expired = await self._records.list_expired_serials()
        self._expired_known_for = published.trust.revoked

    async def filter_expired_serials(self, serials: Collection[int]) -> set[int]:
        """As the leader, return the serial numbers that have left the CRL because their certificates expired."""
        if not self._expired.issuperset(serials):
            self._publication.invalidate()  # the agent may have got a newer CRL from another node
            published = await self.read_complete_publication()
            if published.trust.revoked != self._expired_known_for:
                await self._refresh_expired()
        return self._expired.intersection(serials)

    async def restore_from_crl(self, pem: str, before_revoking: BeforeRevoking) -> RestoredRevocations:
        """As the leader, revoke the serials that an earlier CRL lists and the current CRL lacks.

        The CA's signature on the CRL proves that they were revoked, so any agent may send it. `before_revoking` is
        called with these serial numbers and their revocation times. Also raises InvalidRequest.
        """
        async with self._restoring:  # after a restore, all agents send the same CRL
            self._publication.invalidate()  # the agent may have got a newer CRL from another node
            published = await self.read_complete_publication()
            signer, this_update, entries = await run_in_thread_if(
                len(pem) > LARGE_CRL_BYTES, _parse_agent_crl, pem, published
            )
            if signer is None or signer.crl is None:  # only an offline CA itself can restore its revocations
                return RestoredRevocations(droppable=await self.filter_expired_serials(entries.keys()))
            if signer.certificate.not_valid_after_utc <= self._clock.certainly_passed_time():
                return RestoredRevocations(droppable=entries.keys())
            missing = entries.keys() - signer.crl.serials
            if this_update + EXPIRED_SERIALS_RETENTION < self._clock.certainly_passed_time():
                return RestoredRevocations(droppable=missing)
            expired = await self.filter_expired_serials(missing)
            stored = await self._find_certificates_in_engine(missing - expired)
            passed = self._clock.certainly_passed_time()
            expired |= {
                certificate.serial_number for certificate in stored if certificate.not_valid_after_utc <= passed
            }
            lost = {serial: entries[serial] for serial in missing - expired}
            if lost:
                await before_revoking(lost)
                await self._restore_lost_revocations(signer, lost, stored)
                _log.info(
                    "revocations restored from an earlier CRL; they were missing from the private CA's CRL. No "
                    "action is needed",
                    ca=signer.name,
                    count=len(lost),
                )
            return RestoredRevocations(droppable=expired, restored=len(lost))

    async def _find_certificates_in_engine(self, serials: Collection[int]) -> list[x509.Certificate]:
        serials_to_read = list(islice(serials, _MAX_ENGINE_LOOKUPS))
        results = await map_concurrently(
            partial(read_engine_certificate, self._engine), serials_to_read, max_concurrency=MAX_CONCURRENCY
        )
        return [stored.certificate for stored in results if stored]

    async def _restore_lost_revocations(
        self, signer: PrivateCaAuthority, lost: Mapping[int, datetime], stored: Sequence[x509.Certificate]
    ) -> None:
        """Revoke in the engine where it has the certificate, so that its OCSP responder agrees. Add the others."""

        async def store_copy(certificate: x509.Certificate) -> None:
            await self._revoker.store_copy(certificate, lost[certificate.serial_number].timestamp())

        remaining = dict(lost)
        certificates = [certificate for certificate in stored if certificate.serial_number in lost]
        if certificates:
            published = await self._revoker.revoke_batch(certificates)
            revoked = [certificate for certificate in certificates if published.lists_certificate(certificate)]
            await map_concurrently(store_copy, revoked, max_concurrency=MAX_CONCURRENCY)
            for certificate in revoked:
                del remaining[certificate.serial_number]
        if remaining:
            await self._revoker.revoke_serials(signer, remaining)


def _issuer_ids(published: PublishedCaState) -> frozenset[str]:
    return frozenset(ca.issuer_id for ca in published.authorities)


def _listed_serials(published: PublishedCaState) -> set[int]:
    return set[int]().union(*(ca.crl.serials for ca in published.authorities if ca.crl))


def _is_lost_revocation(certificate: x509.Certificate, published: PublishedCaState, now: datetime) -> bool:
    """Return whether a revoked certificate that no CRL lists belongs in a CRL of this engine."""
    if certificate.not_valid_after_utc <= now:
        return False
    issuer = published.issuer_of(certificate)
    return issuer is not None and issuer.crl is not None


def _parse_agent_crl(
    pem: str, published: PublishedCaState
) -> tuple[PrivateCaAuthority | None, datetime, dict[int, datetime]]:
    """Return the CA that has signed a CRL, its thisUpdate, and its revocation dates by serial number.

    The CA is None if the engine has no CA with that name and key that signs CRLs. Raises InvalidRequest.
    """
    try:
        crl = x509.load_pem_x509_crl(pem.encode())
        entries = {entry.serial_number: entry.revocation_date_utc for entry in crl if entry.serial_number > 0}
        signers = [ca for ca in published.crl_signers if is_crl_signed_by(crl, ca.certificate)]
        return next(iter(signers), None), crl.last_update_utc, entries
    except (ValueError, x509.InvalidVersion) as error:
        raise InvalidRequest(f"'crl' is not a CRL in PEM: {error}", "crl") from error
