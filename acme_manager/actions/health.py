"""Counts and lists the health problems that a viewer may see."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.actions.access.permissions import Viewer
from acme_manager.domain.health.health import HealthTotals
from acme_manager.http_server.requests.request import current_services
from acme_manager.services.alerts.health_report import ProblemRow
from acme_manager.util.paging import KeyedRow


async def count_visible_health(viewer: Viewer) -> HealthTotals:
    """Return the totals for the tiles and the status. Raises StillStarting."""
    return await current_services().alerts.health.count(viewer.read_access, is_public=viewer.public)


async def list_visible_problems(viewer: Viewer, level: str, kind: str) -> Sequence[KeyedRow[ProblemRow]]:
    """Return the rows behind the totals, the earliest outage first. Empty filters select all. Raises StillStarting."""
    return await current_services().alerts.health.list_sorted_problems(
        viewer.read_access, level=level, kind=kind, is_public=viewer.public
    )
