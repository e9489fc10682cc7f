"""Restores the revocations that were lost in a storage restore.

There are two sources. Storage has a copy of each revoked certificate, which covers the time up to the backup. Agents
have the last CRL, which covers the time after the backup.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import islice

import msgspec
import structlog
import trio
from cryptography import x509

from acme_manager.domain.ca_hierarchy import Authority, is_crl_of
from acme_manager.errors import InvalidRequest, Unavailable
from acme_manager.issuance.pki_engine import Engine
from acme_manager.ports.clock import Clock
from acme_manager.services.private_ca.additions import LARGE_CRL_BYTES
from acme_manager.services.private_ca.publication import Publication, Published, stored_certificate
from acme_manager.services.private_ca.records import EXPIRED_SERIALS_KEPT, MAX_CONCURRENCY, CaRecords
from acme_manager.services.private_ca.revoker import CaRevoker
from acme_manager.services.private_ca.shared_run import SharedRun
from acme_manager.util.concurrency import Gently, aside, together

_log = structlog.get_logger(__name__)

_MAX_COPIES_PER_RUN = 10_000
_MAX_ENGINE_LOOKUPS = 1000  # for one agent's CRL; further serial numbers become additions, which is much faster
_RETRY_SECONDS = 10.0


class RestoredRevocations(msgspec.Struct, frozen=True, kw_only=True):
    """The response to an agent's CRL. `droppable` are the serial numbers that its next CRL may lack."""

    droppable: Collection[int]
    restored: int = 0


class Recovery:
    """Keeps the CRLs of one engine complete. Its methods raise RevocationFailed, IssuanceFailed and Unavailable."""

    def __init__(
        self, *, engine: Engine, records: CaRecords, publication: Publication, revoker: CaRevoker, clock: Clock
    ) -> None:
        self._engine = engine
        self._records = records
        self._publication = publication
        self._revoker = revoker
        self._clock = clock
        self._complete_issuers = frozenset[str]()  # IDs of the issuers whose CRLs were found to be complete
        self._incomplete: Published | None = None  # the last CRLs that were found to be incomplete
        self._verify = SharedRun(self._verify_complete)
        self._expired = set[int]()
        self._expired_known_for = ""  # the CRLs whose missing serial numbers `_expired` accounts for
        self._refresh_expired = SharedRun(self._note_expired)
        self._without_certificate = set[int]()  # listed in a CRL, but not stored in the engine
        self._restoring = trio.Lock()

    async def complete_publication(self) -> Published:
        """Return the roots and CRLs, unless they lack revocations that storage has copies of.

        A restore creates a new engine, whose issuers have new IDs. Its first CRLs are empty, and no host may get them.
        """
        published = await self._publication.read()
        if published is not self._incomplete and _issuer_ids(published) != self._complete_issuers:
            published = await self._verify()
        if published is self._incomplete:
            raise Unavailable(
                "the CRL is temporarily unavailable because some revoked certificates are missing from it, for "
                "example after a storage restore. The leader adds them back automatically: try again shortly. "
                "If the error persists, see the alerts on the Overview page",
                _RETRY_SECONDS,
            )
        return published

    async def _verify_complete(self) -> Published:
        published, unlisted = await self._unlisted()
        for serial in unlisted:
            certificate = await self._records.revoked_certificate(serial)
            if certificate and _is_lost(certificate, published, self._clock.now()):
                self._incomplete = published
                return published
        self._incomplete = None
        self._complete_issuers = _issuer_ids(published)
        return published

    async def _unlisted(self) -> tuple[Published, list[int]]:
        """Return the published CRLs, and the serial numbers of the copies that no CRL lists."""
        copies = await self._records.revoked_serials()  # first: a copy is written after its CRL is published
        published = await self._publication.read()
        return published, list(copies - _listed_serials(published))

    async def _unlisted_certificates(self) -> tuple[Published, list[x509.Certificate]]:
        published, unlisted = await self._unlisted()
        certificates = await together(self._records.revoked_certificate, unlisted, at_once=MAX_CONCURRENCY)
        return published, [certificate for certificate in certificates if certificate]

    async def reconcile(self) -> Mapping[str, int]:
        """As the leader, make the CRLs and the copies in storage agree. Return the counts of the changes."""
        published, unlisted = await self._unlisted_certificates()
        passed = self._clock.passed()
        lost = [certificate async for certificate in Gently(unlisted) if _is_lost(certificate, published, passed)]
        if lost:
            published = await self._revoker.revoke_again(lost)
            _log.info(
                "revoked certificates were missing from the private CA's CRL and have been added back. "
                "No action is needed",
                count=len(lost),
            )
        await self._refresh_expired()
        await self._records.remove_obsolete(self._clock.passed())
        copied = await self._copy_from_engine(published)
        async for certificate in Gently(lost):
            if not published.lists(certificate):
                await self._revoker.revoke(certificate)  # raises an error with the engine's reason
        return {"revoked again": len(lost), "copied": copied}

    async def _copy_from_engine(self, published: Published) -> int:
        """Store copies of certificates that were revoked directly in the engine, to know when they expire."""
        listed = _listed_serials(published)
        self._without_certificate &= listed
        uncopied = listed - await self._records.revoked_serials() - self._without_certificate
        return sum(await together(self._copy, list(islice(uncopied, _MAX_COPIES_PER_RUN)), at_once=MAX_CONCURRENCY))

    async def _copy(self, serial: int) -> bool:
        stored = await stored_certificate(self._engine, serial)
        if stored is None:
            self._without_certificate.add(serial)
            return False
        await self._records.add_revoked(stored.certificate)
        return True

    async def _note_expired(self) -> None:
        """Replace the copies of certificates that have expired and left the CRL by their serial numbers."""
        published, unlisted = await self._unlisted_certificates()
        passed = self._clock.passed()
        expired = [certificate.serial_number for certificate in unlisted if certificate.not_valid_after_utc <= passed]
        await self._records.add_expired(expired, self._clock.now())
        self._expired = await self._records.expired_serials()
        self._expired_known_for = published.trust.revoked

    async def expired_among(self, serials: Collection[int]) -> set[int]:
        """As the leader, return the serial numbers that have left the CRL because their certificates expired."""
        if not self._expired.issuperset(serials):
            self._publication.invalidate()  # the agent may have got a newer CRL from another node
            published = await self.complete_publication()
            if published.trust.revoked != self._expired_known_for:
                await self._refresh_expired()
        return self._expired.intersection(serials)

    async def restore_from(self, pem: str) -> RestoredRevocations:
        """As the leader, revoke the serials that an earlier CRL lists and the current CRL lacks.

        The CA's signature on the CRL proves that they were revoked, so any agent may send it. Also raises
        InvalidRequest.
        """
        async with self._restoring:  # after a restore, all agents send the same CRL
            self._publication.invalidate()  # the agent may have got a newer CRL from another node
            published = await self.complete_publication()
            signer, this_update, entries = await aside(len(pem) > LARGE_CRL_BYTES, _read_proof, pem, published)
            if signer is None or signer.crl is None or signer.certificate.not_valid_after_utc <= self._clock.passed():
                return RestoredRevocations(droppable=entries.keys())
            missing = entries.keys() - signer.crl.serials
            if this_update + EXPIRED_SERIALS_KEPT < self._clock.passed():
                return RestoredRevocations(droppable=missing)
            expired = await self.expired_among(missing)
            stored = await self._stored_in_engine(missing - expired)
            passed = self._clock.passed()
            expired |= {
                certificate.serial_number for certificate in stored if certificate.not_valid_after_utc <= passed
            }
            lost = {serial: entries[serial] for serial in missing - expired}
            if lost:
                await self._revoke_lost(signer, lost, stored)
                _log.info(
                    "revocations restored from an agent's CRL; they were missing from the private CA's CRL. No "
                    "action is needed",
                    ca=signer.name,
                    count=len(lost),
                )
            return RestoredRevocations(droppable=expired, restored=len(lost))

    async def _stored_in_engine(self, serials: Collection[int]) -> list[x509.Certificate]:
        serials_to_read = list(islice(serials, _MAX_ENGINE_LOOKUPS))
        results = await together(partial(stored_certificate, self._engine), serials_to_read, at_once=MAX_CONCURRENCY)
        return [stored.certificate for stored in results if stored]

    async def _revoke_lost(
        self, signer: Authority, lost: Mapping[int, datetime], stored: Sequence[x509.Certificate]
    ) -> None:
        """Revoke in the engine where it has the certificate, so that its OCSP responder agrees. Add the others."""
        remaining = dict(lost)
        certificates = [certificate for certificate in stored if certificate.serial_number in lost]
        if certificates:
            published = await self._revoker.revoke_again(certificates)
            revoked = [certificate for certificate in certificates if published.lists(certificate)]
            await together(self._records.add_revoked, revoked, at_once=MAX_CONCURRENCY)
            for certificate in revoked:
                del remaining[certificate.serial_number]
        if remaining:
            await self._revoker.revoke_serials(signer, remaining)


def _issuer_ids(published: Published) -> frozenset[str]:
    return frozenset(ca.issuer_id for ca in published.authorities)


def _listed_serials(published: Published) -> set[int]:
    return set[int]().union(*(ca.crl.serials for ca in published.authorities if ca.crl))


def _is_lost(certificate: x509.Certificate, published: Published, now: datetime) -> bool:
    """Return whether a revoked certificate that no CRL lists belongs in a CRL of this engine."""
    if certificate.not_valid_after_utc <= now:
        return False
    issuer = published.issuer_of(certificate)
    return issuer is not None and issuer.crl is not None


def _read_proof(pem: str, published: Published) -> tuple[Authority | None, datetime, dict[int, datetime]]:
    """Return the CA that has signed a CRL, its thisUpdate, and its revocation dates by serial number.

    The CA is None if the engine has no CA with that name and key that signs CRLs. Raises InvalidRequest.
    """
    try:
        crl = x509.load_pem_x509_crl(pem.encode())
        entries = {entry.serial_number: entry.revocation_date_utc for entry in crl if entry.serial_number > 0}
        signers = [ca for ca in published.crl_signers if is_crl_of(crl, ca.certificate)]
        return next(iter(signers), None), crl.last_update_utc, entries
    except (ValueError, x509.InvalidVersion) as error:
        raise InvalidRequest(f"'crl' is not a CRL in PEM: {error}", "crl") from error
