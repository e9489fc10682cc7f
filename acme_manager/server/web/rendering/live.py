"""`/ui/events`: notifies open pages of changes to their data (server-sent events, HTML Living Standard 9.2).

A stream lasts less than a minute, then the browser reconnects automatically. That keeps proxies from seeing an idle
connection, and ends the stream soon after the session. The next request's `Last-Event-ID` identifies missed changes.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator, Callable

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.common.errors import Unavailable
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.activity.signals import TOPICS, UiChangeNotifier, VisibilityFilter
from acme_manager.server.web.access.viewer import get_current_viewer

routes = Blueprint("ui_events", __name__, url_prefix="/ui")

_STREAM_DURATION_SECONDS = 50.0
_KEEPALIVE_INTERVAL_SECONDS = 15.0
_MIN_EVENT_INTERVAL_SECONDS = 0.3
_MAX_STREAMS_PER_NODE = 500
_MAX_STREAMS_PER_OWNER = 100  # so that one owner can't use up all streams
_RECONNECT_DELAY_MILLISECONDS = 500

_SEQUENCE_NUMBER = re.compile(r"[0-9]{1,18}")

_open_streams = trio.CapacityLimiter(_MAX_STREAMS_PER_NODE)
_stream_counts = Counter[str]()  # by owner


class ChangeEventsQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/events`. `after` is the ID of the last event that the page reflects."""

    after: str | None = None


@routes.get("/events")
async def stream_change_events() -> Response:
    """Stream events named `changed`, whose data lists the changed topics."""
    viewer = await get_current_viewer()
    owner = viewer.read_access.owner
    change_filter = _make_change_filter(viewer.read_access) if viewer.read_access.is_restricted else None
    if _open_streams.available_tokens < 1 or (owner and _stream_counts[owner] >= _MAX_STREAMS_PER_OWNER):
        raise Unavailable("this node has reached its limit of live-updating pages: close unused browser tabs", 10.0)
    signals = current_services().activity.signals
    request = current_request()
    last_event_id = request.headers.get("Last-Event-ID") or parse_query(ChangeEventsQuery).after
    sessions = current_services().access.sessions
    login = viewer.login

    def is_user_removed() -> bool:
        return login is not None and bool(login.user_id) and not sessions.is_credential_still_valid(login)

    last_sequence = _parse_last_event_id(signals, last_event_id)
    # A HEAD request must not occupy a stream.
    body = (
        b""
        if request.method == "HEAD"
        else _generate_event_stream(signals, owner, change_filter, last_sequence, is_user_removed)
    )
    response = Response(body, content_type="text/event-stream")
    response.headers["X-Accel-Buffering"] = "no"
    response.timeout = _STREAM_DURATION_SECONDS + _KEEPALIVE_INTERVAL_SECONDS
    return response


def _parse_last_event_id(signals: UiChangeNotifier, last_event_id: str | None) -> int | None:
    """Return the sequence number of the browser's page or last event, or None if this process did not issue it."""
    if last_event_id is None:
        return signals.next_sequence_number()
    epoch, _, number = last_event_id.partition("-")
    return int(number) if epoch == signals.epoch and _SEQUENCE_NUMBER.fullmatch(number) else None


def _make_change_filter(access: CertificateAccessFilter) -> VisibilityFilter:
    """Return a predicate for whether a certificate's change or deletion is visible with `access`."""
    changes = current_services().activity.changes
    certificates = current_services().certificates.actions
    last_digest = changes.get_digest(access)

    def is_change_visible(certificate_key: str) -> bool:
        nonlocal last_digest
        previous_digest = last_digest
        last_digest = changes.get_digest(access)
        return previous_digest != last_digest or certificates.is_visible(access, certificate_key)

    return is_change_visible


async def _generate_event_stream(
    signals: UiChangeNotifier,
    owner: str | None,
    change_filter: VisibilityFilter | None,
    last_sequence: int | None,
    is_user_removed: Callable[[], bool],
) -> AsyncIterator[bytes]:
    borrower = object()  # not the current task, because another task may close the stream
    _open_streams.acquire_on_behalf_of_nowait(borrower)
    _stream_counts[owner or ""] += 1
    try:
        yield b"retry: %d\n\n" % _RECONNECT_DELAY_MILLISECONDS
        if last_sequence is None:
            last_sequence = signals.next_sequence_number()
            yield _format_change_event(signals, last_sequence, set(TOPICS))
        deadline = trio.current_time() + _STREAM_DURATION_SECONDS
        while not signals.closed and (remaining_seconds := deadline - trio.current_time()) > 0:
            last_sequence, topics = await signals.wait_for_changed_topics(
                last_sequence, owner, min(remaining_seconds, _KEEPALIVE_INTERVAL_SECONDS), change_filter
            )
            if is_user_removed():
                return
            yield _format_change_event(signals, last_sequence, topics) if topics else b": still here\n\n"
            await trio.sleep(_MIN_EVENT_INTERVAL_SECONDS)
    finally:
        _open_streams.release_on_behalf_of(borrower)
        _stream_counts[owner or ""] -= 1


def _format_change_event(signals: UiChangeNotifier, sequence: int, topics: set[str]) -> bytes:
    return f"id: {signals.epoch}-{sequence}\nevent: changed\ndata: {' '.join(sorted(topics))}\n\n".encode()
