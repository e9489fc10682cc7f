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
)
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.keys import (
    find_limiting_issuer_expiry,
)
from acme_manager.domain.certificates.lifetime import describe_shortened_lifetime
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.context import (
    acting_for,
    get_current_change,
)
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.acceptance import AcceptedChain
from acme_manager.server.services.orders.driver import ActiveOrder
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.preparation import OrderPreparer
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.renames import GetOrderRenames
from acme_manager.server.services.orders.request import IssuanceRequest
from acme_manager.server.services.orders.runner import OrderRunner
from acme_manager.server.services.orders.writer import IssuedCertificateWriter
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import Job

_log = structlog.get_logger(__name__)

_MAX_ORDERS_PER_REQUEST = 5  # a CA may report only one rejected name of each order


@attrs.frozen(kw_only=True, eq=False, repr=False)
class IssuanceService:
    """Runs certificate orders. Its methods are called inside jobs (jobs.py)."""

    deps: NodeDeps
    preparer: OrderPreparer
    runner: OrderRunner
    writer: IssuedCertificateWriter
    open_orders: OpenOrders
    audit: CertificateAudit
    attempts: IssuanceAttemptLog
    get_renames: GetOrderRenames
    omitted_names: OmittedNames

    async def issue(self, request: IssuanceRequest, job: Job[StoredCertificate]) -> StoredCertificate:
        """Obtain and store a certificate. Then revoke the certificate that it replaces, if requested.

        Raises the errors of the steps of ports.Issuer, and StorageUnavailable as long as nothing has been issued.
        """
        requested = request.certificate
        change = get_current_change()
        origin = self.audit.find_order_origin(requested)
        # The order's record names the origin, so the writes of an order need no intent in the audit log.
        with acting_for(origin):
            renamed = await self._finish_interrupted_rename(requested)
            if renamed is not None:
                return renamed
            with self._recording_attempt(requested, request.reason):
                started_at = trio.current_time()
                current, version = await self.preparer.read_current_certificate(requested.id)
                if requested.edited_key:
                    await self.get_renames().check_storage(requested)
                prepared = await self.preparer.prepare(request, current, version)
                if isinstance(prepared, StoredCertificate):
                    return prepared
                order, accepted = await self._run_orders(request, prepared, current, job)
                stored = await self.writer.write(order, accepted, change)
                self.omitted_names.record_issuance(stored.certificate)
                if not requested.edited_key:
                    await self.open_orders.finish_stored_order(order.record)
            if requested.edited_key:  # the new ID takes over the attempt with its result
                await self.get_renames().finish(order.record, stored, is_recovered=False)
            _log_issuance(request, order.issuer, accepted, stored, trio.current_time() - started_at)
            return stored

    async def _run_orders(
        self,
        request: IssuanceRequest,
        record: OrderRecord,
        current: StoredCertificate | None,
        job: Job[StoredCertificate],
    ) -> tuple[ActiveOrder, AcceptedChain]:
        """Run an order. If it fails only for names that may be left out, order again without those names."""
        compute_seconds_until_omission = partial(
            self.omitted_names.compute_seconds_until_deadline, current=current.certificate if current else None
        )
        order_count = 1
        while True:
            ca_failures: list[AcmeManagerError] = []
            try:
                return await self.runner.run(record, current, job, ca_failures.append, compute_seconds_until_omission)
            except AcmeManagerError as error:
                if current is None:
                    raise
                shorter = self.omitted_names.record_failed_order(
                    record.certificate, current.certificate, record.reason, ca_failures or [error]
                )
                can_repeat = error in ca_failures and not request.certificate.csr  # a CSR fixes the names
                if shorter is None or not can_repeat or order_count == _MAX_ORDERS_PER_REQUEST:
                    raise
                _log.info(
                    "order failed; ordering again without the names that the CA rejects. No action is needed",
                    key=shorter.key,
                    names=format_truncated_name_list(shorter.missing_names.split(",")),
                    error=str(error),
                )
            record = await self.preparer.prepare_shorter_order(record, shorter, current, request)
            order_count += 1

    async def _finish_interrupted_rename(self, requested: Certificate) -> StoredCertificate | None:
        """Finish an earlier edit that has stored its version under a new ID, and return that version.

        Return None if there is no such edit. Raises CertificateNotFound for any other request for the old ID.
        """
        record = self.open_orders.get_record(requested.id)
        if record is None or not record.certificate.edited_key:
            return None
        stored = await self.get_renames().find_stored_version(record)
        if stored is None:
            return None
        self.audit.recover_issuance(stored, record.origin, record.reason)
        await self.get_renames().finish(record, stored, is_recovered=True)
        if not changes.differs_only_in_metadata(record.certificate, requested):
            raise CertificateNotFound(requested.key)
        return stored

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


def _log_issuance(
    request: IssuanceRequest, issuer: str, accepted: AcceptedChain, stored: StoredCertificate, seconds: float
) -> None:
    key = stored.certificate.key
    _log.info(
        "certificate issued",
        key=key,
        issuer=issuer,
        serial=stored.certificate.serial,
        expires=stored.certificate.expires,
        renewal_date=stored.certificate.renewal_date,
        renewal_count=stored.certificate.renewal_count,
        reason=request.reason,
        seconds=round(seconds, 3),
    )
    notice = describe_shortened_lifetime(stored.certificate)
    if notice:
        _log.info(
            "certificate was issued with a shorter lifetime than requested, because the issuer limits the "
            "lifetime. No action is needed",
            key=key,
            issuer=issuer,
            notice=notice,
        )
    if find_limiting_issuer_expiry(accepted.issued.chain) is not None:
        _log.warning(
            "the certificate is only usable until the CA's own certificate expires; renew the CA's "
            "certificate, or use another issuer",
            key=key,
            issuer=issuer,
            expires=stored.certificate.expires,
            alerted_as="profile",
        )
