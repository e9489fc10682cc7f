"""`/ui/events`: notifies open pages of changes to their data (server-sent events, HTML Living Standard 9.2).

A stream lasts less than a minute, then the browser reconnects automatically. That keeps proxies from seeing an idle
connection, and ends the stream soon after the session. The next request's `Last-Event-ID` identifies missed changes.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import AsyncIterator

import trio
from quart import Blueprint, Response

from acme_manager.api.request import current_request, services
from acme_manager.domain.access import Access
from acme_manager.errors import Unavailable
from acme_manager.services.activity.signals import TOPICS, Notices, Signals
from acme_manager.web.viewer import find_viewer

routes = Blueprint("ui_events", __name__, url_prefix="/ui")

_LASTS = 50.0
_BEAT = 15.0
_PAUSE = 0.3
_MOST = 500
_MOST_OF_ONE = 100  # so that one owner can't use up all streams
_AGAIN = 500

_NUMBER = re.compile(r"[0-9]{1,18}")

_open_streams = trio.CapacityLimiter(_MOST)
_streams_of = Counter[str]()  # by owner


@routes.get("/events")
async def events() -> Response:
    """Stream events named `changed`, whose data lists the changed topics."""
    viewer = await find_viewer()
    owner = viewer.read_access.owner
    change_filter = _noticing(viewer.read_access) if viewer.read_access.limited else None
    if _open_streams.available_tokens < 1 or (owner and _streams_of[owner] >= _MOST_OF_ONE):
        raise Unavailable("this node has reached its limit of live-updating pages: close unused browser tabs", 10.0)
    signals = services().signals
    request = current_request()
    last_event_id = request.headers.get("Last-Event-ID") or request.args.get("after")
    # A HEAD request must not occupy a stream.
    body = b"" if request.method == "HEAD" else _stream(signals, owner, change_filter, _known(signals, last_event_id))
    response = Response(body, content_type="text/event-stream")
    response.headers["X-Accel-Buffering"] = "no"
    response.timeout = _LASTS + _BEAT
    return response


def _known(signals: Signals, last: str | None) -> int | None:
    """Return the sequence number of the browser's page or last event, or None if this process did not issue it."""
    if last is None:
        return signals.now()
    epoch, _, number = last.partition("-")
    return int(number) if epoch == signals.epoch and _NUMBER.fullmatch(number) else None


def _noticing(access: Access) -> Notices:
    """Return a predicate for whether a certificate's change or deletion is visible with `access`."""
    changes = services().changes
    certificates = services().certificates
    last_digest = changes.digest(access)

    def is_change_visible(certificate_key: str) -> bool:
        nonlocal last_digest
        previous_digest = last_digest
        last_digest = changes.digest(access)
        return previous_digest != last_digest or certificates.sees(access, certificate_key)

    return is_change_visible


async def _stream(
    signals: Signals, owner: str | None, notices: Notices | None, known: int | None
) -> AsyncIterator[bytes]:
    borrower = object()  # not the current task, because another task may close the stream
    _open_streams.acquire_on_behalf_of_nowait(borrower)
    _streams_of[owner or ""] += 1
    try:
        yield b"retry: %d\n\n" % _AGAIN
        if known is None:
            known = signals.now()
            yield _event(signals, known, set(TOPICS))
        deadline = trio.current_time() + _LASTS
        while not signals.closed and (remaining_seconds := deadline - trio.current_time()) > 0:
            known, topics = await signals.wait(known, owner, min(remaining_seconds, _BEAT), notices)
            yield _event(signals, known, topics) if topics else b": still here\n\n"
            await trio.sleep(_PAUSE)
    finally:
        _open_streams.release_on_behalf_of(borrower)
        _streams_of[owner or ""] -= 1


def _event(signals: Signals, number: int, topics: set[str]) -> bytes:
    return f"id: {signals.epoch}-{number}\nevent: changed\ndata: {' '.join(sorted(topics))}\n\n".encode()
