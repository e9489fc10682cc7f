"""Changes the ID of a certificate as part of an edit that orders a new version.

The job, the attempt and the order's record have the old ID, so a failed order leaves nothing to undo. The edit takes
effect with a single write: that of the new version under the new ID. The old ID is then removed as after a rename.
"""

from __future__ import annotations

from itertools import count

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, InvalidRequest
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.issued import detach_from_storage_path
from acme_manager.domain.certificates.names import domain_to_file_name
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.certificates.pending_moves import PendingMove, PendingMoves
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.preparation import merge_metadata_edits
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.renames import BuildVersion
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class EditRenames:
    """Implements `OrderRenames` of the orders, with the checks and the steps of a rename."""

    deps: NodeDeps
    moves: CertificateMoves
    pending_moves: PendingMoves
    store: CertificateStore
    open_orders: OpenOrders
    attempts: IssuanceAttemptLog
    revocations: RevocationService
    audit: CertificateAudit
    audit_log: AuditLog

    def check(self, caller: Token, current: Certificate, renamed: Certificate) -> None:
        """Raise InvalidRequest or NameOnHold unless an edit can give a certificate the ID of `renamed`."""
        if current.renewer is Renewer.PERSON or self.deps.issuers.is_manual(renamed.next_issuer):
            raise InvalidRequest(
                "an imported certificate can't get another name in an edit that needs a new version: rename the "
                "certificate separately",
                "name",
            )
        if self._is_in_use(renamed):
            raise InvalidRequest(
                f"the ID {renamed.key} belongs to another certificate or request: delete that certificate first, or "
                "choose another name (needs administrator rights)",
                "name",
            )
        moved = replace(current, name=renamed.name, issuer=renamed.issuer, domain=renamed.domain)
        self.moves.check_new_id(caller, current, moved)
        self.moves.check_can_leave_id(current, moved)

    async def check_storage(self, requested: Certificate) -> None:
        """Raise InvalidRequest if the secret under the old ID could not be removed after the order."""
        await self.moves.read_own_versions(requested.id)

    async def find_stored_version(self, record: OrderRecord) -> StoredCertificate | None:
        """Return the certificate under its new ID, if the order has already stored its version there."""
        stored, _ = await self.store.read_version(record.certificate.after_edit.id)
        return stored if stored is not None and stored.certificate.uid == record.certificate.uid else None

    async def store_version(self, record: OrderRecord, build_version: BuildVersion) -> StoredCertificate:
        """Write the version of a completed order under the new ID. Safe to repeat. Raises Unavailable, StaleVersion."""
        old_id = record.certificate.id
        record = self.open_orders.get_record(old_id) or record  # an earlier call may have chosen another ID
        async with self.deps.jobs.record_locks.hold(old_id.key):
            stored = await self.find_stored_version(record)
            if stored is not None:
                self.store.publish(stored)
                return stored
            record, expected = await self._choose_free_id(record)
            current, version = await self.store.read_version(old_id)
            if current is not None:
                record = await merge_metadata_edits(self.store, record, current, version) or record
            issued = build_version(record, current)
            issued = await self.revocations.attach_other_certificates(issued, version, current)
            renamed = issued.certificate.after_edit
            if current is not None:  # the move keeps the later version, and a clock may have been set back
                renamed = replace(renamed, issued_at=max(renamed.issued_at, current.certificate.issued_at))
            await self.pending_moves.add(PendingMove(source=old_id.key, target=renamed.key))
            return await self.store.write(
                detach_from_storage_path(attrs.evolve(issued, certificate=renamed)),
                expected=expected,
                moved_from=current.certificate if current else None,
            )

    async def finish(self, record: OrderRecord, stored: StoredCertificate, *, is_recovered: bool) -> None:
        """Remove the old ID, revoke its versions if requested, and delete the order's record. Failures are retried."""
        old_id = record.certificate.id
        renamed = stored.certificate
        self.audit.record_rename(renamed, old_id, record.origin, is_recovered=is_recovered)
        try:
            self.attempts.copy_attempts(old_id, renamed.id)
            await self.audit_log.commit()  # until now, the next leader would derive the entries from the order's record
            await self.moves.finish_move(old_id, renamed.id)
        except AcmeManagerError as error:
            _log.warning(
                "the edited certificate is stored under its new ID, but its old ID could not be removed yet; the "
                "removal will be retried. If this repeats, fix the cause given in the error field",
                key=renamed.key,
                previous=old_id.key,
                error=str(error),
            )

    def _is_in_use(self, certificate: Certificate) -> bool:
        return self.store.exists(certificate.id) or self.deps.jobs.is_running(certificate.key)

    async def _choose_free_id(self, record: OrderRecord) -> tuple[OrderRecord, int]:
        """Return the record with a free ID, and the version of the secret with that ID.

        If another certificate has taken the ID during the order, the name gets a number: both certificates are issued.
        """
        requested = record.certificate
        stem = requested.name or domain_to_file_name(requested.domain)
        numbers = count(2)
        while True:
            existing, version = await self.store.read_version(requested.after_edit.id)
            is_ordered = self.open_orders.get_record(requested.after_edit.id) is not None
            if existing is None and not is_ordered and not self._is_in_use(requested.after_edit):
                break
            requested = replace(requested, name=f"{stem}-{next(numbers)}")
        if requested != record.certificate:
            record = attrs.evolve(record, certificate=requested)
            await self.open_orders.write(record)
        return record, version
