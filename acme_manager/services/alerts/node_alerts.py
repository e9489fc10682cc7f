"""Shares the alerts that only a node can detect about itself with the other nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.ports.cluster import ClusterPort
from acme_manager.services.state.tables import NodeAttribute

_log = structlog.get_logger(__name__)


class NodeAlertExchange:
    """Publishes this node's own alerts, and reads those of all nodes."""

    def __init__(self, ring: ClusterPort) -> None:
        self._name = ring.name
        self._attribute = NodeAttribute(ring, "troubles")

    def publish(self, alerts: Sequence[Alert]) -> None:
        """Publish this node's alerts."""
        if alerts or self._attribute.value_of_node(self._name) is not None:
            self._attribute.publish(msgspec.json.encode(alerts))

    def list_all_keys(self) -> set[str]:
        """Return the keys of all published alerts, including those of nodes that are down."""
        values = self._attribute.values_by_node(alive_only=False).values()
        return {alert.key for value in values for alert in _decode_alerts(value)}

    def merge_alerts(self, *, include_own: bool) -> Iterator[Alert]:
        """Yield one alert for each key that a running node has published. The title names the nodes."""
        values = self._attribute.values_by_node() if include_own else self._attribute.values_of_other_nodes()
        by_key = defaultdict[str, dict[str, Alert]](dict)
        for name, value in values.items():
            for alert in _decode_alerts(value):
                by_key[alert.key][name] = alert
        for by_node in by_key.values():
            first = next(iter(by_node.values()))
            yield replace(first, title=f"{first.title} ({', '.join(sorted(by_node))})")


def _decode_alerts(value: bytes) -> list[Alert]:
    try:
        return msgspec.json.decode(value, type=list[Alert])
    except msgspec.DecodeError as error:
        _log.warning(
            "the alerts of another node can't be read. Check that all nodes run the same release", error=str(error)
        )
        return []
