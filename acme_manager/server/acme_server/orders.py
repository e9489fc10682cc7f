"""Keeps the orders of ACME clients in the shared map, so that any node can return an order or wait for its result.

The map exists as long as any node runs. After all nodes have stopped, a certificate still names its order.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, suppress

import trio
from msgspec.json import encode
from msgspec.structs import replace
from typing_extensions import override

from acme_manager.common.errors import Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort, has_responsive_leader
from acme_manager.common.util.concurrency import ChangeWaiters, wait_for_condition
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server.records import AcmeOrder, AcmeOrderStatus, reconstruct_order_from_certificate
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import (
    LazyCertificateIndex,
    NodeAttribute,
    ReplicatedTable,
    SharedMapRecords,
)


class AcmeOrderTable(ReplicatedTable[AcmeOrder]):
    """This node's copy of all orders of ACME clients. Subscribe to it before use; only the leader writes."""

    def __init__(self, ring: ClusterPort, state: ClusterState, clock: Clock) -> None:
        super().__init__(SharedMapRecords(ring, "acme-order/", AcmeOrder))  # by ID
        self._ring = ring
        self._state = state
        self._clock = clock
        self.add_listener(self._on_order_changed)
        # Each node publishes the IDs of the held-back orders whose clients are waiting at that node.
        self._waiting_clients_attribute = NodeAttribute(ring, "acme-clients")
        self._certificates_by_order = LazyCertificateIndex(
            state.certificates, lambda certificate: (certificate.acme_order,) if certificate.acme_order else ()
        )
        self._waits = ChangeWaiters[str]()  # for the next change of an order
        self.close_when = self._waits.close_on_shutdown  # clients then ask another node
        self._accepted_order_ids: set[str] = set()  # accepted in this node's current term, and still processing
        self._awaited_order_ids: set[str] = set()  # as published by this node
        self.reported_failures: set[str] = set()  # IDs of the orders whose error this node has sent as a response

    @override
    def subscribed(self) -> AbstractContextManager[None]:
        """Keep the copy up to date while the block runs."""
        self._waiting_clients_attribute.publish(b"[]")
        return super().subscribed()

    @property
    def may_be_incomplete(self) -> bool:
        """Whether an order that this node lacks may exist at other nodes: this node has no leader, or is stopping."""
        return self._waits.closed or not has_responsive_leader(self._ring)

    async def look_up_order(self, order_id: str) -> AcmeOrder | None:
        """Return an order from the shared map, or rebuilt from the certificate that names it; otherwise None."""
        certificate = None if self.get(order_id) else await self._certificates_by_order.get_latest(order_id)
        if certificate is None or self.get(order_id):
            return self.get(order_id)
        order = reconstruct_order_from_certificate(certificate, self._clock.now())
        return order if order.expires_at > to_unix_milliseconds(self._clock.certainly_passed_time()) else None

    async def wait_for_order(self, order_id: str, timeout: float) -> AcmeOrder | None:
        """Return an order if it exists, or reaches this node within `timeout` seconds; otherwise None."""
        with trio.move_on_after(timeout):
            order = await self.look_up_order(order_id)
            while order is None and not self._waits.closed:
                await self._waits.wait_for_change(order_id)
                order = await self.look_up_order(order_id)
            return order
        return None

    async def wait_for_order_change(self, order_id: str, timeout: float) -> None:
        """Wait until an order changes on this node, or for `timeout` seconds."""
        with trio.move_on_after(timeout):
            await self._waits.wait_for_change(order_id)

    async def restore_missing_orders(self, in_progress: Iterable[Certificate]) -> None:
        """Add the missing orders of certificates that are being issued. Runs on the leader.

        Raises NotLeader, NoQuorum.
        """
        for certificate in in_progress:
            if await self.look_up_order(certificate.acme_order) is None:
                self.publish_order(reconstruct_order_from_certificate(certificate, self._clock.now()))

    def list_account_orders(self, account_id: str) -> list[AcmeOrder]:
        """Return the orders of an account, newest first."""
        orders = [order for order in self.records() if order.account == account_id]
        return sorted(orders, key=lambda order: order.created_at, reverse=True)

    def find_order_by_serial(self, serial: str) -> AcmeOrder | None:
        """Return the order that produced the certificate with this serial number, if the shared map has it."""
        return next((order for order in self.records() if order.serial == serial), None)

    def is_superseded(self, order: AcmeOrder) -> bool:
        """Return whether a later order for the same certificate, with a different key, has superseded an order."""
        certificate = self._state.certificates.get(order.certificate)
        if certificate is not None and certificate.acme_order == order.id:
            return False
        others = (other for other in self.records() if other.certificate == order.certificate)
        return any(other.finalized_at > order.finalized_at and other.content != order.content for other in others)

    def accept_finalized_order(self, order: AcmeOrder) -> None:
        """Start processing an order whose client is connected. Runs on the leader. Raises NotLeader, NoQuorum."""
        self._accepted_order_ids.add(order.id)
        self.publish_order(order)

    def forget_accepted_orders(self) -> None:
        """Stop assuming that the clients of accepted orders are connected, because this node's term has ended."""
        self._accepted_order_ids.clear()

    def has_lost_client(self, order_id: str) -> bool:
        """Return whether an order's client waits at no node, because it was connected to a leader that died.

        Runs on the leader. The nodes are asked through the shared map, so the result may change within a second, or
        when the client comes back.
        """
        if order_id in self._accepted_order_ids:
            return False
        order = self.get(order_id)
        if order is not None and not order.csr_withheld:
            with suppress(Unavailable):
                self.publish_order(replace(order, csr_withheld=True))
        # A node without a report may have the client.
        return all(
            report is not None and order_id.encode() not in report for report in self._get_waiting_client_reports()
        )

    async def wait_for_client(self, order_id: str, timeout: float) -> bool:
        """Return whether an order's client is polling for it, or starts to within `timeout` seconds.

        Runs on the leader. Raises NotLeader, NoQuorum.
        """
        order = self.get(order_id)
        if order is None:
            return False
        if not order.csr_withheld:
            self.publish_order(replace(order, csr_withheld=True))  # makes the client's node report the client
        return await wait_for_condition(
            lambda: any(
                report is not None and order_id.encode() in report for report in self._get_waiting_client_reports()
            ),
            self._waiting_clients_attribute.watch_changes,
            timeout,
        )

    def _get_waiting_client_reports(self) -> Sequence[bytes | None]:
        """Return each active node's JSON list of the orders whose clients are waiting at that node."""
        return [
            self._waiting_clients_attribute.value_of_node(member["name"])
            for member in self._ring.describe_members()
            if member["state"] == "ACTIVE"
        ]

    async def wait_until_processed(self, order: AcmeOrder, timeout: float) -> AcmeOrder:
        """Return an order once it is no longer processing, or in its current state after `timeout` seconds."""
        with trio.move_on_after(timeout):
            while True:
                order = self.get(order.id) or order
                if order.status is not AcmeOrderStatus.PROCESSING or self._waits.closed:
                    break
                # The leader asks whether the client is here.
                if order.csr_withheld and order.id not in self._awaited_order_ids:
                    awaited_orders = filter(None, map(self.get, self._awaited_order_ids))
                    still_processing = {
                        other.id for other in awaited_orders if other.status is AcmeOrderStatus.PROCESSING
                    }
                    self._awaited_order_ids = still_processing | {order.id}
                    self._waiting_clients_attribute.publish(encode(sorted(self._awaited_order_ids)))
                await self._waits.wait_for_change(order.id)
        return order

    def publish_order(self, order: AcmeOrder) -> None:
        """Add or replace an order in the shared map. Runs on the leader. Raises NotLeader, NoQuorum."""
        self.entries.put(order.id, order)

    def remove_expired_orders(self) -> None:
        """Remove expired orders. Runs on the leader. Raises NotLeader, NoQuorum."""
        now = to_unix_milliseconds(self._clock.certainly_passed_time())
        for order in self.records():
            if order.expires_at <= now:
                self.entries.remove(order.id)

    def _on_order_changed(self, order_id: str) -> None:
        order = self.get(order_id)
        if order is None or order.status is not AcmeOrderStatus.PROCESSING:
            self._accepted_order_ids.discard(order_id)
        if order is None:
            self.reported_failures.discard(order_id)
        self._waits.notify_change(order_id)
