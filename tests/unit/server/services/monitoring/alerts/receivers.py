"""Computes the alerts of a receiver that has no history and no silences."""

from __future__ import annotations

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.visibility import OwnerFilter
from acme_manager.server.services.monitoring.alerts.alerts import AlertCollector
from acme_manager.server.services.monitoring.alerts.notified_alerts import select_notified_alerts
from tests.support.advice import is_one_step


async def compute_notified_alerts(collector: AlertCollector, owner_filter: OwnerFilter | None) -> dict[str, Alert]:
    """Return the alerts by key, after checking that each alert has one step."""
    alerts = (await select_notified_alerts(await collector.list_all_problems(), owner_filter)).alerts
    assert [alert.detail for alert in alerts.values() if not is_one_step(alert.steps)] == []
    return alerts
