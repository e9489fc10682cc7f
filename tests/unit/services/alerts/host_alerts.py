"""Computes the alerts of hosts without an index."""

from __future__ import annotations

from collections.abc import Iterable

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import NEVER, OutageForecast
from acme_manager.services.alerts.host_alerts import build_host_alert, group_host_problems
from acme_manager.services.catalogue.host_status import HostStatus

EMPTY_FORECAST = OutageForecast(at=0.0, next_start=NEVER)


def compute_host_alerts(hosts: Iterable[HostStatus], forecast: OutageForecast = EMPTY_FORECAST) -> list[Alert]:
    """Return an alert for each problem of these hosts, the most severe first."""
    alerts = [build_host_alert(group, forecast) for group in group_host_problems(hosts)]
    return sorted(alerts, key=lambda alert: alert.severity.rank)
