"""Runs an order from the request to the stored certificate. The process may die between any two steps.

The steps are: place the order at a CA, write its record, solve the challenges, send the CSR, download the certificate,
store it, revoke the old one if requested, and delete the record. The steps up to the download are in driver.py.

The record is written before anything becomes visible, and deleted last. A process that finds a record can tell from the
versions of the stored secret whether the certificate has already been stored (recovery.py).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import attrs
import structlog
import trio

from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateNotFound,
    CertificateRejected,
    InputRejected,
    RecordTooLarge,
    StorageUnavailable,
)
from acme_manager.common.ports.issuance import IssuanceStep, PlacedOrder
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.keys import (
    create_csr,
    find_limiting_issuer_expiry,
    key_to_pem,
    parse_csr,
)
from acme_manager.domain.certificates.lifetime import describe_shortened_lifetime
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.versions.model import FlawKind
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog, IssuanceStepPublisher
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.context import (
    ChangeInProgress,
    acting_for,
    get_current_change,
    get_current_origin,
)
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.orders import changes, last_resort
from acme_manager.server.services.orders.acceptance import AcceptedChain, OrderAcceptance, log_tolerated_flaws
from acme_manager.server.services.orders.ca_order import RECORD_DELETE_TIMEOUT_SECONDS, CaOrderRunner
from acme_manager.server.services.orders.cancellation import OrderCancellation
from acme_manager.server.services.orders.driver import ActiveOrder
from acme_manager.server.services.orders.fallback import FailoverHistory, IssuerFailover
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.orders.new_version import build_stored_certificate
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.records import CertificateSpool, OrderRecord
from acme_manager.server.services.orders.recovery import RecoveryAction, choose_recovery_action, find_replaced_leaf
from acme_manager.server.services.orders.rejected import revoke_rejected
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import InterimJobResponse, Job

_log = structlog.get_logger(__name__)

_MAX_BACKGROUND_SECONDS = 14 * 86400.0  # how long an order may continue


@attrs.frozen(kw_only=True, eq=False, repr=False)
class IssuanceService:
    """Runs certificate orders. Its methods are called inside jobs (jobs.py)."""

    deps: NodeDeps
    store: CertificateStore
    audit: CertificateAudit
    spool: CertificateSpool
    progress: IssuanceStepPublisher
    attempts: IssuanceAttemptLog
    fallback: IssuerFailover
    open_orders: OpenOrders
    cancellation: OrderCancellation
    key_reuse: KeyReusePolicy
    acceptance: OrderAcceptance
    ca_orders: CaOrderRunner
    revocations: RevocationService

    async def issue(
        self,
        requested: Certificate,
        job: Job[StoredCertificate],
        *,
        previous: Certificate | None = None,
        revoke: RevocationReason | None = None,
        reason: str,
        directive_ids: tuple[str, ...] = (),
        accepted_flaws: frozenset[FlawKind] = frozenset(),
    ) -> StoredCertificate:
        """Obtain and store a certificate. If `revoke` gives a reason, then revoke the certificate that it replaces.

        `previous` is the certificate at the time of the request: labels that were edited since are preserved, unless
        the request changes them too. `reason` is for the log. `directive_ids` are the directives that were open at the
        time of the request.

        Raises the errors of the steps of ports.Issuer, and StorageUnavailable as long as nothing has been issued.
        """
        change = get_current_change()
        origin = self.audit.find_order_origin(requested)
        # The order's record names the origin, so the writes of an order need no intent in the audit log.
        with acting_for(origin), self._recording_attempt(requested, reason):
            started_at = trio.current_time()
            current, version = await self._read_current_certificate(requested.id)
            if previous is not None and current is not None:
                requested = changes.refresh_unchanged_metadata(requested, previous, current.certificate)
            recovered = await self._recover_interrupted_order(requested, current, version)
            if isinstance(recovered, StoredCertificate):
                return recovered
            record = recovered or await self._create_order_record(requested, current, version, directive_ids, revoke)
            order = ActiveOrder(
                record=attrs.evolve(
                    record,
                    revoke=revoke,
                    reason=record.reason or reason,
                    accepted_flaws=record.accepted_flaws | accepted_flaws,
                ),
                job=job,
                settings=self.deps.settings,
                open_orders=self.open_orders,
                progress=self.progress,
                max_background_seconds=self._max_background_seconds(current),
                acceptance=self.acceptance,
                current=current,
            )
            if current is not None:
                last_resort.clear_defect_if_started(self.deps, current)
            accepted = await self.cancellation.run_cancellable(order, self._order_with_fallback)
            job.set_interim_response(None)
            replaced_state = self.acceptance.get_renewal_state(current)
            stored = await self._store_issued_certificate(order, accepted, change)
            if accepted.defects:
                last_resort.publish_defect(self.deps, stored, accepted.defects, replaced_state)
            log_tolerated_flaws(order.record, accepted)
            self.progress.publish_step(requested.id, IssuanceStep.STORED)
            await self.open_orders.finish_stored_order(order.record)
            _log.info(
                "certificate issued",
                key=requested.id.key,
                issuer=order.issuer,
                serial=stored.certificate.serial,
                expires=stored.certificate.expires,
                renewal_date=stored.certificate.renewal_date,
                renewal_count=stored.certificate.renewal_count,
                reason=reason,
                seconds=round(trio.current_time() - started_at, 3),
            )
            notice = describe_shortened_lifetime(stored.certificate)
            if notice:
                _log.info(
                    "certificate was issued with a shorter lifetime than requested, because the issuer limits the "
                    "lifetime. No action is needed",
                    key=requested.id.key,
                    issuer=order.issuer,
                    notice=notice,
                )
            if find_limiting_issuer_expiry(accepted.issued.chain) is not None:
                _log.warning(
                    "the certificate is only usable until the CA's own certificate expires; renew the CA's "
                    "certificate, or use another issuer",
                    key=requested.id.key,
                    issuer=order.issuer,
                    expires=stored.certificate.expires,
                    alerted_as="profile",
                )
            return stored

    def _max_background_seconds(self, current: StoredCertificate | None) -> float:
        """Return how many seconds the order that replaces `current` may continue without its callers."""
        validity = get_validity_period(current.certificate) if current else None
        return (
            min(_MAX_BACKGROUND_SECONDS, validity.compute_order_timeout(self.deps.clock.now()).total_seconds())
            if validity
            else _MAX_BACKGROUND_SECONDS
        )

    @contextmanager
    def _recording_attempt(self, requested: Certificate, reason: str) -> Iterator[None]:
        """Record the block as an issuance attempt, with its result."""
        previous = self.deps.state.certificates.get(requested.id.key)
        request = requested if previous is None else None
        try:
            with self.attempts.record_attempt(requested.id, reason, previous=previous, request=request):
                yield
        except CertificateNotFound:
            self.attempts.record_manual_removal(requested)
            raise

    async def _read_current_certificate(self, id: CertificateId) -> tuple[StoredCertificate | None, int]:
        """Return the certificate that the order replaces, and the version of its secret."""
        has_open_order = self.open_orders.get_record(id) is not None
        if not has_open_order and not self.store.exists(id):
            return None, 0  # most likely new; if not, the write detects the conflict
        current, version = await self.store.read_version(id)
        return (
            (current, version)
            if has_open_order or current is not None
            else await self.store.read_or_withdraw_missing(id)
        )

    async def _recover_interrupted_order(
        self, requested: Certificate, current: StoredCertificate | None, version: int
    ) -> OrderRecord | StoredCertificate | None:
        """Return the resumable order of an earlier process for the same request, or its certificate, or None."""
        record = self.open_orders.get_record(requested.id)
        if record is None:
            return None
        is_same_request = changes.normalize_for_comparison(record.certificate) == changes.normalize_for_comparison(
            requested
        )
        edited = await self._merge_metadata_edits(record, current, version) if current is not None else None
        if edited is not None:
            if is_same_request:
                requested = edited.certificate
            record = edited
        match choose_recovery_action(record, requested, version, is_deleted=current is None):
            case RecoveryAction.FINISH:
                if current is not None:
                    self.audit.recover_issuance(current, record.origin, record.reason)
                if is_same_request:
                    self.attempts.record_already_stored(requested.id)
                await self.open_orders.finish_stored_order(record)
                if is_same_request and current is not None:
                    self.store.publish(current)
                    return current
            case RecoveryAction.ABANDON:
                await self.open_orders.abandon(record)
            case RecoveryAction.RESUME:  # keeps the order's key; labels may differ
                # `replaces` is not in the record, see OrderRecord.
                replaces = (
                    find_replaced_leaf(requested, current) if record.ordered.issuer == requested.next_issuer else ""
                )
                return attrs.evolve(record.with_latest_csr(requested), certificate=requested, replaces=replaces)
        return None

    async def _merge_metadata_edits(
        self, record: OrderRecord, current: StoredCertificate, version: int
    ) -> OrderRecord | None:
        """Return the record with the edits that users made since the order, such as labels or the renewal window.

        Return None if storage has no newer version, or if that version is a different certificate.
        """
        if not 0 < record.expected < version:
            return None
        old, _ = await self.store.read_version(record.certificate.id, record.expected)
        if old is None or old.cert != current.cert:
            return None
        certificate = changes.apply_metadata_edits(record.certificate, old.certificate, current.certificate)
        return attrs.evolve(record, certificate=certificate, expected=version)

    async def _create_order_record(
        self,
        requested: Certificate,
        current: StoredCertificate | None,
        version: int,
        directive_ids: tuple[str, ...],
        revoke: RevocationReason | None,
    ) -> OrderRecord:
        csr = parse_csr(requested.csr).der if requested.csr else b""
        private_key = ""
        if not csr:
            key = await self.key_reuse.choose_key(requested, current, revoke)
            csr = create_csr(key, requested.identifiers)
            private_key = key_to_pem(key)
        return OrderRecord(
            certificate=requested,
            csr=csr,
            private_key=private_key,
            expected=version,
            fallback_request=await self.fallback.request_for_moved_certificate(requested)
            if requested.moved_to
            else None,
            replaces=find_replaced_leaf(requested, current),
            directive_ids=directive_ids,
            origin=get_current_origin(),
            order=PlacedOrder(""),
        )

    async def _order_with_fallback(self, order: ActiveOrder) -> AcceptedChain:
        """Order from the certificate's own CA, then from its fallback CAs. Raises the error of the first CA.

        If no current version works, a certificate that clients reject is used, unless a fallback CA has a better one.
        """
        history = FailoverHistory({order.issuer})
        accepted = await self._order_until_accepted(order, history)
        if not accepted.defects:
            return accepted
        record = order.record
        if not await self._switch_to_fallback(order, CertificateRejected(accepted.defects[0].reason, ""), history):
            return accepted
        try:
            replacement = await self._order_until_accepted(order, history)
        except AcmeManagerError:
            order.record = record
            await self.open_orders.write(record)
            return accepted
        if self.deps.issuers.is_private_ca(record.ordered.issuer):
            await revoke_rejected(self.revocations, record, accepted.issued.chain)
        return replacement

    async def _order_until_accepted(self, order: ActiveOrder, history: FailoverHistory) -> AcceptedChain:
        first_failure: AcmeManagerError | None = None
        while True:
            try:
                await self._check_before_order(order)
                return await self.ca_orders.run(order)
            except AcmeManagerError as error:
                if isinstance(error, CertificateRejected) and error.chain:
                    await revoke_rejected(self.revocations, order.record, error.chain)
                if isinstance(error, InputRejected):  # the issuer or DNS provider of a resumed order may be gone
                    self.open_orders.queue_txt_record_removal(order.record)
                failure = await self.fallback.add_diagnosis(error, order.record.ordered)
            if first_failure is None:
                first_failure = failure
            else:
                history.record(order.issuer, "failed", str(failure))
            if not await self._switch_to_fallback(order, failure, history):
                history.add_outcomes_to(first_failure)
                raise first_failure

    async def _switch_to_fallback(
        self, order: ActiveOrder, failure: AcmeManagerError, history: FailoverHistory
    ) -> bool:
        """Direct an order to the next issuer. Return False if no other issuer can help."""
        requested = order.record.certificate
        next_request = await self.fallback.next_fallback_request(failure, requested, history)
        if next_request is None:
            return False
        # The next order will replace this one in storage, so remove this one's DNS records first.
        failed_record = self.open_orders.get_record(requested.id)
        if failed_record is not None:
            await self.open_orders.try_remove_challenge_responses(failed_record)
        fallback_request = next_request if next_request != requested else None
        order.record = attrs.evolve(order.record, fallback_request=fallback_request, replaces="", order=PlacedOrder(""))
        return True

    async def _check_before_order(self, order: ActiveOrder) -> None:
        """Run the version check on the planned certificate, and abandon a resumed order that fails the check."""
        try:
            self.acceptance.check_before_order(order.record, order.current)
        except AcmeManagerError:
            if order.record.order.url:
                with trio.move_on_after(RECORD_DELETE_TIMEOUT_SECONDS, shield=True):
                    await self.open_orders.abandon(order.record)
            raise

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
            self.audit.record_issuance(stored, record.origin, record.reason)
        chain = stored.cert if stored.certificate.bundle else stored.cert + stored.ca_issuer

        async def rebuild_after_conflict() -> tuple[StoredCertificate, int]:
            # The new certificate wins over anything written meanwhile, such as a deletion or a change of labels,
            # but not over the writes of a later leader.
            await self.deps.ring.confirm_leadership()
            current, version = await self.store.read_version(id)
            edited = await self._merge_metadata_edits(record, current, version) if current is not None else None
            return build_version(edited or record, current=current), version

        def spool_and_notify_callers(error: Exception) -> None:
            self.spool.save(id, url, chain)
            message = f"the certificate has been issued, and will be stored once storage is available: {error}"
            order.job.set_interim_response(InterimJobResponse(StorageUnavailable(message, 10.0)))

        try:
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
