"""`/ui/health`: the certificates and hosts that have an outage or are at risk."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.actions.health import report_visible_health
from acme_manager.domain.health.health import PROBLEM_LEVELS, SubjectKind
from acme_manager.http_server.requests.query import describe_choices, parse_query
from acme_manager.http_server.responses.json import stream_json_list
from acme_manager.services.alerts.health_report import describe_problem
from acme_manager.services.alerts.obstacles import redact_obstacle_keys
from acme_manager.util.paging import select_keyed_page
from acme_manager.web.access.viewer import get_current_viewer
from acme_manager.web.rendering.page import render_page, wants_json
from acme_manager.web.rendering.paging import parse_page_request

routes = Blueprint("ui_health", __name__, url_prefix="/ui")


class HealthPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/health`."""

    level: Annotated[str, describe_choices("Only this level", PROBLEM_LEVELS)] = ""
    kind: Annotated[str, describe_choices("Only this kind", SubjectKind)] = ""


@routes.get("/health")
async def show_health_page() -> Response:
    """Show one page of the rows that the Overview's tiles count, or return all matches as JSON."""
    viewer = await get_current_viewer()
    query = parse_query(HealthPageQuery)
    health = await report_visible_health(viewer)
    rows = await health.list_sorted_problems(level=query.level, kind=query.kind)
    if wants_json():
        problems = (describe_problem(row) for _, row in rows)
        if viewer.sees_all:
            return stream_json_list(problems)
        return stream_json_list(replace(problem, health=redact_obstacle_keys(problem.health)) for problem in problems)
    page = select_keyed_page(rows, parse_page_request()).convert_rows(describe_problem)
    totals = health.totals
    kind = SubjectKind(query.kind) if query.kind else None
    counts = {level: totals.by_kind[kind][level] if kind else totals.count(level) for level in PROBLEM_LEVELS}
    return await render_page("health.html", viewer, page=page, level=query.level, kind=kind, counts=counts)
