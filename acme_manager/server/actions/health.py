"""Counts and lists the health problems that a viewer may see."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from acme_manager.common.util.paging import KeyedRow
from acme_manager.domain.health.health import Health
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import build_reader
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.monitoring.alerts.health.health_report import HealthReport, ProblemRow


async def report_visible_health(viewer: Viewer) -> HealthReport:
    """Return the health of all that the viewer may see. Raises StillStarting."""
    return await current_services().monitoring.alerts.collector.report_health(build_reader(viewer))


async def list_visible_problems(viewer: Viewer, level: str, kind: str) -> Sequence[KeyedRow[ProblemRow]]:
    """Return the rows behind the totals, the earliest outage first. Empty filters select all. Raises StillStarting."""
    health = await report_visible_health(viewer)
    return await health.list_sorted_problems(level=level, kind=kind)


def make_health_adapter(viewer: Viewer) -> Callable[[Health], Health]:
    """Return a function that writes health for the viewer. The function also works while a response is streamed."""
    return partial(current_services().monitoring.alerts.obstacles.adapt_health, reader=build_reader(viewer))
