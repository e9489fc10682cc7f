"""`/api/v1/get-started`: the checklist of a new installation."""

from __future__ import annotations

import attrs
from quart import Blueprint, Response

from acme_manager.server.actions.get_started import (
    SetupChecklistResponse,
    build_setup_checklist,
    change_checklist_steps_with_audit,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("get_started", __name__, url_prefix="/api/v1/get-started")


@attrs.frozen(kw_only=True)
class ChecklistStepsParams:
    """The steps to change: `issuer`, `dns`, `certificate`, `host`, `notifications` or `backup`."""

    steps: tuple[str, ...] = ()
    dismissed: bool = True


@routes.get("")
@describe_admin_route({200: SetupChecklistResponse}, problems=(401, 503))
async def show_setup_checklist() -> Response:
    """Show the Get started checklist."""
    return json_response(await build_setup_checklist())


@routes.post("")
@runs_on_leader("checklist.change")
@describe_admin_route({200: SetupChecklistResponse}, body=ChecklistStepsParams, problems=(*WRITE_PROBLEMS, 409))
async def change_checklist_steps() -> Response:
    """Dismiss steps of the Get started checklist.

    The change applies to all administrators. With `"dismissed": false`, the steps are shown again.
    Dismissing `backup` means "I back up another way", and also ends the alert that no backups are scheduled.
    """
    params = await read_json_body(ChecklistStepsParams, strict=True)
    await change_checklist_steps_with_audit(params.steps, is_dismissed=params.dismissed)
    return json_response(await build_setup_checklist())
