"""Describes, changes and deletes teams."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any

from acme_manager.common.errors import Conflict
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.changes import describe_field_changes, describe_save
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.inheritance import (
    describe_team_inheritance,
    reject_unconfirmed_inheritance,
)
from acme_manager.server.http_server.requests.request import (
    build_audit_sender_fields,
    current_request,
    current_services,
)


async def change_team_with_audit(owner: str, update: Callable[[Team], Team], *, inherit: bool = False) -> None:
    """Create or change a team, and describe the change in the audit log. Raises the team service's errors."""
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.TEAM, name=owner))
    teams = current_services().access.teams
    was_deleted = teams.is_deleted(owner)
    inheritance = "" if inherit else await describe_team_inheritance(owner)

    def audited_update(current: Team) -> Team:
        before = _get_team_audit_fields(current) if owner in teams.list_teams() else None
        if teams.is_deleted(owner) and not was_deleted:
            raise Conflict(f"the team '{owner}' has just been deleted: to create a new team, repeat the request")
        team = update(current)
        if not inherit:
            reject_unconfirmed_inheritance(owner, team, inheritance)
        changes = describe_field_changes(before, _get_team_audit_fields(team)) or "nothing"
        if inherit:
            changes += "; inherits from deleted teams with this name"
        request.set_audit_detail(describe_save(changes, is_new=before is None))
        return team

    await teams.update_team(owner, audited_update, inherit=inherit, has_leftovers=bool(inheritance))


async def delete_team_with_audit(owner: str, *, revoke_tokens: bool) -> None:
    """Delete a team, with an audit entry for each revoked token. Raises the errors of `TeamDeletion`."""
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.TEAM, name=owner))
    request.set_audit_detail(
        describe_field_changes(None, _get_team_audit_fields(current_services().access.teams.get_team(owner)))
        or "nothing"
    )

    def record_revocation(token: Token) -> None:
        current_services().audit.record_action(
            **build_audit_sender_fields(request, current_services().cluster),
            action="token.revoke",
            subject=token,
            status=HTTPStatus.NO_CONTENT.value,
            detail=describe_field_changes(
                None, {"owner": owner, "purpose": token.purpose, "reason": "its team was deleted"}
            ),
        )

    await current_services().access.team_deletion.delete_team(
        owner, revoke_tokens=revoke_tokens, on_revoked=record_revocation
    )


def build_team_response(owner: str, team: Team) -> dict[str, Any]:
    """Return a team in the form of `TeamResponse`."""
    return {
        "owner": owner,
        **team.settings,
        "certificates": current_services().certificates.actions.count_for_owner(owner),
        "ordered_this_week": current_services().limits.rate_limits.count_orders_this_week(owner),
    }


def _get_team_audit_fields(team: Team) -> Mapping[str, Any]:
    fields = {}
    for field, value in team.settings.items():
        fields[field] = str(value or "") if isinstance(value, int) else value
    return fields
