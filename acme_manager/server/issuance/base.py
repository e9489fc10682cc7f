"""The base class of all issuers: limits concurrent orders and records their metrics."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio
from cryptography import x509
from typing_extensions import override

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import IssuanceFailed, IssuerRateLimited, Unavailable
from acme_manager.common.ports.issuance import Issuer, OrderSlot, TrustBundle
from acme_manager.domain.limits.ca_rate_limits import INITIAL_CONCURRENT_ORDERS, MAX_CONCURRENT_ORDERS
from acme_manager.domain.orders.order import CaOrder
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.rate_limiter import AdaptiveOrderConcurrency


class ConcurrencyLimitedIssuer(Issuer):
    """Base class for issuers with an adaptive limit on concurrent orders; see `ports.Issuer`.

    `count_queued_requests` returns how many requests to the CA are waiting for a connection.
    """

    def __init__(
        self, config: IssuerConfig, metrics: IssuanceMetrics, count_queued_requests: Callable[[], int] = lambda: 0
    ) -> None:
        self.config = config
        self._metrics = metrics
        self._count_queued_requests = count_queued_requests
        limit = config.max_orders
        self._concurrency = AdaptiveOrderConcurrency(
            max_limit=limit or MAX_CONCURRENT_ORDERS, limit=limit or INITIAL_CONCURRENT_ORDERS
        )
        self._slots = trio.CapacityLimiter(self._concurrency.limit)
        self._reserved_orders: dict[str, trio.Event] = {}  # orders that still need a CSR, by URL; set on release
        metrics.initialize_counters(config.name)

    @property
    @override
    def max_concurrent_orders(self) -> int:
        return self._concurrency.limit

    @override
    @asynccontextmanager
    async def acquire_order_slot(self) -> AsyncIterator[OrderSlot]:
        borrower = object()  # not the task, because another task may leave the block
        await self._slots.acquire_on_behalf_of(borrower)
        try:
            started_at = trio.current_time()
            slot = OrderSlot()
            yield slot
            all_slots_busy = self._slots.available_tokens <= 0
            self._concurrency.record_successful_order(
                trio.current_time() - started_at - slot.excluded_seconds,
                all_slots_busy=all_slots_busy,
                queued_requests=self._count_queued_requests(),
            )
            self._slots.total_tokens = self._concurrency.limit
        finally:
            self._slots.release_on_behalf_of(borrower)

    @override
    @contextmanager
    def reserve_order(self, order: CaOrder) -> Iterator[None]:
        released = trio.Event()
        self._reserved_orders[order.url] = released
        try:
            yield
        finally:
            del self._reserved_orders[order.url]
            released.set()

    @override
    def is_order_awaited(self, order: CaOrder) -> bool:
        return self._reserved_orders[order.url].statistics().tasks_waiting > 0

    @override
    async def fetch_trust_bundle(self) -> TrustBundle | None:
        return None

    def _parse_leaf_certificate(self, certificate: str) -> x509.Certificate:
        """Parse the first certificate in a PEM text. Raises IssuanceFailed."""
        try:
            return x509.load_pem_x509_certificate(certificate.encode())
        except ValueError as error:
            raise IssuanceFailed(
                f"issuer '{self.config.name}': the data is not a certificate in PEM format: {error}"
            ) from error

    @override
    @contextmanager
    def count_order_outcome(self) -> Iterator[None]:
        name = self.config.name
        started_at = trio.current_time()
        outcome = "cancelled"
        with self._metrics.in_flight.labels(name).track_inprogress():
            try:
                yield
                outcome = "issued"
                self._metrics.duration.labels(name).observe(trio.current_time() - started_at)
            except IssuerRateLimited:
                outcome = "rate_limited"
                raise
            except Unavailable:
                outcome = "unavailable"
                self._concurrency.record_overload()
                self._slots.total_tokens = self._concurrency.limit
                raise
            except Exception:
                outcome = "failed"
                raise
            finally:
                self._metrics.orders.labels(name, outcome).inc()
