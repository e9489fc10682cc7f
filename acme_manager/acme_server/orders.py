"""The orders of ACME clients, in the shared map: any node shows them, and waits for their end.

The map lasts as long as any node runs. After all have stopped, a certificate still names the order that it is from.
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
    """This node's copy of all orders. Enter `following` before use; only the leader writes."""

    def __init__(self, ring: RingPort, state: State, clock: Clock) -> None:
        super().__init__(Entries(ring, "acme-order/", AcmeOrder))  # by ID
        self._ring, self._state, self._clock = ring, state, clock
        self.tell_always(self._changed)
        self._client_fact = Fact(ring, "acme-clients")  # the orders that are kept back, and whose clients a node has
        self._certificates = Index(state.certificates, lambda one: (one.acme_order,) if one.acme_order else ())
        self._waits = Waits[str]()  # for the next change of an order
        self.close_when = self._waits.close_when  # then clients ask another node
        self._accepted: set[str] = set()  # by this process, as the leader, and not ended
        self._clients: set[str] = set()  # as in the fact

    @override
    def following(self) -> AbstractContextManager[None]:
        """Keep the copy up to date while the block runs."""
        self._client_fact.tell(b"[]")
        return super().following()

    async def look_up(self, id: str) -> AcmeOrder | None:
        """Return an order, if the shared map has it, or a certificate names it."""
        certificate = None if self.get(id) else await self._certificates.get(id)
        if certificate is None or self.get(id):
            return self.get(id)
        order = order_of(certificate, self._clock.now())
        return order if order.expires_at > milliseconds(self._clock.passed()) else None

    async def find(self, id: str, within: float) -> AcmeOrder | None:
        """Return an order, if it is there, or reaches this node within some seconds."""
        with trio.move_on_after(within):
            while (found := await self.look_up(id)) is None and not self._waits.closed:
                await self._waits.for_change(id)
            return found
        return None

    async def news_of(self, id: str, within: float) -> None:
        """Return when an order has changed here, or after that many seconds."""
        with trio.move_on_after(within):
            await self._waits.for_change(id)

    async def restore(self, under_way: Iterable[Certificate]) -> None:
        """As the leader, add the orders of certificates that are under way. Raises NotLeader, NoQuorum."""
        for certificate in under_way:
            if await self.look_up(certificate.acme_order) is None:
                self.share(order_of(certificate, self._clock.now()))

    def of_account(self, account: str) -> list[AcmeOrder]:
        """Return the orders of an account, newest first."""
        found = [order for order in self.records() if order.account == account]
        return sorted(found, key=lambda order: order.created_at, reverse=True)

    def with_serial(self, serial: str) -> AcmeOrder | None:
        """Return the order that has yielded the certificate with that serial number, if the shared map has it."""
        return next((order for order in self.records() if order.serial == serial), None)

    def is_outdated(self, order: AcmeOrder) -> bool:
        """Return whether a later order for the same certificate, with another key, has taken an order's place."""
        present = self._state.certificates.get(order.certificate)
        if present is not None and present.acme_order == order.id:
            return False
        others = (one for one in self.records() if one.certificate == order.certificate)
        return any(one.finalized_at > order.finalized_at and one.content != order.content for one in others)

    def accept(self, order: AcmeOrder) -> None:
        """As the leader, begin to process an order, whose client is there. Raises NotLeader, NoQuorum."""
        self._accepted.add(order.id)
        self.share(order)

    def is_lost(self, id: str) -> bool:
        """As the leader, return whether no node has the client of an order: it was at the last leader, which is dead.

        The nodes are asked through the shared map, so this may change within a second, or when the client comes back.
        """
        if id in self._accepted:
            return False
        order = self.get(id)
        if order is not None and not order.kept_back:
            with suppress(Unavailable):
                self.share(replace(order, kept_back=True))
        return all(one is not None and id.encode() not in one for one in self._told())  # None: of an older release

    async def is_awaited(self, id: str, within: float) -> bool:
        """As the leader, return whether the client of an order asks for it, or does within some seconds.

        Raises NotLeader, NoQuorum.
        """
        order = self.get(id)
        if order is None:
            return False
        if not order.kept_back:
            self.share(replace(order, kept_back=True))  # so that the node that has the client says so
        return await arrives(
            lambda: any(one is not None and id.encode() in one for one in self._told()),
            self._client_fact.watched_by,
            within,
        )

    def _told(self) -> Sequence[bytes | None]:
        """Return what the nodes say about the clients that they have."""
        return [self._client_fact.of(one["name"]) for one in self._ring.members() if one["state"] == "ACTIVE"]

    async def ended(self, order: AcmeOrder, within: float) -> AcmeOrder:
        """Return an order once it is no longer processed, or as it is after that many seconds."""
        with trio.move_on_after(within):
            while (order := self.get(order.id) or order).status is OrderStatus.PROCESSING and not self._waits.closed:
                if order.kept_back and order.id not in self._clients:  # the leader asks whether its client is here
                    known = filter(None, map(self.get, self._clients))
                    self._clients = {one.id for one in known if one.status is OrderStatus.PROCESSING} | {order.id}
                    self._client_fact.tell(encode(sorted(self._clients)))
                await self._waits.for_change(order.id)
        return order

    def share(self, order: AcmeOrder) -> None:
        """As the leader, add or replace an order. Raises NotLeader, NoQuorum."""
        self.entries.put(order.id, order)

    def forget_old(self) -> None:
        """As the leader, remove orders that are over. Raises NotLeader, NoQuorum."""
        passed = milliseconds(self._clock.passed())
        for order in self.records():
            if order.expires_at <= passed:
                self.entries.remove(order.id)

    def _changed(self, id: str) -> None:
        order = self.get(id)
        if order is None or order.status is not OrderStatus.PROCESSING:
            self._accepted.discard(id)
        self._waits.wake(id)
