"""`/ui/notifications`: the notification receivers, their last delivery results, and test notifications."""

from __future__ import annotations

from typing import Any
from urllib.parse import parse_qs

from quart import Blueprint, Response

from acme_manager.api.request import current_request, services
from acme_manager.config.model import Receiver
from acme_manager.domain.service_snippets import SetupStep
from acme_manager.services.notifications.notifier import Sending
from acme_manager.web.forms import PATIENCE, Form, on_leader_if_any, submitted
from acme_manager.web.guides import Guide
from acme_manager.web.page import page_or_json
from acme_manager.web.viewer import Viewer, find_overseer

routes = Blueprint("ui_notifications", __name__, url_prefix="/ui")

ADDRESSES = {
    "Mail": "mailtos://acme:PASSWORD@mail.example.com?from=acme@example.com&to=ann@example.com,ben@example.com",
    "Slack": "https://hooks.slack.com/services/T00000000/B00000000/XXXXXXXXXXXXXXXXXXXXXXXX",
    "PagerDuty": "pagerduty://INTEGRATION_KEY@API_KEY",
}
"""The same examples as in docs/operations/notifications.md."""
_LINES = "  notifications:\n    - name: operations\n      to: {}\n"
_WHERE = "config.yml, below common:"


@routes.get("/notifications")
async def notifications() -> Response:
    """Show the page. The leader renders it, since it sends the messages."""
    viewer = await find_overseer()
    return await on_leader_if_any(lambda: _page(viewer), within=PATIENCE)


@submitted(routes, "notifications-test", "notification.test", admin=True)
async def test(viewer: Viewer, form: Form) -> Response:
    """Send a test notification, and show the result."""
    current_request().audited = form["name"]
    return await _page(viewer, await services().notifier.test(form["name"], services().instance_id), form["name"])


async def _page(viewer: Viewer, tested: Sending | None = None, name: str = "") -> Response:
    receivers = [_receiver(receiver) for receiver in services().settings.common.notifications]
    return await page_or_json(
        "notifications.html",
        viewer,
        receivers,
        receivers=receivers,
        guides=[
            Guide(name=service, steps=(SetupStep(_LINES.format(url), _WHERE),)) for service, url in ADDRESSES.items()
        ],
        unheard=services().notifier.unheard(services().owners.all()),
        tested=tested,
        name=name,
    )


def _address(to: str) -> str:
    """Describe a receiver's URL without secrets: its storage location, its email recipients or its scheme."""
    scheme, _, rest = to.partition("://")
    if not scheme.startswith("mailto") or not rest:
        return scheme
    return f"email to {', '.join(parse_qs(rest.partition('?')[2]).get('to', ['the sender']))}"


def _receiver(one: Receiver) -> dict[str, Any]:
    """Return a receiver's non-secret settings and its last delivery result."""
    return {
        "name": one.name,
        "to": "signed webhook" if one.signing_secret else _address(str(one.to)),
        "owners": one.owners,
        "teams": one.teams,
        "quiet_hours": one.quiet_hours,
        "timezone": one.timezone,
        "after": one.after,
        "digest": one.digest,
        "last": services().notifier.last.get(one.name),
    }
