"""Runs the rules for a viewer, without HTTP."""

from __future__ import annotations

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.active_alert import ActiveAlert
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.server.services.wiring import Services


async def compute_active_alerts(
    services: Services, owner: str | None = None, *, is_public: bool = False
) -> list[ActiveAlert]:
    sources = services.monitoring.alerts.collector
    scope = CertificateAccessFilter(owner)
    overview = await sources.catalogue.build_overview(scope)
    reader = Reader(access=scope, is_admin=owner is None and not is_public, is_public=is_public)
    problems, _, _ = await sources.assess(reader, overview)
    return await problems.build_alerts(reader)


async def compute_viewed_alerts(
    services: Services, owner: str | None = None, *, is_public: bool = False
) -> list[Alert]:
    return [alert.summary for alert in await compute_active_alerts(services, owner, is_public=is_public)]
