"""Applies the consequences of revocations that only an agent's CRL still knows after a restore.

The CRLs of a PKI engine have no reason codes. A recovered revocation therefore counts as a key compromise, unless the
certificate had been superseded: its successor existed at the time of the revocation, and was not revoked.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from functools import partial

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.certificates.keys import certificates_have_same_key
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.certificate_store.archive import CertificateArchive
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.revocation.revoked_keys import prevent_key_reuse
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CONCURRENT_READS = 4
_CRL_TIME_RESOLUTION = timedelta(seconds=1)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RecoveredRevocationHandler:
    """Blocks the keys of the certificates that are revoked again, and holds their names. Runs on the leader."""

    deps: NodeDeps
    take_over: CertificateTakeOver
    revocations: RevocationService
    revoked_serials: RevokedSerials
    archive: CertificateArchive
    restore_reviews: RestoreReviews
    unrevoked: UnrevokedCertificates

    async def hold_restored_certificates(self, revoked_serials: Collection[int], are_all_after_backup: bool) -> None:
        """Hold the certificates that the backup shows as valid, although the restore has kept their revocations.

        The restore has kept the compromised keys too, so no key has to be blocked. Raises Unavailable.
        """
        await self.take_over.wait_until_loaded()
        await self.restore_reviews.wait_until_reloaded()
        review = self.restore_reviews.get_open_review()
        # Unlike a backup, a snapshot includes the engine with the earlier revocations.
        is_snapshot = review is not None and review.is_from_running_nodes
        if not (are_all_after_backup or is_snapshot):
            return  # a new engine lacks the backup's own revocations too; `record_restore` has held the later ones
        revoked = {f"{number:x}" for number in revoked_serials}
        unknown_serials = set(revoked)
        restored_at = review.restored_at if review else self.deps.clock.now()
        held = []
        async for certificate in self.deps.state.certificates.iter_records_cooperatively():
            serials = list_current_and_previous_serials(certificate)
            unknown_serials.difference_update(serials)
            if from_unix_milliseconds(certificate.issued_at) < restored_at:  # else possibly issued to the thief
                serials = serials[:1]
            elif unknown_serials and self.deps.issuers.is_private_ca(certificate.actual_issuer):
                # A renewal removes revoked versions from the record, but not from its history.
                versions = await self.revocations.read_all_versions(certificate.id)
                serials = [*serials, *(version.info.serial for version in versions)]
                unknown_serials.difference_update(serials)
            if not revoked.isdisjoint(serials):
                held.append(certificate)
        await self.restore_reviews.hold_names(held, unknown_serials)

    async def block_keys_and_hold_names(self, revocation_times: Mapping[int, datetime]) -> None:
        """Call this before the serial numbers are revoked, so that a retry repeats it. Raises Unavailable."""
        await self.take_over.wait_until_loaded()
        await self.restore_reviews.wait_until_reloaded()
        revoked_at = {f"{number:x}": time for number, time in revocation_times.items()}
        ids = await self.unrevoked.find_certificate_ids(revoked_at.keys())  # includes deleted certificates
        unknown_serials = set(revoked_at)
        async for serial in CooperativeIterator(revoked_at):
            for certificate in await self.deps.state.serials.look_up(serial).find_records():
                ids.add(certificate.id)
                unknown_serials.discard(serial)
        held = list[Certificate]()

        async def apply_revocations(batch: WriteBatch, id: CertificateId) -> None:
            current = self.deps.state.certificates.get(id.key)
            versions = await self.revocations.read_all_versions(id)
            stored_by_serial = {version.info.serial: version.stored for version in versions if version.stored}
            successor = stored_by_serial.get(current.serial_number) if current else None
            for serial in revoked_at.keys() & stored_by_serial.keys():
                revoked = stored_by_serial[serial]
                unknown_serials.discard(serial)
                self.revoked_serials.record_revocation(batch, revoked)
                await self.archive.discard(revoked.certificate)
                if successor is not None and _is_valid_successor(successor, serial, revoked_at):
                    is_key_in_valid_use = certificates_have_same_key(revoked.cert, successor.cert)
                else:
                    is_key_in_valid_use = False
                    held.append(current or revoked.certificate)
                if not is_key_in_valid_use:
                    prevent_key_reuse(batch, self.deps, self.revoked_serials, revoked, leaked=True)

        async with write_batch() as batch:
            await map_concurrently(partial(apply_revocations, batch), ids, max_concurrency=_MAX_CONCURRENT_READS)
            await self.restore_reviews.hold_names(held, unknown_serials)


def _is_valid_successor(current: StoredCertificate, serial: str, revoked_at: Mapping[str, datetime]) -> bool:
    """Return True if a record's current certificate is not revoked, and is older than the revocation of `serial`.

    A younger certificate was issued after the restore, possibly to the thief.
    """
    issued_at = from_unix_milliseconds(current.certificate.issued_at)
    is_revoked = current.certificate.serial_number in revoked_at
    return not is_revoked and issued_at < revoked_at[serial] + _CRL_TIME_RESOLUTION
