"""Shares the problems that only a node can detect about itself with the other nodes.

All releases exchange these problems as rendered alerts, so a problem may have only the fields that survive that form.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.server.services.monitoring.alerts.system import iter_dependency_blockages
from acme_manager.server.services.state.tables import NodeAttribute

_log = structlog.get_logger(__name__)

_MIN_LASTING_SECONDS = 60.0  # a published alert is up to 30 seconds old, and a restart causes short-lived alerts
_TEXT_FIELDS = frozenset({"names", "reason", "title", "detail", "steps", "case", "arguments"})


def validate_local_problem(problem: Problem) -> None:
    """Raise an error if a problem can't be published, or if the other nodes would lose one of its fields."""
    (alert,) = _decode_alerts(_encode_problems([problem]))
    received = replace(_to_problem(alert), blocks=tuple(iter_dependency_blockages(problem.key)))
    if problem.subject.visibility is Visibility.PUBLIC:  # anonymous viewers see the problem only on its own node
        received = replace(received, subject=Subject(visibility=Visibility.PUBLIC))
    for field in Problem.__struct_fields__:
        if field not in _TEXT_FIELDS and getattr(problem, field) != getattr(received, field):
            raise ValueError(f"other nodes would not receive `{field}` of the local problem '{problem.key}'")


class NodeAlertExchange:
    """Publishes this node's own alerts, and reads those of all nodes."""

    def __init__(self, ring: ClusterPort) -> None:
        self._name = ring.name
        self._attribute = NodeAttribute(ring, "troubles")
        self._first_seen: dict[str, float] = {}  # monotonic time, by the key of another node's alert
        self._lasting_keys = set[str]()

    def exchange(self, own: Sequence[Problem], now: float) -> None:
        """Publish this node's alerts, and note how long those of other nodes have lasted. Call this periodically."""
        if own or self._attribute.value_of_node(self._name) is not None:
            self._attribute.publish(_encode_problems(own))
        others = _merge_alerts(self._attribute.values_of_other_nodes())
        self._first_seen = {alert.key: self._first_seen.get(alert.key, now) for alert in others}
        self._lasting_keys = {key for key, seen in self._first_seen.items() if now - seen >= _MIN_LASTING_SECONDS}

    def list_all_keys(self) -> set[str]:
        """Return the keys of all published alerts, including those of nodes that are down."""
        values = self._attribute.values_by_node(alive_only=False).values()
        return {alert.key for value in values for alert in _decode_alerts(value)}

    def merge_problems(self, own: Sequence[Problem], *, is_shared: bool) -> list[Problem]:
        """Return this node's problems, and the problems that other running nodes have had for a minute.

        The shared list has everything that nodes have published, because notifications have their own delay. Its
        titles also name this node.
        """
        own_by_key = {problem.key: problem for problem in own}
        values = self._attribute.values_of_other_nodes()
        if is_shared:
            return [
                replace(own_by_key[alert.key], title=alert.title) if alert.key in own_by_key else _to_problem(alert)
                for alert in _merge_alerts({self._name: _encode_problems(own), **values})
            ]
        other_keys = self._lasting_keys - own_by_key.keys()
        return [*own, *(_to_problem(alert) for alert in _merge_alerts(values) if alert.key in other_keys)]


def _encode_problems(problems: Iterable[Problem]) -> bytes:
    return msgspec.json.encode([summarize_problem(problem, Reader()) for problem in problems])


def _to_problem(alert: Alert) -> Problem:
    return Problem(
        key=alert.key,
        code=alert.runbook_key,
        severity=alert.severity,
        title=alert.title,
        detail=alert.reason if alert.steps else alert.detail,
        steps=alert.steps,
        fix=Fix(alert.page, alert.action),
        # The node that has the problem may not be the node that places the next order.
        blocks=tuple(replace(blockage, is_forecast=False) for blockage in iter_dependency_blockages(alert.key)),
    )


def _merge_alerts(values_by_node: Mapping[str, bytes]) -> Iterator[Alert]:
    """Yield one alert for each key, with the names of the nodes in its title."""
    by_key = defaultdict[str, dict[str, Alert]](dict)
    for name, value in values_by_node.items():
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
