"""Creates the alert services, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.services.access.wiring import AccessServices
from acme_manager.services.activity.wiring import ActivityServices
from acme_manager.services.alerts.alerts import Alerts
from acme_manager.services.alerts.forecasts import Forecasts
from acme_manager.services.alerts.server_url import ManualUrlMetric
from acme_manager.services.alerts.system import Surroundings
from acme_manager.services.catalogue.wiring import CatalogueServices
from acme_manager.services.certificate_store.shared_names import SharedNames
from acme_manager.services.certificates.identity_scan import IdentityReports
from acme_manager.services.dane.tlsa_monitor import TlsaMonitor
from acme_manager.services.health.wiring import HealthServices
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.renewal.ari import moved_windows
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.runtime.dependencies import Base


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ProblemServices:
    """The services that compute alerts for pages and notifications."""

    surroundings: Surroundings
    alerts: Alerts
    forecasts: Forecasts


def make_problems(  # noqa: PLR0913, PLR0917 one parameter for each source of alerts
    base: Base,
    health: HealthServices,
    activity: ActivityServices,
    catalogue: CatalogueServices,
    access: AccessServices,
    budgets: Budgets,
    plans: Plans,
    shared_names: SharedNames,
    tlsa: TlsaMonitor,
    acme_clients: AcmeClients,
) -> ProblemServices:
    """Create the alert services from all sources of alerts."""
    context = base.context
    context.registry.register(ManualUrlMetric(context.settings, base.ring))
    alert_context = Surroundings(
        cluster=base.ring,
        settings=context.settings,
        clock=context.clock,
        health=health.health,
        storage_denial=health.storage_denial,
        dependencies=health.dependencies,
        backup=health.backup,
        issuer_findings=context.findings,
        worker_runs=activity.worker_runs,
        plain=activity.plain,
        node_watch=activity.node_watch,
        moved_windows=moved_windows(base.ring),
        identity_reports=IdentityReports(base.ring),
    )
    forecasts = Forecasts(
        around=alert_context,
        state=base.state,
        catalogue=catalogue.catalogue,
        tokens=access.tokens,
        fetches=activity.fetches,
        reports=activity.reports,
        plans=plans,
        budgets=budgets,
    )
    alerts = Alerts(
        base=base,
        around=alert_context,
        tokens=access.tokens,
        budgets=budgets,
        catalogue=catalogue.catalogue,
        hosts=catalogue.hosts,
        forecasts=forecasts,
        shared_names=shared_names,
        tlsa=tlsa,
        acme_clients=acme_clients,
        sightings=activity.sightings,
        approvals=access.approvals,
        fetches=activity.fetches,
    )
    return ProblemServices(surroundings=alert_context, alerts=alerts, forecasts=forecasts)
