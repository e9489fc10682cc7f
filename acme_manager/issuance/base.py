"""What all kinds of CAs have in common: how many orders they work on at once, and what is counted of them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio
from cryptography import x509
from typing_extensions import override

from acme_manager.config.model import IssuerConfig
from acme_manager.domain.order import CaOrder
from acme_manager.domain.rate_limits import FEW_ORDERS, MOST_ORDERS
from acme_manager.errors import IssuanceFailed, IssuerRateLimited, Unavailable
from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.issuance.rate_limiter import OrdersAtOnce
from acme_manager.ports.issuance import Issuer, Trust


class PacedIssuer(Issuer):
    """See ports.Issuer. `waiting` returns how many requests to the CA wait for others."""

    def __init__(self, config: IssuerConfig, metrics: IssuanceMetrics, waiting: Callable[[], int] = lambda: 0) -> None:
        self.config, self._metrics, self._waiting = config, metrics, waiting
        limit = config.max_orders
        self._orders_at_once = OrdersAtOnce(most=limit or MOST_ORDERS, number=limit or FEW_ORDERS)
        self._slots = trio.CapacityLimiter(self._orders_at_once.number)
        self._in_use: dict[str, trio.Event] = {}  # orders that still need a CSR, by URL; set once they have it
        metrics.begin(config.name)

    @property
    @override
    def at_once(self) -> int:
        return self._orders_at_once.number

    @override
    @asynccontextmanager
    async def slot(self) -> AsyncIterator[None]:
        order = object()  # not the task: another one may leave the block
        await self._slots.acquire_on_behalf_of(order)
        try:
            began = trio.current_time()
            yield
            full = self._slots.available_tokens <= 0
            self._orders_at_once.done(trio.current_time() - began, full=full, waiting=self._waiting())
            self._slots.total_tokens = self._orders_at_once.number
        finally:
            self._slots.release_on_behalf_of(order)

    @override
    @contextmanager
    def reserve(self, order: CaOrder) -> Iterator[None]:
        ended = self._in_use[order.url] = trio.Event()
        try:
            yield
        finally:
            del self._in_use[order.url]
            ended.set()

    @override
    def is_awaited(self, order: CaOrder) -> bool:
        return self._in_use[order.url].statistics().tasks_waiting > 0

    @override
    async def trust(self) -> Trust | None:
        return None

    def _leaf(self, certificate: str) -> x509.Certificate:
        """Read the first certificate in a PEM text. Raises IssuanceFailed."""
        try:
            return x509.load_pem_x509_certificate(certificate.encode())
        except ValueError as error:
            raise IssuanceFailed(
                f"issuer '{self.config.name}': the data is not a certificate in PEM format: {error}"
            ) from error

    @override
    @contextmanager
    def counted(self) -> Iterator[None]:
        name, started = self.config.name, trio.current_time()
        outcome = "cancelled"
        with self._metrics.in_flight.labels(name).track_inprogress():
            try:
                yield
                outcome = "issued"
                self._metrics.duration.labels(name).observe(trio.current_time() - started)
            except IssuerRateLimited:
                outcome = "rate_limited"
                raise
            except Unavailable:
                outcome = "unavailable"
                self._orders_at_once.refused()
                self._slots.total_tokens = self._orders_at_once.number
                raise
            except Exception:
                outcome = "failed"
                raise
            finally:
                self._metrics.orders.labels(name, outcome).inc()
