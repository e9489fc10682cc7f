"""Finds the receivers that miss notifications."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.server.services.activity.notification_attempts import NOTIFICATION_ATTEMPTS
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

DELIVERY_ALERT_KEY = "failed deliveries"


def find_failed_deliveries(state: NodeState) -> Iterator[Problem]:
    """Yield each receiver whose last notification has not reached all recipients."""
    for name, attempt in state.sources.deps.collections.open(NOTIFICATION_ATTEMPTS).table.items():
        if not attempt.failure:
            continue
        recipients = name if attempt.error else f"some recipients of {name}"
        yield Problem(
            key=f"failed delivery {name}",
            code="messages",
            group=DELIVERY_ALERT_KEY,
            reason=f"Delivery to {recipients} failed: {attempt.failure}",
            arguments={"NAME": name},
            fix=Fix("notifications"),
        )
