"""Runs the rules for a viewer, without HTTP."""

from __future__ import annotations

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.problems.active_alert import ActiveAlert
from acme_manager.domain.problems.visibility import Reader
from acme_manager.services.alerts.alerts import compute_problem_list
from acme_manager.services.alerts.node_state import NodeState
from acme_manager.services.wiring import Services


async def compute_active_alerts(
    services: Services, owner: str | None = None, *, is_public: bool = False
) -> list[ActiveAlert]:
    sources = services.alerts.collector
    scope = CertificateAccessFilter(owner)
    overview = await sources.catalogue.build_overview(scope)
    forecast = await sources.forecasts.forecast_visible_certificates(scope)
    problems = await compute_problem_list(NodeState(sources=sources, scope=scope, overview=overview, forecast=forecast))
    is_admin = not (owner or is_public)
    reader = Reader(owner_filter=owner.__eq__ if owner else None, access=scope, is_admin=is_admin, is_public=is_public)
    return await problems.build_alerts(reader)


async def compute_viewed_alerts(
    services: Services, owner: str | None = None, *, is_public: bool = False
) -> list[Alert]:
    return [alert.summary for alert in await compute_active_alerts(services, owner, is_public=is_public)]
