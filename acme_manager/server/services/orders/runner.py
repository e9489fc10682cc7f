"""Runs an order until a CA has delivered an acceptable certificate, with failover to the fallback CAs."""

from __future__ import annotations

from collections.abc import Callable

import attrs
import trio

from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateRejected,
    InputRejected,
    IssuanceFailed,
)
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.orders import last_resort
from acme_manager.server.services.orders.acceptance import AcceptedChain, OrderAcceptance
from acme_manager.server.services.orders.ca_order import RECORD_DELETE_TIMEOUT_SECONDS, CaOrderRunner
from acme_manager.server.services.orders.cancellation import OrderCancellation
from acme_manager.server.services.orders.driver import ActiveOrder
from acme_manager.server.services.orders.fallback import FailoverHistory, IssuerFailover
from acme_manager.server.services.orders.host_csrs import HostCsrExchange
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.pinned_keys import require_confirmed_key
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.rejected import revoke_rejected
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import Job

_MAX_BACKGROUND_SECONDS = 14 * 86400.0  # how long an order may continue


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OrderRunner:
    """Tries the CAs of a certificate in turn. ca_order.py runs the order at each CA."""

    deps: NodeDeps
    ca_orders: CaOrderRunner
    fallback: IssuerFailover
    acceptance: OrderAcceptance
    open_orders: OpenOrders
    cancellation: OrderCancellation
    progress: IssuanceStepPublisher
    revocations: RevocationService
    host_csrs: HostCsrExchange
    key_reuse: KeyReusePolicy

    async def run(
        self,
        record: OrderRecord,
        current: StoredCertificate | None,
        job: Job[StoredCertificate],
        on_ca_failure: Callable[[AcmeManagerError], None],
        compute_seconds_until_omission: Callable[[Certificate], float],
    ) -> tuple[ActiveOrder, AcceptedChain]:
        """Return the completed order and its certificate. Raises the errors of the steps of ports.Issuer.

        `on_ca_failure` gets the error at each CA, including the fallback CAs.
        """
        order = ActiveOrder(
            record=record,
            job=job,
            settings=self.deps.settings,
            open_orders=self.open_orders,
            progress=self.progress,
            max_background_seconds=self._max_background_seconds(current),
            compute_seconds_until_omission=compute_seconds_until_omission,
            acceptance=self.acceptance,
            current=current,
            on_ca_failure=on_ca_failure,
        )
        if current is not None:
            last_resort.clear_defect_if_started(self.deps, current)
        accepted = await self.cancellation.run_cancellable(order, self._get_csr_and_order)
        job.set_interim_response(None)
        return order, accepted

    def _max_background_seconds(self, current: StoredCertificate | None) -> float:
        """Return how many seconds the order that replaces `current` may continue without its callers."""
        validity = get_validity_period(current.certificate) if current else None
        return (
            min(_MAX_BACKGROUND_SECONDS, validity.compute_order_timeout(self.deps.clock.now()).total_seconds())
            if validity
            else _MAX_BACKGROUND_SECONDS
        )

    async def _get_csr_and_order(self, order: ActiveOrder) -> AcceptedChain:
        if order.record.certificate.key_token and not order.record.csr:
            await self.host_csrs.wait_for_csr(order)
        await require_confirmed_key(order, self.key_reuse)
        return await self._order_with_fallback(order)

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
            await revoke_rejected(self.deps, self.revocations, record, accepted.issued.chain)
        return replacement

    async def _order_until_accepted(self, order: ActiveOrder, history: FailoverHistory) -> AcceptedChain:
        first_failure: AcmeManagerError | None = None
        while True:
            try:
                await self._check_before_order(order)
                return await self.ca_orders.run(order)
            except AcmeManagerError as error:
                if isinstance(error, CertificateRejected) and error.chain:
                    await revoke_rejected(self.deps, self.revocations, order.record, error.chain)
                if isinstance(error, InputRejected):  # the issuer or DNS provider of a resumed order may be gone
                    self.open_orders.queue_txt_record_removal(order.record)
                if isinstance(error, IssuanceFailed):
                    error.certificate_key = order.record.certificate.key
                failure = await self.fallback.add_diagnosis(error, order.record.ordered)
            order.on_ca_failure(failure)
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
