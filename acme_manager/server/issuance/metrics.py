"""Prometheus metrics for requests and orders sent to CAs."""

from __future__ import annotations

from functools import partial
from weakref import WeakKeyDictionary

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from acme_manager.common.observability.metrics import initialize_counter_labels

_OUTCOMES = ("issued", "failed", "rate_limited", "unavailable", "cancelled")


class IssuanceMetrics:
    """The metrics of this package. The label `issuer` is the issuer's name in the configuration."""

    def __init__(self, registry: CollectorRegistry) -> None:
        counter = partial(Counter, registry=registry)
        labels = ["issuer"]
        # `status` is the HTTP status, or `error` if there was no response.
        self.requests = counter(
            "acme_manager_issuer_requests",
            "HTTP requests sent to the CA, by issuer and response status",
            [*labels, "status"],
        )
        self.orders = counter(
            "acme_manager_issuer_orders", "Finished certificate orders, by issuer and outcome", [*labels, "outcome"]
        )
        self.in_flight = Gauge(
            "acme_manager_issuer_orders_in_flight",
            "Certificate orders in progress, by issuer",
            labels,
            registry=registry,
        )
        self.duration = Histogram(
            "acme_manager_issuer_order_duration_seconds",
            "Time from placing an order to receiving its certificate",
            labels,
            registry=registry,
            buckets=(0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300),
        )
        help_text = (
            "Certificates that a CA sent without the intermediate certificate or without Certificate Transparency "
            "timestamps (SCTs)"
        )
        self.incomplete = counter("acme_manager_issuer_incomplete_chains", help_text, labels)

    @classmethod
    def for_registry(cls, registry: CollectorRegistry) -> IssuanceMetrics:
        """Return the metrics of a registry, creating them at the first call."""
        if registry not in _metrics_by_registry:
            _metrics_by_registry[registry] = cls(registry)
        return _metrics_by_registry[registry]

    def initialize_counters(self, issuer: str) -> None:
        """Export an issuer's counters with the value 0."""
        initialize_counter_labels(self.incomplete, [issuer])
        initialize_counter_labels(self.orders, [issuer], _OUTCOMES)

    def remove_issuer_metrics(self, issuer: str) -> None:
        """Remove the metrics of an issuer that is no longer configured."""
        for metric in (self.requests, self.orders, self.in_flight, self.duration, self.incomplete):
            metric.remove_by_labels({"issuer": issuer})

    def get_mean_order_seconds(self, issuer: str) -> float | None:
        """Return the mean duration of successful orders, or None before the first."""
        samples = (sample for metric in self.duration.collect() for sample in metric.samples)
        sums = {
            sample.name.rpartition("_")[2]: sample.value for sample in samples if sample.labels.get("issuer") == issuer
        }
        return sums["sum"] / sums["count"] if sums.get("count") else None


_metrics_by_registry: WeakKeyDictionary[CollectorRegistry, IssuanceMetrics] = WeakKeyDictionary()
