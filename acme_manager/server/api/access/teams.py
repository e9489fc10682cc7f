"""`/api/v1/team`: the members, limits and protected names of teams."""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.domain.access.team import Team, TeamSettings
from acme_manager.server.actions.access.teams import (
    build_team_response,
    change_team_with_audit,
    delete_team_with_audit,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import IMPACT_PREVIEW, WRITE_PROBLEMS, Nothing
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.bodies import read_json_body, read_sent_field_names
from acme_manager.server.http_server.requests.query import VALUE_REQUIRED, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json

routes = Blueprint("teams", __name__, url_prefix="/api/v1/team")

RESTRICTING_FIELDS = frozenset(
    {"names", "issuers", "max_certificates", "max_orders_per_week", "max_token_days", "protected_names"}
)
"""The fields that PUT keeps if they are omitted, because emptying them would grant rights."""


class TeamResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A team's settings, and how much of its limits it has used."""

    owner: str
    groups: list[str]
    contact: str
    names: list[str]
    issuers: list[str]
    max_certificates: int
    max_orders_per_week: int
    max_token_days: int
    allow_lasting_tokens: bool
    protected_names: list[str]
    approved_names: list[str]
    certificates: int
    ordered_this_week: int


@attrs.frozen(kw_only=True)
class TeamParams(TeamSettings):
    """The body of PUT `/api/v1/team/{owner}`: the settings of a team. An empty list or 0 means no limit.

    - `groups`: the SSO groups whose members act for the team.
    - `names`, `issuers`: patterns for the domains and issuers that the team may use.
    - `protected_names`: names for which other owners need this team's approval.
    - `approved_names`: names for which this team needs no approval from other teams.
    - `max_token_days`: the maximum lifetime of new tokens, including renewals.
    - `allow_lasting_tokens`: members may create machine tokens that never expire, unless `max_token_days` is set.
    """


class TeamChangeQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of PUT `/api/v1/team/{owner}`."""

    inherit: Annotated[
        bool, msgspec.Meta(description="Inherit everything from deleted teams with this name."), VALUE_REQUIRED
    ] = False


class TeamDeletionQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of DELETE `/api/v1/team/{owner}`."""

    revoke_tokens: Annotated[bool, msgspec.Meta(description="Revoke all tokens of the team first."), VALUE_REQUIRED] = (
        False
    )


@routes.get("")
@describe_admin_route({200: list[TeamResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_teams() -> Response:
    """List all teams."""
    teams = current_services().access.teams
    return await paginate_as_json(
        lambda: teams.list_teams().items(), lambda entry: (entry[0],), lambda entry: build_team_response(*entry)
    )


@routes.get("/<owner>")
@describe_admin_route({200: TeamResponse}, problems=(401, 404, 503))
async def get_team(owner: str) -> Response:
    """Show a team."""
    return json_response(build_team_response(owner, current_services().access.teams.get_team(owner)))


@routes.put("/<owner>")
@runs_on_leader("team.change")
@describe_admin_route(
    {204: Nothing},
    body=TeamParams,
    query=TeamChangeQuery,
    problems=(*WRITE_PROBLEMS, 409),
    preview="POST /api/v1/declarations/check",
)
async def change_team(owner: str) -> Response:
    """Create a team, or change its settings.

    Omitted limits and an omitted `protected_names` keep their values; send `[]` or `0` to remove them. `groups`,
    `approved_names`, `allow_lasting_tokens` and `contact` are cleared if they are omitted.

    If other groups would get what a deleted team with this name has left, the response is 409 unless `inherit` is set.
    """
    inherit = parse_query(TeamChangeQuery).inherit
    params = await read_json_body(TeamParams, strict=True)
    sent_names = await read_sent_field_names()
    await change_team_with_audit(
        owner, lambda current: _apply_team_params(current, params, sent_names), inherit=inherit
    )
    return Response(b"", 204)


@routes.delete("/<owner>")
@runs_on_leader("team.remove")
@describe_admin_route({204: Nothing}, query=TeamDeletionQuery, problems=(400, 401, 404, 503), preview=IMPACT_PREVIEW)
async def remove_team(owner: str) -> Response:
    """Delete a team.

    The team's members lose access, and its limits, protected names and approvals are removed. Its certificates stay.
    Without `revoke_tokens=true`, its tokens stay valid and are no longer restricted by the team's limits.
    """
    await delete_team_with_audit(owner, revoke_tokens=parse_query(TeamDeletionQuery).revoke_tokens)
    return Response(b"", 204)


def _apply_team_params(current: Team, params: TeamParams, sent_names: Collection[str]) -> Team:
    """Return the team that a PUT asks for."""
    kept_values = {field: getattr(current, field) for field in RESTRICTING_FIELDS if field not in sent_names}
    return Team(**attrs.asdict(params, recurse=False) | kept_values)
