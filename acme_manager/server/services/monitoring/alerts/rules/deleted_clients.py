"""The alert about deleted client certificates that still grant access."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.monitoring.alerts.node_state import NodeState


async def find_working_deleted_clients(state: NodeState) -> Sequence[Problem]:
    """Return one problem for all such certificates. A further certificate ends a silence."""
    keys = await state.sources.deleted_clients.list_working()
    if not keys:
        return []
    listing = format_truncated_name_list(map(shorten_id, keys), len(keys))
    return [
        Problem(
            key="deleted client certificates",
            code="deleted client certificates",
            reason=f"These certificates were deleted without a revocation, so servers still accept them: {listing}.",
            fix=Fix("certificates-deleted", "View deleted certificates"),
            silence_parts=tuple(keys),
        )
    ]
