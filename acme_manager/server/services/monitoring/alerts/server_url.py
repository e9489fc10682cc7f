"""The URL of this server for links in notifications and in Prometheus alerts."""

from __future__ import annotations

from collections.abc import Iterator

import attrs
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector
from typing_extensions import override

from acme_manager.common.ports.cluster import Cluster
from acme_manager.server.services.settings import Settings


def server_url(settings: Settings, cluster: Cluster) -> str:
    """Return `ui.external_url`, or else this node's URL with the server's name; empty if neither is known."""
    advertised = (
        str(node["url"]) for node in cluster.describe_members() if node["name"] == cluster.name and node.get("url")
    )
    return settings.config.ui.external_url or settings.config.tls.apply_server_name(next(advertised, ""))


@attrs.frozen(eq=False, repr=False)
class ManualUrlMetric(Collector):
    """Exports where this node serves the manual. The rules in config/alerts.yml build `runbook_url` from it."""

    _settings: Settings
    _cluster: Cluster

    @override
    def collect(self) -> Iterator[GaugeMetricFamily]:
        family = GaugeMetricFamily(
            "acme_manager_manual_info",
            "Always 1. The label url is where this node serves the manual; the alert rules link to it",
            labels=["url"],
        )
        url = server_url(self._settings, self._cluster)
        if url:
            family.add_metric([f"{url}/ui/manual"], 1)
        yield family
