"""The metrics of embedded storage. Every server has the families, and series only if it has such storage."""

from __future__ import annotations

from functools import partial

from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.common.observability.metrics import initialize_counter_labels

_PREFIX = "acme_manager_embedded_storage"


class EmbeddedMetrics:
    """Metrics of this node's OpenBao, by the path of its folder."""

    def __init__(self, registry: CollectorRegistry) -> None:
        gauge = partial(Gauge, registry=registry)
        counter = partial(Counter, registry=registry)
        self.up = gauge(f"{_PREFIX}_up", "1 if this node's embedded storage (OpenBao) responds, otherwise 0", ["path"])
        self.restarts = counter(
            f"{_PREFIX}_restarts", "Restarts of embedded storage (OpenBao) after it exited or hung", ["path"]
        )
        self.free = gauge(f"{_PREFIX}_free_bytes", "Free space on the disk of embedded storage", ["path"])
        self.tolerance = gauge(
            f"{_PREFIX}_failure_tolerance", "Number of storage nodes that can fail before writes stop", ["path"]
        )
        help_text = "Times that this node handed storage leadership to another node, by reason: clock or disk"
        self.handovers = counter(f"{_PREFIX}_handovers", help_text, ["path", "reason"])
        name = "last_snapshot_timestamp_seconds"
        help_text = "Unix time of the latest scheduled snapshot of embedded storage"
        self.snapshot = gauge(f"{_PREFIX}_{name}", help_text, ["path"])

    def initialize_counters(self, path: str) -> None:
        """Create the series of the counters with the value 0."""
        initialize_counter_labels(self.restarts, [path])
        initialize_counter_labels(self.handovers, [path], ("clock", "disk"))
