"""`/ui/notifications`: the pages that list, test, add, edit, pause and delete notification receivers."""

from __future__ import annotations

from typing import Any

from quart import Blueprint, Response

from acme_manager.common.config.model import NotificationReceiver
from acme_manager.common.errors import InvalidRequest, NotFound
from acme_manager.domain.notifications.receiver_urls import ReceiverType
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.notifications import (
    ReceiverParams,
    build_receiver_response,
    delete_receiver_with_audit,
    find_receiver,
    save_receiver_with_audit,
    send_test_with_audit,
    set_receiver_paused_with_audit,
)
from acme_manager.server.http_server.forwarding.forward import LEADER_TIMEOUT_SECONDS, serve_on_leader_or_locally
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.activity.notification_attempts import NotificationAttempt
from acme_manager.server.services.monitoring.notifications.stored_receiver import RECEIVER_NAME, StoredReceiver
from acme_manager.server.web.access.viewer import require_admin_or_auditor
from acme_manager.server.web.notifications.receiver_form import (
    TYPE_LABELS,
    build_initial_form,
    list_delay_options,
    list_time_zones,
    parse_receiver_form,
    receiver_to_form,
)
from acme_manager.server.web.rendering.forms import Form, check_no_concurrent_edit, form_handler, form_page, rebase_form
from acme_manager.server.web.rendering.page import redirect_to, render_page, render_page_or_json

routes = Blueprint("ui_notifications", __name__, url_prefix="/ui")


@routes.get("/notifications")
async def show_notifications_page() -> Response:
    """Show the page. The leader renders it, since it sends the messages."""
    viewer = await require_admin_or_auditor()
    return await serve_on_leader_or_locally(
        lambda: _render_notifications_page(viewer), timeout_seconds=LEADER_TIMEOUT_SECONDS
    )


@form_handler(routes, "notifications-test", "notification.test", admin=True)
async def submit_test_notification(viewer: Viewer, form: Form) -> Response:
    """Send a test notification, and show the result."""
    return await _render_notifications_page(viewer, await send_test_with_audit(form["name"]), form["name"])


@form_handler(routes, "receiver-pause", "receiver.pause", admin=True)
async def submit_pause_receiver(_viewer: Viewer, form: Form) -> Response:
    """Pause a receiver."""
    await set_receiver_paused_with_audit(form["name"], paused=True)
    return redirect_to("notifications", flash="receiver-paused")


@form_handler(routes, "receiver-resume", "receiver.resume", admin=True)
async def submit_resume_receiver(_viewer: Viewer, form: Form) -> Response:
    """Resume a receiver."""
    await set_receiver_paused_with_audit(form["name"], paused=False)
    return redirect_to("notifications", flash="receiver-resumed")


async def _render_notifications_page(
    viewer: Viewer, test_result: NotificationAttempt | None = None, receiver_name: str = ""
) -> Response:
    notifier = current_services().monitoring.notifier
    receivers = await notifier.load_definitions()
    return await render_page_or_json(
        "notifications.html",
        viewer,
        [_build_page_json(receiver) for receiver in receivers],
        receivers=[build_receiver_response(receiver) for receiver in receivers],
        type_labels=TYPE_LABELS,
        has_receiver_for_all_alerts=notifier.has_receiver_for_all_alerts,
        owners_without_receiver=notifier.owners_without_receiver(current_services().access.owners.list_owners()),
        test_result=test_result,
        tested_name=receiver_name,
    )


def _build_page_json(receiver: NotificationReceiver) -> dict[str, Any]:
    """Return a receiver as the page's JSON has it. `/api/v1/receivers` has more fields."""
    return {
        "name": receiver.name,
        "to": build_receiver_response(receiver).destination,
        "owners": receiver.owners,
        "teams": receiver.teams,
        "quiet_hours": receiver.quiet_hours,
        "timezone": receiver.timezone,
        "after": receiver.after,
        "digest": receiver.digest,
        "last": current_services().monitoring.notifier.get_last_attempt(receiver.name),
    }


@form_page(routes, "receiver-edit", admin=True)  # not restorable, because that would put secrets into a URL
async def show_receiver_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a new receiver of a `type`, or for the existing receiver `edited`."""
    edited = await _find_stored_receiver(form["edited"]) if form["edited"] else None
    if edited is None:
        receiver_type = next((choice for choice in ReceiverType if choice == form["type"]), ReceiverType.SLACK)
        form = form if error else build_initial_form(receiver_type)
    else:
        receiver_type = edited.type
        stored_form = receiver_to_form(edited)
        form = rebase_form(form if error else stored_form, stored_form, error)
    return await render_page(
        "receiver_form.html",
        viewer,
        edited=build_receiver_response(edited) if edited else None,
        receiver_type=receiver_type,
        type_labels=TYPE_LABELS,
        form=form,
        name_pattern=RECEIVER_NAME.pattern,
        delay_options=list_delay_options(form["delay_seconds"]),
        time_zones=list_time_zones(),
        owners=sorted(current_services().access.owners.list_owners()),
        failure=error,
    )


@show_receiver_form.on_submit("receiver.change")
async def submit_save_receiver(_viewer: Viewer, form: Form) -> Response:
    """Add a receiver, or save the changes to the receiver `edited`."""
    name = form["edited"] or form["name"]

    def read_params(current: StoredReceiver | None) -> ReceiverParams:
        if current is not None and not form["edited"]:
            raise InvalidRequest(
                "A receiver with this name exists. Edit that receiver, or choose another name.", "name"
            )
        if current is not None:
            check_no_concurrent_edit(form, receiver_to_form(current))
        elif form["edited"]:
            raise NotFound(f"the receiver '{name}' has been deleted: add it again on the Notifications page")
        return parse_receiver_form(form, is_new=current is None)

    receiver, _is_new = await save_receiver_with_audit(name, read_params)
    return redirect_to("notifications", flash="paused-receiver-saved" if receiver.paused else "receiver-saved")


@form_page(routes, "receiver-delete", admin=True)
async def show_delete_receiver_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting a receiver would do, and ask for confirmation."""
    receiver = await _find_stored_receiver(form["name"])
    others = [other for other in current_services().monitoring.notifier.receivers if other.name != receiver.name]
    return await render_page(
        "receiver_delete.html",
        viewer,
        receiver=build_receiver_response(receiver),
        is_last_for_all_alerts=not receiver.owners and all(other.owners for other in others),
        failure=error,
    )


@show_delete_receiver_form.on_submit("receiver.delete")
async def submit_delete_receiver(_viewer: Viewer, form: Form) -> Response:
    """Delete a receiver."""
    await delete_receiver_with_audit(form["name"])
    return redirect_to("notifications", flash="receiver-deleted")


async def _find_stored_receiver(name: str) -> StoredReceiver:
    """Return a receiver that can be changed. Raises NotFound."""
    receiver = await find_receiver(name)
    if not isinstance(receiver, StoredReceiver):
        raise NotFound(f"the receiver '{name}' is defined in config.yml: edit common.notifications on every node")
    return receiver
