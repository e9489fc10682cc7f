"""Waits for a change on the server: with an event stream, or with a long poll if the server is older.

The first stream is as short as a long poll. Only if its events arrive one by one, so that no proxy buffers them, are
the following streams long.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping

import attrs
import httpx
import msgspec
import structlog
import trio

from acme_manager.agent.server.client import CertificateChangeEvent, ServerClient, StreamOptions
from acme_manager.agent.server.list_cache import ServerListCache
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.domain.hosts.event_stream import MAX_STREAM_SECONDS, StreamEvent, parse_stream_line

_log = structlog.get_logger(__name__)

_MAX_RECONNECT_SPREAD_SECONDS = 60

AcceptRedeliveries = Callable[[Mapping[str, int]], bool]
"""Records the server's redelivery requests, and returns whether any request is new for this agent."""


@attrs.define(eq=False)
class EventStreamFollower:
    """Opens one stream after the other, and passes their heartbeats to the list cache."""

    _tracker: ServerListTracker
    _cache: ServerListCache
    _random: random.Random = attrs.field(factory=random.Random)
    _are_streams_unbuffered: bool = False
    _was_interrupted: bool = False
    _reconnect_spread_seconds: int = 0
    _reader: _StreamReader | None = None
    _csr_asked_at: int = 0  # of the latest request that has started a run

    @property
    def is_report_due(self) -> bool:
        """Whether the server's latest event asks for this host's status report, even if nothing has changed."""
        event = self._reader.last_event if self._reader else None
        return event is not None and event.report_due

    @property
    def loop_seen_at(self) -> int:
        """When the server has last found a redirect loop at a name of this host, by its latest event; otherwise 0."""
        event = self._reader.last_event if self._reader else None
        return event.loop_seen_at if event else 0

    async def wait_for_change(
        self, client: ServerClient, host: str, accept_redeliveries: AcceptRedeliveries, digest: str, timeout: float
    ) -> CertificateChangeEvent:
        """Wait until the followed certificates no longer match `digest`, or the stream ends.

        `timeout` is the longest time for which the server may send nothing. The result has redelivery requests only if
        one of them is new. Raises ServerUnavailable and ServerRejectedRequest.
        """
        if self._was_interrupted:  # probably together with all other agents of the node
            await trio.sleep(self._random.uniform(0, self._reconnect_spread_seconds))
        seconds = timeout
        if self._are_streams_unbuffered and not self._was_interrupted:
            seconds = MAX_STREAM_SECONDS * self._random.uniform(0.9, 1)
        followed = self._tracker.followed
        reader = _StreamReader(
            client,
            self._tracker,
            self._cache,
            accept_redeliveries,
            digest,
            followed,
            self._csr_asked_at,
            self._tracker.digest,
        )
        self._reader = reader
        self._was_interrupted = True  # also if the request fails
        options = StreamOptions(seconds=seconds, host=host, read=reader.read_events)
        try:
            result = await client.wait_for_certificate_change(digest, timeout, reader.followed, options)
        except trio.Cancelled:  # the agent has ended the stream itself
            self._was_interrupted = False
            raise
        if reader.last_event is None:  # a long poll
            self._was_interrupted = False
            return result if accept_redeliveries(result.redeliver) else msgspec.structs.replace(result, redeliver={})
        if result.is_csr_awaited:
            self._csr_asked_at = reader.last_event.csr_asked_at
            self._cache.discard()
        self._was_interrupted = not reader.is_complete
        self._reconnect_spread_seconds = min(max(reader.last_event.reconnect_within, 0), _MAX_RECONNECT_SPREAD_SECONDS)
        self._are_streams_unbuffered = trio.current_time() - reader.first_event_at > timeout / 2
        return result


@attrs.define(eq=False)
class _StreamReader:
    """Reads one stream. `is_complete` is False if the stream was interrupted."""

    _client: ServerClient
    _tracker: ServerListTracker
    _cache: ServerListCache
    _accept_redeliveries: AcceptRedeliveries
    _digest: str
    followed: tuple[str, ...]
    _known_csr_asked_at: int
    _listed_digest: str  # the tracker's at the start; not `_digest` while the agent postpones the run for a change
    last_event: StreamEvent | None = None
    first_event_at: float = 0.0
    is_complete: bool = False
    _new_redeliveries: Mapping[str, int] = attrs.field(factory=dict)
    # Cancellation ends the loop. A `break` would leave httpx's generators to the garbage collector.
    _scope: trio.CancelScope = attrs.field(init=False)

    async def read_events(self, response: httpx.Response) -> CertificateChangeEvent:
        """Read until the stream ends or the agent has to act. Raises httpx.HTTPError if no event has arrived."""
        try:
            with trio.move_on_after(2 * MAX_STREAM_SECONDS) as self._scope:
                async for line in response.aiter_lines():
                    self._handle_line(line)
        except httpx.HTTPError as error:
            if self.last_event is None:
                raise
            _log.debug("the server's event stream was interrupted; the agent reconnects", err=repr(error))
        finally:
            self._cache.withdraw_confirmation()
        if self.last_event is None:
            raise httpx.RemoteProtocolError("the event stream has ended without a readable event")
        if not self.is_complete:
            self._client.switch_to_next_server()
        digest = self.last_event.digest
        return CertificateChangeEvent(digest, digest != self._digest, self._new_redeliveries, self._has_new_csr_request)

    @property
    def _has_new_csr_request(self) -> bool:
        return self.last_event is not None and self.last_event.csr_asked_at not in {0, self._known_csr_asked_at}

    def _handle_line(self, line: str) -> None:
        try:
            event = parse_stream_line(line)
        except msgspec.DecodeError as error:
            _log.debug("an event from the server can't be read; the agent reconnects", err=str(error))
            self._scope.cancel()
            return
        if event is None:
            return
        if self.last_event is None:
            self.first_event_at = trio.current_time()
        self.last_event = event
        self._cache.record_heartbeat(self._client, event)
        if self._accept_redeliveries(event.redeliver):
            self._new_redeliveries = event.redeliver
        is_request_outdated = (self._tracker.digest, self._tracker.followed) != (self._listed_digest, self.followed)
        self.is_complete = (
            event.final or is_request_outdated or bool(self._new_redeliveries) or self._has_new_csr_request
        )
        if self.is_complete and not event.final:  # after a final event, the connection can be reused
            self._scope.cancel()
