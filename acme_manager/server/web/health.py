"""`/ui/health`: the certificates and hosts that have an outage or are at risk."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import msgspec
from quart import Blueprint, Response

from acme_manager.common.util.paging import select_keyed_page
from acme_manager.domain.health.health import PROBLEM_LEVELS, SubjectKind
from acme_manager.server.actions.health import make_health_adapter, report_visible_health
from acme_manager.server.http_server.requests.query import describe_choices, parse_query
from acme_manager.server.http_server.responses.json import stream_json_list
from acme_manager.server.services.monitoring.alerts.health.health_report import describe_problem
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.page import render_page, wants_json
from acme_manager.server.web.rendering.paging import parse_page_request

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
    describe = partial(describe_problem, adapt_health=make_health_adapter(viewer))
    if wants_json():
        return stream_json_list(describe(row) for _, row in rows)
    page = select_keyed_page(rows, parse_page_request()).convert_rows(describe)
    totals = health.totals
    kind = SubjectKind(query.kind) if query.kind else None
    counts = {level: totals.by_kind[kind][level] if kind else totals.count(level) for level in PROBLEM_LEVELS}
    return await render_page("health.html", viewer, page=page, level=query.level, kind=kind, counts=counts)
