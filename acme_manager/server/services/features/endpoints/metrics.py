"""The gauges of monitored endpoints. No label has an address, because `/metrics` needs no login."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from acme_manager.domain.health.health import HealthLevel
from acme_manager.server.services.features.endpoints.automatic import AutomaticEndpointUpdater
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry


class EndpointMetrics(Collector):
    """Counts the endpoints at each scrape."""

    def __init__(self, registry: EndpointRegistry, updater: AutomaticEndpointUpdater) -> None:
        self._registry = registry
        self._updater = updater

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the number of endpoints at each health level, and of automatic endpoints in each state."""
        counts = Counter[HealthLevel]()
        automatic_counts = {"active": 0, "host_only": 0, "over_limit": self._updater.over_limit_count}
        for status in self._registry.iter_all_statuses():
            if status.is_checked_only_on_host:
                automatic_counts["host_only"] += 1
                continue
            counts[status.health.level] += 1
            if status.endpoint.is_automatic:
                automatic_counts["active"] += 1
        family = GaugeMetricFamily(
            "acme_manager_endpoints", "Number of monitored endpoints at each health level", labels=["level"]
        )
        for level in HealthLevel:
            family.add_metric([level.value], counts[level])
        yield family
        automatic = GaugeMetricFamily(
            "acme_manager_automatic_endpoints",
            "Number of sites that agents have verified: active after a valid handshake by the server, host_only until "
            "then, or over_limit without an endpoint (counted by the leader)",
            labels=["state"],
        )
        for state, count in automatic_counts.items():
            automatic.add_metric([state], count)
        yield automatic
