"""`/api/v1/receivers`: the receivers of notifications."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.notifications import (
    DeliveryResponse,
    ReceiverParams,
    ReceiverResponse,
    build_delivery_response,
    build_receiver_response,
    delete_receiver_with_audit,
    find_receiver,
    save_receiver_with_audit,
    send_test_with_audit,
    set_receiver_paused_with_audit,
)
from acme_manager.server.http_server.forwarding.forward import (
    LEADER_TIMEOUT_SECONDS,
    runs_on_leader,
    serve_on_leader_or_locally,
)
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, Nothing
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver

routes = Blueprint("receivers", __name__, url_prefix="/api/v1/receivers")


@routes.get("")
@describe_admin_route({200: list[ReceiverResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_receivers() -> Response:
    """List the notification receivers, including those in `config.yml`."""

    async def respond() -> Response:
        return await paginate_as_json(
            current_services().monitoring.notifier.load_definitions,
            lambda receiver: (isinstance(receiver, StoredReceiver), receiver.name),
            build_receiver_response,
        )

    return await serve_on_leader_or_locally(respond, timeout_seconds=LEADER_TIMEOUT_SECONDS)


@routes.get("/<name>")
@describe_admin_route({200: ReceiverResponse}, problems=(401, 404, 503))
async def get_receiver(name: str) -> Response:
    """Show a notification receiver."""

    async def respond() -> Response:
        return json_response(build_receiver_response(await find_receiver(name)))

    return await serve_on_leader_or_locally(respond, timeout_seconds=LEADER_TIMEOUT_SECONDS)


@routes.put("/<name>")
@runs_on_leader("receiver.change")
@describe_admin_route(
    {200: ReceiverResponse, 201: ReceiverResponse}, body=ReceiverParams, problems=(*WRITE_PROBLEMS, 409)
)
async def put_receiver(name: str) -> Response:
    """Create a notification receiver, or replace its settings.

    An omitted `type`, `url` or `signing_secret` keeps its value. Other omitted fields get their defaults. The name has
    1 to 63 letters, digits, `.`, `_` and `-`. A paused receiver stays paused.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.RECEIVER, name=name))
    params = await read_json_body(ReceiverParams, strict=True)
    receiver, is_new = await save_receiver_with_audit(name, lambda _current: params)
    return json_response(build_receiver_response(receiver), 201 if is_new else 200)


@routes.delete("/<name>")
@runs_on_leader("receiver.delete")
@describe_admin_route({204: Nothing}, problems=(401, 404, 409, 503), preview="GET /api/v1/receivers/{name}")
async def delete_receiver(name: str) -> Response:
    """Delete a notification receiver, and destroy its URL. Incidents that are open at the receiver stay open."""
    await delete_receiver_with_audit(name)
    return Response(b"", 204)


@routes.post("/<name>/pause")
@runs_on_leader("receiver.pause")
@describe_admin_route({200: ReceiverResponse}, problems=(401, 404, 409, 503))
async def pause_receiver(name: str) -> Response:
    """Pause a notification receiver.

    The receiver keeps its settings, and gets no notifications. Incidents that are open at the receiver stay open.
    """
    return json_response(build_receiver_response(await set_receiver_paused_with_audit(name, paused=True)))


@routes.post("/<name>/resume")
@runs_on_leader("receiver.resume")
@describe_admin_route({200: ReceiverResponse}, problems=(401, 404, 409, 503))
async def resume_receiver(name: str) -> Response:
    """Resume a notification receiver.

    The receiver gets the active alerts, but nothing about alerts that have ended during the pause.
    """
    return json_response(build_receiver_response(await set_receiver_paused_with_audit(name, paused=False)))


@routes.post("/<name>/test")
@runs_on_leader("notification.test")
@describe_admin_route({200: DeliveryResponse}, problems=(401, 404, 409, 503))
async def send_test_notification(name: str) -> Response:
    """Send a test notification.

    The response is 200 even if the delivery fails: check `delivered`. A slow service can delay it for 90 seconds.
    """
    return json_response(build_delivery_response(await send_test_with_audit(name)))
