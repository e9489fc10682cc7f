"""Completes the approval requests of format 16, which have only a requester, a time and who has denied them."""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from acme_manager.domain.access.approval import ApprovalRequest, ApprovalStatus
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.server.services.features.approvals.store import ALL_ISSUER_APPROVALS, AllIssuersEntry
from acme_manager.server.services.runtime.dependencies import NodeDeps


async def complete_approval_requests(deps: NodeDeps) -> None:
    """Give each such entry its request for all issuers. Raises the errors of `Collection`."""
    entries = deps.collections.open(ALL_ISSUER_APPROVALS)
    keys = [key for key, entry in entries.table.items() if entry.request is None]
    await entries.edit_many(keys, partial(_add_request, deps))


def _add_request(deps: NodeDeps, key: str, entry: AllIssuersEntry | None) -> AllIssuersEntry | None:
    if entry is None or entry.request is not None:
        return entry
    owner, name = key.split("/", 1)
    protecting_teams = [] if owner == SERVER_OWNER else deps.state.team_index.find_protecting_teams(name)
    request = ApprovalRequest(
        owner=owner,
        name=name,
        teams=tuple(team for team in protecting_teams if team != owner),
        requested_by=entry.by,
        requested_at=entry.at,
        applicants=tuple(filter(None, (entry.by, entry.person))),
    )
    if entry.refused_by:
        request = request.with_decision(request.teams, ApprovalStatus.DENIED, by=entry.refused_by, at=entry.at)
    return replace(entry, request=request)
