"""A webhook that records the server's notifications."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

import attrs

from tests.integration.unattended.shifted_clock import ShiftedClock
from tests.support.network_location import here
from tests.support.program import WAIT_TIMEOUT_SECONDS

_MERGED_SUFFIX = re.compile(r", and \d+ more with the same cause$")


@attrs.frozen(kw_only=True)
class Notification:
    received_at: datetime
    incident: str  # shared by the notifications of one alert
    is_resolution: bool
    title: str
    text: str

    @property
    def reports_outage(self) -> bool:
        return "An outage is in progress" in self.text

    @property
    def predicts_outage(self) -> bool:
        return "clients will get TLS errors from" in self.text

    def mentions(self, name: str) -> bool:
        return name in self.title or name in self.text

    def resolves(self, earlier: Notification) -> bool:
        """Return True if this resolution ends an earlier notification. A merged notification has its own ID."""
        first_title = _MERGED_SUFFIX.sub("", earlier.title)
        return self.incident == earlier.incident or self.mentions(f"Resolved: {first_title}")


@attrs.frozen
class Inbox:
    url: str
    notifications: list[Notification]

    def list_unresolved(self, at: datetime) -> list[Notification]:
        """Return the notifications that had arrived by a given time, and had no resolution then."""
        unresolved = []
        for notification in self.notifications:
            if notification.received_at > at:
                break
            if notification.is_resolution:
                incidents = {earlier.incident for earlier in unresolved if notification.resolves(earlier)}
                unresolved = [earlier for earlier in unresolved if earlier.incident not in incidents]
            else:
                unresolved.append(notification)
        return unresolved

    def list_latest_unresolved(self, at: datetime) -> list[Notification]:
        """Like `list_unresolved`, with only the last notification of each alert."""
        return list({notification.incident: notification for notification in self.list_unresolved(at)}.values())


@contextmanager
def open_inbox(clock: ShiftedClock) -> Iterator[Inbox]:
    """Listen in a thread, because commands on the machines block the test's thread."""
    notifications = []

    class Handler(BaseHTTPRequestHandler):
        timeout = WAIT_TIMEOUT_SECONDS

        def do_POST(self) -> None:
            data = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["data"]
            notification = Notification(
                received_at=clock.now(),
                incident=data["id"].partition("-")[0],
                is_resolution=data["kind"] == "solved",
                title=data["title"],
                text=data["text"],
            )
            notifications.append(notification)
            print(f"{clock.now():%F %T} {notification.title}: {notification.text!r}")  # noqa: T201 for failures
            self.send_response_only(HTTPStatus.NO_CONTENT)
            self.end_headers()

    with here().entered():
        server = TCPServer((here().address, 0), Handler)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield Inbox(f"http://{here().address}:{server.server_address[1]}/", notifications)
        finally:
            server.shutdown()
