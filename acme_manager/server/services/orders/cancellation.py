"""Cancels running orders, on request or because their requester or their DNS credentials are gone."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import attrs
import trio

from acme_manager.common.errors import AcmeManagerError, Conflict, OrderCancelled, OutcomeUnknown
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import map_concurrently, raise_on_timeout
from acme_manager.domain.access.origin import Person
from acme_manager.domain.audit.entries import format_actor_name
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.orders.acceptance import AcceptedChain
from acme_manager.server.services.orders.driver import ActiveOrder
from acme_manager.server.services.orders.open_orders import OpenOrders, OrphanedTxtRecords
from acme_manager.server.services.runtime.dependencies import NodeDeps

_START_TIMEOUT_SECONDS = 5.0  # for a job to read storage and generate a key
_START_POLL_SECONDS = 0.05
_CLEANUP_TIMEOUT_SECONDS = 20.0  # then the cleanup continues without the caller


@attrs.frozen(eq=False, repr=False)
class OrderCancellation:
    """Tracks the leader's running orders, and cancels them."""

    deps: NodeDeps
    open_orders: OpenOrders
    orphaned_txt_records: OrphanedTxtRecords
    _running: dict[str, ActiveOrder] = attrs.field(factory=dict, init=False)  # by the certificate's key

    async def run_cancellable(
        self, order: ActiveOrder, obtain_chain: Callable[[ActiveOrder], Awaitable[AcceptedChain]]
    ) -> AcceptedChain:
        """Run an order. Raises OrderCancelled once a cancelled order is cleaned up and can't be resumed."""
        id = order.record.certificate.id
        self._running[id.key] = order
        try:
            with order.cancel_scope:
                return await obtain_chain(order)
        except AcmeManagerError:
            if not order.cancel_scope.cancel_called:
                raise
        finally:
            del self._running[id.key]
        order.job.set_interim_response(None)
        await self.deps.ring.confirm_leadership()  # a later leader may have resumed the order
        record = self.open_orders.get_record(id)
        if record is not None and id.key not in self.open_orders.to_revoke:  # else the record is an earlier order's
            await self.open_orders.discard(record)
        raise OrderCancelled(order.cancel_message)

    async def cancel(self, id: CertificateId, message: str = "the order was cancelled on request") -> None:
        """Cancel a certificate's running order, and wait for its cleanup. Raises Conflict, Unavailable."""
        jobs = self.deps.jobs
        with trio.move_on_after(_START_TIMEOUT_SECONDS):
            while jobs.is_running(id.key) and id.key not in self._running:  # noqa: ASYNC110 either may change
                await trio.sleep(_START_POLL_SECONDS)
        order = self._running.get(id.key)
        if order is None:
            raise Conflict(
                f"nothing was cancelled, because {shorten_id(id.key)} has no running order: check its latest order"
            )
        timeout_error = OutcomeUnknown(
            f"the order of {shorten_id(id.key)} has not ended yet: check the certificate's latest order"
        )
        with raise_on_timeout(_CLEANUP_TIMEOUT_SECONDS, timeout_error):
            await _cancel_and_wait(order, message)

    async def cancel_waiting_orders(self, person: Person) -> list[CertificateId]:
        """Cancel a person's orders that wait for a host, and return their certificates. Raises Unavailable."""
        await self.deps.jobs.wait_until_admitted()
        message = (
            f"the order was cancelled, because its requester '{person.name}' has lost access: repeat the request if "
            "you still want the change"
        )
        cancelled = []
        for key in tuple(self.open_orders.records):
            record = self.open_orders.records.get(key)
            if record is None or record.csr:
                continue
            if person.has_actor_name(format_actor_name(record.origin.actor, record.origin.purpose)):
                with suppress(Conflict):  # the order has just ended, or has reached the CA
                    await self.cancel(record.certificate.id, message)
                    cancelled.append(record.certificate.id)
        return cancelled

    async def clean_up_deleted_credentials(self, name: str) -> None:
        """Cancel the orders that use deleted DNS credentials, and remove the TXT records of the credentials.

        The administrator may revoke the key at the provider next. Failed removals are retried in the background.
        """

        async def cancel_order(order: ActiveOrder) -> None:
            with suppress(AcmeManagerError):  # an order that is past its validation needs no credentials
                await _cancel_and_wait(order, f"the order was cancelled, because DNS credentials '{name}' were deleted")

        orders = [
            order
            for order in self._running.values()
            if any(trace.get("credentials") == name for trace in order.record.order.traces)
        ]
        with trio.move_on_after(_CLEANUP_TIMEOUT_SECONDS), suppress(AcmeManagerError):
            await map_concurrently(cancel_order, orders, max_concurrency=max(1, len(orders)))
            await self.orphaned_txt_records.remove_records_of_credentials(name)


async def _cancel_and_wait(order: ActiveOrder, message: str) -> None:
    if not await order.try_cancel(message):
        raise Conflict(
            f"the order of {shorten_id(order.job.key)} was not cancelled, because the CA may already be issuing the "
            "certificate: wait for the result, and revoke the certificate if you don't want it"
        )
    await order.job.ended.wait()
    with suppress(OrderCancelled):
        await order.job.wait_for_result()
