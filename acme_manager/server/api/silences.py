"""`/api/v1/silences`: hold back the notifications about a known alert."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.server.actions.access.permissions import require_viewer
from acme_manager.server.actions.silences import (
    SilenceParams,
    SilenceResponse,
    build_silence_response,
    end_silence_with_audit,
    list_visible_silences,
    silence_alert_with_audit,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, Nothing, describe_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("silences", __name__, url_prefix="/api/v1")


@routes.get("/silences")
@describe_route({200: list[SilenceResponse]}, security=ANY_CALLER, problems=(401, 403, 503))
async def list_silences() -> Response:
    """List the active silences.

    The silence that expires first comes first. A token without restrictions sees the silences of its owner.
    """
    viewer = await require_viewer()
    current_services().monitoring.silences.collection.require_loaded()
    return json_response([build_silence_response(silence) for silence in list_visible_silences(viewer)])


@routes.post("/alerts/<id>/silence")
@describe_route(
    {201: SilenceResponse}, body=SilenceParams, security=ANY_CALLER, problems=(400, 401, 403, 404, 409, 503, 504)
)
@runs_on_leader("problem.silence")
async def silence_alert(id: str) -> Response:
    """Silence an alert.

    Notifications are held back until the silence expires, or the alert ends or gets worse. The health status does not
    change.
    A token needs the scope `update` and no restrictions, and silences only the receivers of its owner.
    """
    await require_viewer()
    params = await read_json_body(SilenceParams, strict=True)
    viewer = await require_viewer()  # the rights may have changed while the body arrived
    return json_response(build_silence_response(await silence_alert_with_audit(viewer, id, params)), 201)


@routes.delete("/silences/<id>")
@describe_route({204: Nothing}, security=ANY_CALLER, problems=(401, 403, 404, 503, 504), preview="GET /api/v1/silences")
@runs_on_leader("problem.unsilence")
async def end_silence(id: str) -> Response:
    """End a silence.

    If the alert is still active, the notifications that were held back are sent.
    """
    await end_silence_with_audit(await require_viewer(), id)
    return Response(b"", 204)
