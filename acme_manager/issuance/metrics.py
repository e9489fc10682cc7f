"""Metrics about CAs."""

from __future__ import annotations

from functools import partial
from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from acme_manager.observability.metrics import from_zero

_OUTCOMES = ("issued", "failed", "rate_limited", "unavailable", "cancelled")


class IssuanceMetrics:
    """All metrics of this package. `issuer` is the name in the configuration."""

    def __init__(self, registry: CollectorRegistry) -> None:
        counter, by = partial(Counter, registry=registry), ["issuer"]
        # The status is that of HTTP, or `error` without a response.
        self.requests = counter(
            "acme_manager_issuer_requests",
            "HTTP requests sent to the CA, by issuer and response status",
            [*by, "status"],
        )
        self.orders = counter(
            "acme_manager_issuer_orders", "Finished certificate orders, by issuer and outcome", [*by, "outcome"]
        )
        self.in_flight = Gauge(
            "acme_manager_issuer_orders_in_flight", "Certificate orders in progress, by issuer", by, registry=registry
        )
        self.duration = Histogram(
            "acme_manager_issuer_order_duration_seconds",
            "Time from placing an order to receiving its certificate",
            by,
            registry=registry,
            buckets=(0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300),
        )
        told = (
            "Certificates that a CA sent without the intermediate certificate or without Certificate Transparency "
            "timestamps (SCTs)"
        )
        self.incomplete = counter("acme_manager_issuer_incomplete_chains", told, by)

    @classmethod
    def on(cls, registry: CollectorRegistry) -> IssuanceMetrics:
        """Return the metrics of a registry, which are created at the first call."""
        if registry not in _made:
            _made[registry] = cls(registry)
        return _made[registry]

    def begin(self, issuer: str) -> None:
        """Have the counters of an issuer start at 0."""
        from_zero(self.incomplete, [issuer])
        from_zero(self.orders, [issuer], _OUTCOMES)

    def forget(self, issuer: str) -> None:
        """Remove the metrics of an issuer that is no longer configured."""
        for metric in (self.requests, self.orders, self.in_flight, self.duration, self.incomplete):
            metric.remove_by_labels({"issuer": issuer})

    def seconds_per_order(self, issuer: str) -> float | None:
        """Return the mean duration of successful orders, or None before the first."""
        samples = (one for metric in self.duration.collect() for one in metric.samples)
        sums = {one.name.rpartition("_")[2]: one.value for one in samples if one.labels.get("issuer") == issuer}
        return sums["sum"] / sums["count"] if sums.get("count") else None


_made: WeakKeyDictionary[CollectorRegistry, IssuanceMetrics] = WeakKeyDictionary()
