"""Changes a certificate's record without an order: its labels, its other metadata, and the pause of its renewal."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container
from contextlib import suppress

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import (
    CertificateExists,
    CertificateNotFound,
    InvalidRequest,
    OperationInProgress,
    StaleVersion,
)
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import CertificateAction, Renewer
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.certificates.labels import apply_label_changes
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.renewal.plan import compute_renewal_date
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.certificates.action_checks import check_version
from acme_manager.server.services.certificates.order_jobs import OrderJobs
from acme_manager.server.services.orders import changes
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job


class MetadataEdits(OrderJobs):
    """Edits the stored record, also while an order is running."""

    async def _update_metadata(
        self,
        requested: Certificate,
        revoke: RevocationReason | None,
        versions: Container[str] | None,
        _job: Job[StoredCertificate],
    ) -> StoredCertificate:
        """Store new metadata. If `revoke` gives a reason, also revoke the versions that the certificate replaced.

        Saving the current settings takes back a failed edit. A change of metadata says nothing about that edit.
        """
        previous = self._store.get_metadata(requested.id)
        is_unchanged = changes.copy_editable_metadata(requested, previous) == previous

        def apply_metadata(current: Certificate) -> Certificate:
            updated = changes.copy_editable_metadata(requested, current)
            if updated != current:
                check_version(current, requested, versions)  # storage may be ahead of the shared map
            return updated

        stored = await self._write_metadata(requested.id, apply_metadata)
        if revoke is not None:
            await self._revocations.revoke_replaced(requested.id, revoke)
        elif is_unchanged and self._attempts.has_failed_request(requested.id):
            with suppress(CertificateExists, OperationInProgress):  # a later order replaces the failure
                await self.dismiss_failed_edit(requested.id)
        return stored

    async def dismiss_failed_edit(self, id: CertificateId) -> None:
        """Withdraw the order of a failed edit, and delete its attempts. Renewals and revocations are not affected."""

        async def withdraw_edit(_job: Job[None]) -> None:
            await self._deps.jobs.wait_until_admitted()  # the order's record is known then
            await self._orders.withdraw(id)
            self._attempts.delete_failed_requests(id)

        await self._deps.jobs.wait_until_open()
        if not self._attempts.has_failed_request(id):
            raise CertificateExists(id.key)
        if self._deps.jobs.is_running(id.key):
            raise OperationInProgress
        await self._deps.jobs.start_or_join(id.key, "dismiss", withdraw_edit).wait_for_result()

    async def change_labels(
        self, id: CertificateId, add: Collection[str], remove: Collection[str]
    ) -> StoredCertificate:
        """Add and remove labels, whatever else is in progress. Raises CertificateNotFound, InvalidRequest."""

        def apply_labels(certificate: Certificate) -> Certificate:
            labels = apply_label_changes(certificate.labels, add, remove)
            validate_field_sizes(CertificateParams(labels=labels), certificate)
            return replace(certificate, labels=labels)

        return await self._deps.jobs.run_or_join(
            id.key, "labels", lambda _: self._write_metadata(id, apply_labels), beside=True
        )

    async def set_renewal_paused(
        self, caller: Token | None, id: CertificateId, *, paused: bool, versions: Container[str] | None = None
    ) -> StoredCertificate:
        """Pause or resume automatic renewal. An order in progress continues. `versions` is as for `update`.

        Raises CertificateNotFound, NameNotAllowed, InvalidRequest, EditConflict.
        """

        def apply_pause(current: Certificate) -> Certificate:
            check_version(current, current, versions)
            _reject_unpausable_certificate(current)
            return replace(current, renewal_paused=paused)

        def build_work() -> CertificateJobSpec[StoredCertificate]:
            current = self.get_for_change(id, caller)
            return CertificateJobSpec(
                id=current.id,
                signature=("pause", paused),
                run=lambda _: self._write_metadata(current.id, apply_pause),
                quick=True,
                runs_concurrently=True,
            )

        return await self.validate_and_run(id, build_work)

    async def _write_metadata(
        self, id: CertificateId, change: Callable[[Certificate], Certificate]
    ) -> StoredCertificate:
        def apply_change(stored: StoredCertificate) -> StoredCertificate | None:
            updated = change(stored.certificate)
            not_before = parse_leaf_certificate(stored.cert).not_before if updated.renewer is Renewer.PERSON else None
            default_window = self._deps.settings.common.cert_days_renewal
            updated = replace(updated, renewal_date=compute_renewal_date(updated, default_window, not_before))
            if updated == stored.certificate:
                return None
            updated = replace(updated, updated_at=to_unix_milliseconds(self._deps.clock.now()))
            return attrs.evolve(stored, certificate=updated)

        return await self.modify_record(id, apply_change)

    async def modify_record(
        self, id: CertificateId, change: Callable[[StoredCertificate], StoredCertificate | None]
    ) -> StoredCertificate:
        """Apply `change` to a certificate's record and store the result, even while another job is in progress.

        Nothing is written if `change` returns None. Return the resulting record. Raises CertificateNotFound.
        """
        async with self._deps.jobs.record_locks.hold(id.key):
            while True:
                stored, version = await self._store.read_version(id)
                if stored is None:
                    raise CertificateNotFound(id.key)
                self._publish_unconfirmed_change(stored)
                changed = change(stored)
                if changed is None:
                    return stored
                with suppress(StaleVersion):  # an order has stored its certificate meanwhile
                    return await self._store.write(changed, expected=version)
                await self._deps.ring.confirm_leadership()  # or a later leader has written

    def _publish_unconfirmed_change(self, stored: StoredCertificate) -> None:
        """Publish a record that is newer than the shared map, because storage did not confirm its write."""
        published = self._state.certificates.get(stored.certificate.key)
        if published is not None and published.updated_at < stored.certificate.updated_at:
            self._store.publish(stored)


def _reject_unpausable_certificate(certificate: Certificate) -> None:
    if is_server_certificate(certificate):
        raise InvalidRequest("the server's own certificate is always renewed, because clients need it to connect")
    if certificate.permits(CertificateAction.PAUSE):
        return
    if certificate.renewer is Renewer.PERSON:
        raise InvalidRequest("an imported certificate has no automatic renewal: to stop a reminder, silence its alert")
    raise InvalidRequest("an ACME client renews this certificate: pause or resume the renewal in that client")
