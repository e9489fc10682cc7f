"""Computes the alerts of a receiver that has no history and no silences."""

from __future__ import annotations

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.visibility import OwnerFilter
from acme_manager.server.services.monitoring.alerts.alerts import AlertCollector
from acme_manager.server.services.monitoring.alerts.notified_alerts import select_notified_alerts


async def compute_notified_alerts(collector: AlertCollector, owner_filter: OwnerFilter | None) -> dict[str, Alert]:
    return (await select_notified_alerts(await collector.list_all_problems(), owner_filter)).alerts
