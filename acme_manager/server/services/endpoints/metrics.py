"""The gauges of monitored endpoints. No label has an address, because `/metrics` needs no login."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from acme_manager.domain.health.health import HealthLevel
from acme_manager.server.services.endpoints.registry import EndpointRegistry


class EndpointMetrics(Collector):
    """Counts the endpoints at each scrape."""

    def __init__(self, registry: EndpointRegistry) -> None:
        self._registry = registry

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the number of endpoints at each health level."""
        counts = Counter(status.health.level for status in self._registry.iter_all_statuses())
        family = GaugeMetricFamily(
            "acme_manager_endpoints", "Number of monitored endpoints at each health level", labels=["level"]
        )
        for level in HealthLevel:
            family.add_metric([level.value], counts[level])
        yield family
