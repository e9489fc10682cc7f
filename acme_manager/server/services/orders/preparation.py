"""Turns a request into the record of an order: a new record, or that of an interrupted order."""

from __future__ import annotations

import attrs
from msgspec.structs import replace

from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    encode_quoted_text,
)
from acme_manager.domain.certificates.keys import (
    create_csr,
    csrs_have_same_key,
    key_to_pem,
    parse_csr,
)
from acme_manager.domain.renewal.name_history import format_names
from acme_manager.domain.renewal.omitted_names import OrderPurpose
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.context import (
    get_current_origin,
)
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.fallback import IssuerFailover
from acme_manager.server.services.orders.host_csrs import HostCsrExchange
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.recovery import RecoveryAction, choose_recovery_action, find_replaced_leaf
from acme_manager.server.services.orders.request import IssuanceRequest


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OrderPreparer:
    """Decides whether a request needs a new order, resumes an order, or is already fulfilled."""

    store: CertificateStore
    audit: CertificateAudit
    attempts: IssuanceAttemptLog
    open_orders: OpenOrders
    key_reuse: KeyReusePolicy
    host_csrs: HostCsrExchange
    fallback: IssuerFailover
    omitted_names: OmittedNames

    async def read_current_certificate(self, id: CertificateId) -> tuple[StoredCertificate | None, int]:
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

    async def prepare(
        self, request: IssuanceRequest, current: StoredCertificate | None, version: int
    ) -> OrderRecord | StoredCertificate:
        """Return the record of the order to run, or the certificate if an interrupted order has already stored it."""
        requested = request.certificate
        if request.previous is not None and current is not None:
            requested = changes.refresh_unchanged_metadata(requested, request.previous, current.certificate)
        recovered = await self._recover_interrupted_order(requested, current, version, request)
        if isinstance(recovered, StoredCertificate):
            return recovered
        record = recovered or await self._create_first_record(requested, current, version, request)
        return attrs.evolve(
            record,
            revoke=request.revoke,
            reason=record.reason or request.reason,
            accepted_flaws=record.accepted_flaws | request.accepted_flaws,
            confirmed_key=request.confirmed_key,
        )

    async def prepare_shorter_order(
        self, failed: OrderRecord, shorter: Certificate, current: StoredCertificate, request: IssuanceRequest
    ) -> OrderRecord:
        """Return the record of the order that follows a failed order of the same request, with fewer names."""
        remaining_record = self.open_orders.get_record(shorter.id)
        if remaining_record is not None:
            await self.open_orders.abandon(remaining_record)
        shorter = replace(shorter, quoted_csr=encode_quoted_text(""))
        record = await self._create_order_record(shorter, current, failed.expected, request)
        return attrs.evolve(
            failed,
            certificate=record.certificate,
            csr=record.csr,
            private_key=record.private_key,
            fallback_request=record.fallback_request,
            replaces=record.replaces,
            order=record.order,
        )

    async def _recover_interrupted_order(
        self, requested: Certificate, current: StoredCertificate | None, version: int, request: IssuanceRequest
    ) -> OrderRecord | StoredCertificate | None:
        """Return the resumable order of an earlier process for the same request, or its certificate, or None."""
        record = self.open_orders.get_record(requested.id)
        if record is None:
            return None
        is_same_request = changes.normalize_for_comparison(record.certificate) == changes.normalize_for_comparison(
            requested
        )
        edited = await merge_metadata_edits(self.store, record, current, version) if current is not None else None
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
            case RecoveryAction.RESUME:
                return await self._resume(record, requested, current, version, request)
        return None

    async def _resume(
        self,
        record: OrderRecord,
        requested: Certificate,
        current: StoredCertificate | None,
        version: int,
        request: IssuanceRequest,
    ) -> OrderRecord | None:
        """Return the record of an order for the same request, which keeps its key. Labels may differ."""
        host_csr = record.certificate.csr if requested.key_token else ""
        has_other_key = host_csr and requested.csr and not csrs_have_same_key(host_csr, requested.csr)
        has_other_names = (
            requested.key_token and requested.csr and (requested.missing_names != record.certificate.missing_names)
        )
        if has_other_key or has_other_names:
            await self.open_orders.abandon(record)  # the CA may have issued the certificate for the earlier key
            return None
        if current is not None and self.host_csrs.is_csr_outdated(record, current.certificate, request):
            await self.open_orders.abandon(record)
            without_csr = replace(requested, quoted_csr=encode_quoted_text(""))  # a new leader repeats the CSR
            return await self._create_first_record(without_csr, current, version, request)
        requested = replace(requested, missing_names=record.certificate.missing_names)
        if requested.key_token and not requested.csr:
            requested = replace(requested, quoted_csr=record.certificate.quoted_csr)
        # `replaces` is not in the record, see OrderRecord.
        replaces = find_replaced_leaf(requested, current) if record.ordered.issuer == requested.next_issuer else ""
        return attrs.evolve(record.with_latest_csr(requested), certificate=requested, replaces=replaces)

    async def _create_first_record(
        self, requested: Certificate, current: StoredCertificate | None, version: int, request: IssuanceRequest
    ) -> OrderRecord:
        if not requested.csr:  # a CSR has fixed the names
            requested = self._leave_out_missing_names(requested, current.certificate if current else None, request)
        return await self._create_order_record(requested, current, version, request)

    def _leave_out_missing_names(
        self, requested: Certificate, current: Certificate | None, request: IssuanceRequest
    ) -> Certificate:
        """Return the request of a first order. No routine order waits for a host only to try a missing name again."""
        if current is None or not current.missing_names:
            return requested.with_missing_names(())
        purpose = self.omitted_names.determine_purpose(requested, current, request.reason)
        first = self.omitted_names.apply_to_first_order(requested, current, purpose)
        if purpose is not OrderPurpose.ROUTINE or not requested.key_token:
            return first
        unchanged = requested.with_missing_names(format_names(current.missing_identifiers))
        with_csr = (
            candidate
            for candidate in (first, unchanged)
            if candidate.issued_identifiers and self.host_csrs.choose_supplied_csr(candidate, current, request.revoke)
        )
        return next(with_csr, first)

    async def _create_order_record(
        self, requested: Certificate, current: StoredCertificate | None, version: int, request: IssuanceRequest
    ) -> OrderRecord:
        if requested.key_token and not requested.csr:
            replaced = current.certificate if current else None
            supplied_csr = self.host_csrs.choose_supplied_csr(requested, replaced, request.revoke)
            requested = replace(requested, quoted_csr=encode_quoted_text(supplied_csr))
        csr = parse_csr(requested.csr).der if requested.csr else b""
        private_key = ""
        if requested.is_key_on_server:
            key = await self.key_reuse.choose_key(requested, current, request.revoke)
            csr = create_csr(key, requested.issued_identifiers)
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
            directive_ids=request.directive_ids,
            origin=get_current_origin(),
            order=PlacedOrder(""),
        )


async def merge_metadata_edits(
    store: CertificateStore, record: OrderRecord, current: StoredCertificate, version: int
) -> OrderRecord | None:
    """Return the record with the edits that users made since the order, such as labels or the renewal window.

    Return None if storage has no newer version, or if that version is a different certificate.
    """
    if not 0 < record.expected < version:
        return None
    old, _ = await store.read_version(record.certificate.id, record.expected)
    if old is None or old.cert != current.cert:
        return None
    certificate = changes.apply_metadata_edits(record.certificate, old.certificate, current.certificate)
    return attrs.evolve(record, certificate=certificate, expected=version)
