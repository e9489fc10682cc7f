"""`/ui/events`: tells open pages that something they show has changed (server-sent events, HTML Living Standard 9.2).

A stream lasts less than a minute, then the browser reconnects automatically. So no proxy sees it idle for long, and
it ends soon after the session. The `Last-Event-ID` in the next request shows what was missed in between.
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

_LASTS, _BEAT, _PAUSE = 50.0, 15.0, 0.3  # seconds: per stream; between keep-alives; between two events
_MOST = 500  # streams per node
_MOST_OF_ONE = 100  # streams per owner, so that one can't keep the others from theirs
_AGAIN = 500  # milliseconds until the browser reconnects

_NUMBER = re.compile(r"[0-9]{1,18}")

_open_streams = trio.CapacityLimiter(_MOST)
_streams_of = Counter[str]()  # by owner


@routes.get("/events")
async def events() -> Response:
    """Stream changes: events named `changed`, with the topics that have changed."""
    viewer = await find_viewer()
    owner, notices = viewer.read_access.owner, _noticing(viewer.read_access) if viewer.read_access.limited else None
    if _open_streams.available_tokens < 1 or (owner and _streams_of[owner] >= _MOST_OF_ONE):
        raise Unavailable("this node has reached its limit of live-updating pages: close unused browser tabs", 10.0)
    signals = services().signals
    request = current_request()
    last = request.headers.get("Last-Event-ID") or request.args.get("after")
    # A HEAD request must not occupy a stream.
    body = b"" if request.method == "HEAD" else _stream(signals, owner, notices, _known(signals, last))
    response = Response(body, content_type="text/event-stream")
    response.headers["X-Accel-Buffering"] = "no"
    response.timeout = _LASTS + _BEAT
    return response


def _known(signals: Signals, last: str | None) -> int | None:
    """Return the number that a browser has seen, with its page or last event; None if that is unknown."""
    if last is None:
        return signals.now()
    epoch, _, number = last.partition("-")
    return int(number) if epoch == signals.epoch and _NUMBER.fullmatch(number) else None


def _noticing(access: Access) -> Notices:
    """Return what tells whether somebody with that access notices a change of a certificate, or its end."""
    changes, certificates = services().changes, services().certificates
    seen = changes.digest(access)

    def notices(key: str) -> bool:
        nonlocal seen
        before, seen = seen, changes.digest(access)
        return before != seen or certificates.sees(access, key)

    return notices


async def _stream(
    signals: Signals, owner: str | None, notices: Notices | None, known: int | None
) -> AsyncIterator[bytes]:
    place = object()  # not the task: one may start to read the stream, and another end it
    _open_streams.acquire_on_behalf_of_nowait(place)
    _streams_of[owner or ""] += 1
    try:
        yield b"retry: %d\n\n" % _AGAIN
        if known is None:
            known = signals.now()
            yield _event(signals, known, set(TOPICS))
        end = trio.current_time() + _LASTS
        while not signals.closed and (left := end - trio.current_time()) > 0:
            known, topics = await signals.wait(known, owner, min(left, _BEAT), notices)
            yield _event(signals, known, topics) if topics else b": still here\n\n"
            await trio.sleep(_PAUSE)
    finally:
        _open_streams.release_on_behalf_of(place)
        _streams_of[owner or ""] -= 1


def _event(signals: Signals, number: int, topics: set[str]) -> bytes:
    return f"id: {signals.epoch}-{number}\nevent: changed\ndata: {' '.join(sorted(topics))}\n\n".encode()
