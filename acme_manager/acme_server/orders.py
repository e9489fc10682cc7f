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

from acme_manager.acme_server.records import AcmeOrder, OrderStatus, order_of
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.times import milliseconds
from acme_manager.errors import Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import RingPort
from acme_manager.services.state.state import State
from acme_manager.services.state.tables import Entries, Fact, Index, SharedTable
from acme_manager.util.concurrency import Waits, arrives


class AcmeOrders(SharedTable[AcmeOrder]):
    """This node's copy of all orders of ACME clients. Subscribe to it before use; only the leader writes."""

    def __init__(self, ring: RingPort, state: State, clock: Clock) -> None:
        super().__init__(Entries(ring, "acme-order/", AcmeOrder))  # by ID
        self._ring = ring
        self._state = state
        self._clock = clock
        self.tell_always(self._changed)
        # Each node publishes the IDs of the held-back orders whose clients are waiting at that node.
        self._client_fact = Fact(ring, "acme-clients")
        self._certificates = Index(
            state.certificates, lambda certificate: (certificate.acme_order,) if certificate.acme_order else ()
        )
        self._waits = Waits[str]()  # for the next change of an order
        self.close_when = self._waits.close_when  # clients then ask another node
        self._accepted: set[str] = set()  # accepted by this process as leader, and still processing
        self._clients: set[str] = set()  # as published by this node

    @override
    def following(self) -> AbstractContextManager[None]:
        """Keep the copy up to date while the block runs."""
        self._client_fact.tell(b"[]")
        return super().following()

    async def look_up(self, id: str) -> AcmeOrder | None:
        """Return an order from the shared map, or rebuilt from the certificate that names it; otherwise None."""
        certificate = None if self.get(id) else await self._certificates.get(id)
        if certificate is None or self.get(id):
            return self.get(id)
        order = order_of(certificate, self._clock.now())
        return order if order.expires_at > milliseconds(self._clock.passed()) else None

    async def find(self, id: str, within: float) -> AcmeOrder | None:
        """Return an order if it exists, or reaches this node within `timeout` seconds; otherwise None."""
        with trio.move_on_after(within):
            order = await self.look_up(id)
            while order is None and not self._waits.closed:
                await self._waits.for_change(id)
                order = await self.look_up(id)
            return order
        return None

    async def news_of(self, id: str, within: float) -> None:
        """Wait until an order changes on this node, or for `timeout` seconds."""
        with trio.move_on_after(within):
            await self._waits.for_change(id)

    async def restore(self, under_way: Iterable[Certificate]) -> None:
        """Add the missing orders of certificates that are being issued. Runs on the leader.

        Raises NotLeader, NoQuorum.
        """
        for certificate in under_way:
            if await self.look_up(certificate.acme_order) is None:
                self.share(order_of(certificate, self._clock.now()))

    def of_account(self, account: str) -> list[AcmeOrder]:
        """Return the orders of an account, newest first."""
        orders = [order for order in self.records() if order.account == account]
        return sorted(orders, key=lambda order: order.created_at, reverse=True)

    def with_serial(self, serial: str) -> AcmeOrder | None:
        """Return the order that produced the certificate with this serial number, if the shared map has it."""
        return next((order for order in self.records() if order.serial == serial), None)

    def is_outdated(self, order: AcmeOrder) -> bool:
        """Return whether a later order for the same certificate, with a different key, has superseded an order."""
        certificate = self._state.certificates.get(order.certificate)
        if certificate is not None and certificate.acme_order == order.id:
            return False
        others = (other for other in self.records() if other.certificate == order.certificate)
        return any(other.finalized_at > order.finalized_at and other.content != order.content for other in others)

    def accept(self, order: AcmeOrder) -> None:
        """Start processing an order whose client is connected. Runs on the leader. Raises NotLeader, NoQuorum."""
        self._accepted.add(order.id)
        self.share(order)

    def is_lost(self, id: str) -> bool:
        """Return whether an order's client waits at no node, because it was connected to a leader that died.

        Runs on the leader. The nodes are asked through the shared map, so the result may change within a second, or
        when the client comes back.
        """
        if id in self._accepted:
            return False
        order = self.get(id)
        if order is not None and not order.kept_back:
            with suppress(Unavailable):
                self.share(replace(order, kept_back=True))
        # A node of an older release reports None, and may have the client.
        return all(report is not None and id.encode() not in report for report in self._told())

    async def is_awaited(self, id: str, within: float) -> bool:
        """Return whether an order's client is polling for it, or starts to within `timeout` seconds.

        Runs on the leader. Raises NotLeader, NoQuorum.
        """
        order = self.get(id)
        if order is None:
            return False
        if not order.kept_back:
            self.share(replace(order, kept_back=True))  # makes the client's node report the client
        return await arrives(
            lambda: any(report is not None and id.encode() in report for report in self._told()),
            self._client_fact.watched_by,
            within,
        )

    def _told(self) -> Sequence[bytes | None]:
        """Return each active node's JSON list of the orders whose clients are waiting at that node."""
        return [self._client_fact.of(member["name"]) for member in self._ring.members() if member["state"] == "ACTIVE"]

    async def ended(self, order: AcmeOrder, within: float) -> AcmeOrder:
        """Return an order once it is no longer processing, or in its current state after `timeout` seconds."""
        with trio.move_on_after(within):
            while True:
                order = self.get(order.id) or order
                if order.status is not OrderStatus.PROCESSING or self._waits.closed:
                    break
                if order.kept_back and order.id not in self._clients:  # the leader asks whether the client is here
                    awaited_orders = filter(None, map(self.get, self._clients))
                    still_processing = {other.id for other in awaited_orders if other.status is OrderStatus.PROCESSING}
                    self._clients = still_processing | {order.id}
                    self._client_fact.tell(encode(sorted(self._clients)))
                await self._waits.for_change(order.id)
        return order

    def share(self, order: AcmeOrder) -> None:
        """Add or replace an order in the shared map. Runs on the leader. Raises NotLeader, NoQuorum."""
        self.entries.put(order.id, order)

    def forget_old(self) -> None:
        """Remove expired orders. Runs on the leader. Raises NotLeader, NoQuorum."""
        now = milliseconds(self._clock.passed())
        for order in self.records():
            if order.expires_at <= now:
                self.entries.remove(order.id)

    def _changed(self, id: str) -> None:
        order = self.get(id)
        if order is None or order.status is not OrderStatus.PROCESSING:
            self._accepted.discard(id)
        self._waits.wake(id)
