"""The event stream between a server and a waiting agent: its events and its timing.

A stream is a long poll with heartbeats. The stream ends at the first change, so even a proxy that buffers the response
delays no change.
"""

from __future__ import annotations

import msgspec

EVENT_STREAM_MEDIA_TYPE = "text/event-stream"
LIST_VERSION_HEADER = "List-Version"
HEARTBEAT_INTERVAL_SECONDS = 50.0  # common proxies time out after 60
MAX_STREAM_SECONDS = 1800

_DATA_PREFIX = "data:"


class StreamEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The current state of a caller's certificates. Each event is complete, so a lost event needs no replay."""

    digest: str  # of the watched certificates
    time: int  # the server's clock, in Unix seconds
    list_version: str = ""  # of the caller's whole list; empty: the caller can't reuse any list
    redeliver: dict[str, int] = {}
    csr_asked_at: int = 0  # Unix milliseconds of the latest request for a CSR that an order waits for; 0: none
    loop_seen_at: int = 0  # Unix seconds of the latest check that has found a name in a redirect loop; 0: no loop
    report_due: bool = False  # only a report can show that another machine has not replaced the caller's machine
    reconnect_within: int = 0  # seconds over which clients spread their next requests if the stream is interrupted
    final: bool = False  # the digest has changed, or the time is over; without this event, the stream was interrupted


def encode_stream_event(event: StreamEvent) -> bytes:
    """Return an event as a server-sent event (HTML Living Standard 9.2)."""
    return b"%s %s\n\n" % (_DATA_PREFIX.encode(), msgspec.json.encode(event))


def parse_stream_line(line: str) -> StreamEvent | None:
    """Return the event in a line of a stream, or None for a separator or comment. Raises msgspec.DecodeError."""
    if not line.startswith(_DATA_PREFIX):
        return None
    return msgspec.json.decode(line.removeprefix(_DATA_PREFIX), type=StreamEvent)
