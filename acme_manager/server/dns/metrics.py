"""Prometheus metrics of TXT record changes and DNS propagation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import trio
from prometheus_client import CollectorRegistry, Counter, Histogram

from acme_manager.common.observability.metrics import initialize_counter_labels

_DURATION_BUCKETS_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300)


class DnsMetrics:
    """The metrics of TXT record changes and propagation.

    Labels: `provider` is as in `dns_challenge`, `action` is put or remove, and `outcome` is ok or failed.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        counter = partial(Counter, registry=registry)
        histogram = partial(Histogram, registry=registry, buckets=_DURATION_BUCKETS_SECONDS)
        help_text = "TXT records written and removed for dns-01 challenges."
        self.changes = counter("acme_manager_dns_record_changes_total", help_text, ["provider", "action", "outcome"])
        help_text = "Time a DNS provider took to write or remove one record."
        self.change_seconds = histogram("acme_manager_dns_record_change_seconds", help_text, ["provider", "action"])
        help_text = (
            "Time from writing the last TXT record of an order until every queried name server returned all of its "
            "records."
        )
        self.propagation_seconds = histogram("acme_manager_dns_propagation_seconds", help_text, ["provider", "outcome"])
        help_text = "TXT records that could not be removed after a validation."
        self.left_behind = counter("acme_manager_dns_records_left_behind_total", help_text, ["provider"])
        help_text = "Leftover TXT records that were removed by a later cleanup."
        self.removed_later = counter("acme_manager_dns_records_removed_later_total", help_text, ["provider"])

    def initialize_provider_counters(self, provider: str) -> None:
        """Start the counters of a provider at 0."""
        initialize_counter_labels(self.changes, [provider], ("put", "remove"), ("ok", "failed"))
        for counter in (self.left_behind, self.removed_later):
            initialize_counter_labels(counter, [provider])

    @contextmanager
    def measure_record_change(self, provider: str, action: str) -> Iterator[None]:
        """Count and time a change to one record."""
        start_time = trio.current_time()
        outcome = "failed"
        try:
            yield
            outcome = "ok"
        finally:
            self.changes.labels(provider, action, outcome).inc()
            self.change_seconds.labels(provider, action).observe(trio.current_time() - start_time)
