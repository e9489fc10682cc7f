"""Stores the certificate of a completed order, however long storage is unavailable."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import attrs

from acme_manager.common.errors import (
    RecordTooLarge,
    StaleVersion,
    StorageUnavailable,
)
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.context import (
    ChangeInProgress,
    acting_for,
)
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.orders import last_resort
from acme_manager.server.services.orders.acceptance import AcceptedChain, OrderAcceptance, log_tolerated_flaws
from acme_manager.server.services.orders.driver import ActiveOrder
from acme_manager.server.services.orders.new_version import build_stored_certificate
from acme_manager.server.services.orders.preparation import merge_metadata_edits
from acme_manager.server.services.orders.records import CertificateSpool
from acme_manager.server.services.orders.renames import GetOrderRenames
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import InterimJobResponse


@attrs.frozen(kw_only=True, eq=False, repr=False)
class IssuedCertificateWriter:
    """Stores and announces issued certificates. The spool keeps a certificate until storage has it."""

    deps: NodeDeps
    store: CertificateStore
    spool: CertificateSpool
    audit: CertificateAudit
    acceptance: OrderAcceptance
    progress: IssuanceStepPublisher
    get_renames: GetOrderRenames

    async def write(
        self, order: ActiveOrder, accepted: AcceptedChain, change: ChangeInProgress | None
    ) -> StoredCertificate:
        """Store a certificate, and publish its defects. `change` is the audited request that has asked for it."""
        replaced_state = self.acceptance.get_renewal_state(order.current)
        stored = await self._store_issued_certificate(order, accepted, change)
        if accepted.defects:
            last_resort.publish_defect(self.deps, stored, accepted.defects, replaced_state)
        log_tolerated_flaws(order.record, accepted)
        self.progress.publish_step(order.record.certificate.id, IssuanceStep.STORED)
        return stored

    async def _store_issued_certificate(
        self, order: ActiveOrder, accepted: AcceptedChain, change: ChangeInProgress | None
    ) -> StoredCertificate:
        record = order.record
        url = order.record.order.url
        id = record.certificate.id
        build_version = partial(
            build_stored_certificate, self.deps, issued=accepted.issued, ca=accepted.ca, primary_ca=accepted.primary_ca
        )
        stored = build_version(record, current=order.current)
        with acting_for(change or record.origin):
            audited = attrs.evolve(stored, certificate=stored.certificate.after_edit)
            self.audit.record_issuance(audited, record.origin, record.reason)
        chain = stored.cert if stored.certificate.bundle else stored.cert + stored.ca_issuer

        async def rebuild_after_conflict() -> tuple[StoredCertificate, int]:
            # The new certificate wins over anything written meanwhile, such as a deletion or a change of labels,
            # but not over the writes of a later leader.
            await self.deps.ring.confirm_leadership()
            current, version = await self.store.read_version(id)
            edited = await merge_metadata_edits(self.store, record, current, version) if current is not None else None
            return build_version(edited or record, current=current), version

        def spool_and_notify_callers(error: Exception) -> None:
            self.spool.save(id, url, chain)
            message = f"the certificate has been issued, and will be stored once storage is available: {error}"
            order.job.set_interim_response(InterimJobResponse(StorageUnavailable(message, 10.0)))

        async def write_under_new_id() -> StoredCertificate:
            while True:
                with suppress(StaleVersion):
                    return await self.get_renames().store_version(
                        record, lambda edited, current: build_version(edited, current=current)
                    )
                await self.deps.ring.confirm_leadership()  # or a later leader has written

        try:
            if record.certificate.edited_key:
                stored = await self.store.retry_while_unavailable(id, write_under_new_id, spool_and_notify_callers)
            else:
                stored = await self.store.write_with_retries(
                    stored,
                    expected=record.expected,
                    on_conflict=rebuild_after_conflict,
                    on_failure=spool_and_notify_callers,
                )
        except RecordTooLarge:  # the order's record stays: the next request tries again, without a new order
            self.spool.save(id, url, chain)
            raise
        self.spool.remove(id)
        return stored
