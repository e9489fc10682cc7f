"""`/api/v1/health`: the certificates and hosts that have an outage or are at risk."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.health.health import PROBLEM_LEVELS, HealthProblem, SubjectKind
from acme_manager.domain.health.status import describe_health
from acme_manager.server.actions.access.permissions import require_viewer
from acme_manager.server.actions.health import list_visible_problems, make_health_adapter
from acme_manager.server.actions.schemas import (
    DisplayStatusResponse,
    HealthResponse,
    build_display_status,
    build_health_response,
)
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.query import describe_choices, parse_query
from acme_manager.server.http_server.responses.paging import PageQuery, Pager
from acme_manager.server.services.monitoring.alerts.health.health_report import describe_problem

routes = Blueprint("health", __name__, url_prefix="/api/v1/health")


class HealthQuery(PageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/health`."""

    level: Annotated[str, describe_choices("Only this level", PROBLEM_LEVELS)] = ""
    kind: Annotated[str, describe_choices("Only this kind", SubjectKind)] = ""


class HealthProblemResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate or host that has an outage or is at risk.

    `id` is unique within its `kind`. `page` is the path of its page in the web UI.
    """

    kind: SubjectKind
    id: str
    title: str
    owner: str
    page: str
    health: HealthResponse
    display_status: DisplayStatusResponse


@routes.get("")
@describe_route(
    {200: list[HealthProblemResponse]}, query=HealthQuery, security=ANY_CALLER, problems=(400, 401, 403, 503)
)
async def list_health_problems() -> Response:
    """List everything that has an outage or is at risk.

    Returns the rows that `health` in `/api/v1/status` counts, the earliest outage first. To probe a node, use `/ready`.
    """
    viewer = await require_viewer()
    query = parse_query(HealthQuery)
    pager = Pager()
    page = await pager.select_from_sorted(partial(list_visible_problems, viewer, query.level, query.kind))
    adapt_health = make_health_adapter(viewer)
    problems = (describe_problem(row, adapt_health) for row in page.rows)
    return pager.build_response(page, (_build_response(problem, is_admin=viewer.admin) for problem in problems))


def _build_response(problem: HealthProblem, *, is_admin: bool) -> HealthProblemResponse:
    return HealthProblemResponse(
        kind=problem.kind,
        id=problem.id,
        title=problem.title,
        owner=problem.owner,
        page=f"/ui/{problem.page}",
        health=build_health_response(problem.health, is_admin=is_admin),
        display_status=build_display_status(describe_health(problem.health)),
    )
