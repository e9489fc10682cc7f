"""`/ui/notifications`: the notification receivers, their last delivery results, and test notifications."""

from __future__ import annotations

from typing import Any
from urllib.parse import parse_qs

from quart import Blueprint, Response

from acme_manager.api.forward import LEADER_TIMEOUT_SECONDS, serve_on_leader_or_locally
from acme_manager.api.request import current_request, current_services
from acme_manager.api.viewer import Viewer
from acme_manager.config.model import NotificationReceiver
from acme_manager.domain.service_snippets import SetupStep
from acme_manager.services.notifications.notifier import NotificationAttempt
from acme_manager.web.forms import Form, form_handler
from acme_manager.web.guides import SetupGuide
from acme_manager.web.page import render_page_or_json
from acme_manager.web.viewer import require_admin_or_auditor

routes = Blueprint("ui_notifications", __name__, url_prefix="/ui")

EXAMPLE_RECEIVER_URLS = {
    "Mail": "mailtos://acme:PASSWORD@mail.example.com?from=acme@example.com&to=ann@example.com,ben@example.com",
    "Slack": "https://hooks.slack.com/services/T00000000/B00000000/XXXXXXXXXXXXXXXXXXXXXXXX",
    "PagerDuty": "pagerduty://INTEGRATION_KEY@API_KEY",
}
"""The same examples as in docs/operations/notifications.md."""
_CONFIG_SNIPPET = "  notifications:\n    - name: operations\n      to: {}\n"
_CONFIG_SNIPPET_CAPTION = "config.yml, below common:"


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
    current_request().audit_object = form["name"]
    return await _render_notifications_page(
        viewer,
        await current_services().notifier.send_test_message(form["name"], current_services().instance_id),
        form["name"],
    )


async def _render_notifications_page(
    viewer: Viewer, test_result: NotificationAttempt | None = None, receiver_name: str = ""
) -> Response:
    receivers = [_summarize_receiver(receiver) for receiver in current_services().settings.common.notifications]
    return await render_page_or_json(
        "notifications.html",
        viewer,
        receivers,
        receivers=receivers,
        guides=[
            SetupGuide(name=service, steps=(SetupStep(_CONFIG_SNIPPET.format(url), _CONFIG_SNIPPET_CAPTION),))
            for service, url in EXAMPLE_RECEIVER_URLS.items()
        ],
        unheard=current_services().notifier.owners_without_receiver(current_services().owners.list_owners()),
        tested=test_result,
        name=receiver_name,
    )


def _redact_receiver_url(url: str) -> str:
    """Describe a receiver's URL without secrets: its storage location, its email recipients or its scheme."""
    scheme, _, rest = url.partition("://")
    if not scheme.startswith("mailto") or not rest:
        return scheme
    return f"email to {', '.join(parse_qs(rest.partition('?')[2]).get('to', ['the sender']))}"


def _summarize_receiver(receiver: NotificationReceiver) -> dict[str, Any]:
    """Return a receiver's non-secret settings and its last delivery result."""
    return {
        "name": receiver.name,
        "to": "signed webhook" if receiver.signing_secret else _redact_receiver_url(str(receiver.to)),
        "owners": receiver.owners,
        "teams": receiver.teams,
        "quiet_hours": receiver.quiet_hours,
        "timezone": receiver.timezone,
        "after": receiver.after,
        "digest": receiver.digest,
        "last": current_services().notifier.last.get(receiver.name),
    }
