"""Produces the event streams of waiting agents (domain/hosts/event_stream.py).

Each event is authorized like a new request. If that fails, the stream just ends, and the agent's next request gets the
reason.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Collection
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import attrs
import trio

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.hosts.event_stream import HEARTBEAT_INTERVAL_SECONDS, StreamEvent
from acme_manager.errors import NotAuthenticated, Unavailable
from acme_manager.services.access.freshness import AccessFreshness
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.services.activity.long_poll import CertificateLongPoll
from acme_manager.services.agent_streams.presence import HostPresence
from acme_manager.services.catalogue.hosts import HostCatalogue
from acme_manager.services.health.isolation import IsolationMonitor
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.util.concurrency import WakeupEvent

_BATCH_SECONDS = 5.0  # heartbeats that are sent together share event loop iterations, and the leader's confirmation
_NODE_CHECK_INTERVAL_SECONDS = 2.0
_NEW_NODE_SETTLE_SECONDS = 10.0  # until gossip has brought a new node's TLS certificate
_RECONNECTS_PER_SECOND = 100  # after this node has stopped; each reconnect costs another node a TLS handshake


@attrs.frozen(kw_only=True)
class StreamRequest:
    """What a caller waits for. Without `watched_keys`, the caller watches all accessible certificates."""

    token: Token
    bearer: str = attrs.field(repr=False)
    access: CertificateAccessFilter
    digest: str
    watched_keys: Collection[str]
    seconds: float
    host: str


class _Snapshot(NamedTuple):
    """The state whose change makes a stream send an event, or end, without waiting for the next heartbeat."""

    digest: str
    list_version: str
    token: Token | None
    is_closed: bool


@attrs.define(kw_only=True, eq=False, repr=False)
class AgentStreams:
    """Generates the events of this node's streams. Start `monitor_node_forever` before use."""

    presence: HostPresence
    _deps: NodeDeps
    _changes: CertificateLongPoll
    _tokens: Tokens
    _freshness: AccessFreshness
    _reports: HostReportRegistry
    _hosts: HostCatalogue
    _isolation: IsolationMonitor
    open_count: int = attrs.field(default=0, init=False)
    _stream_opened: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _is_cut_off: bool = attrs.field(default=False, init=False)
    _new_node_settles_at: float = attrs.field(default=-math.inf, init=False)

    async def generate_events(self, request: StreamRequest) -> AsyncGenerator[StreamEvent]:
        """Yield an event now, and then heartbeats until the digest changes or the time is over.

        Ends without a final event if the token loses its validity or access, or if this node stops or is cut off.
        """
        opened_at = trio.current_time()
        ends_at = _compute_batched_deadline(request.seconds)
        host_key = f"{request.token.username}/{request.host}"
        self.open_count += 1
        self._stream_opened.notify()
        try:
            with self.presence.track_stream(host_key, request.token.id), suppress(NotAuthenticated, Unavailable):
                while not self._is_closed:
                    await self._changes.prepare_list_version(request.access)
                    await self._freshness.confirm_token(request.token.id)
                    token = self._tokens.authenticate(request.bearer)
                    if token is not request.token and token.read_access != request.access:
                        return
                    sent = self._take_snapshot(request)
                    now = trio.current_time()
                    has_new_node = opened_at < self._new_node_settles_at <= now  # the next response announces the node
                    is_final = sent.digest != request.digest or now >= ends_at or has_new_node
                    event = self._build_event(request, token, sent, is_final=is_final)
                    yield event  # noqa: ASYNC119 the caller closes the generator
                    if is_final or sent.is_closed:
                        return
                    await self._wait_for_next_event(request, sent, ends_at)
        finally:
            self.open_count -= 1

    async def monitor_node_forever(self) -> None:
        """Notice new nodes, and wake all streams when this node is cut off or has no list versions. Never returns."""
        had_list_versions = True
        node_urls = self._list_node_urls()
        while True:
            if not self.open_count and not self._is_cut_off:
                await self._stream_opened.wait()
                node_urls = self._list_node_urls()
            await trio.sleep(_NODE_CHECK_INTERVAL_SECONDS)
            self._is_cut_off = self._isolation.explain_missing_leader() is not None
            if self._is_cut_off or (had_list_versions and not self._changes.has_list_versions):
                self._changes.wake_all()
            had_list_versions = self._changes.has_list_versions
            previous_urls = node_urls
            node_urls = self._list_node_urls()
            if node_urls - previous_urls:
                self._new_node_settles_at = trio.current_time() + _NEW_NODE_SETTLE_SECONDS

    def _list_node_urls(self) -> set[str]:
        return {str(member.get("url", "")) for member in self._deps.ring.describe_members()}

    @property
    def _is_closed(self) -> bool:
        return self._is_cut_off or self._changes.is_closed

    def _take_snapshot(self, request: StreamRequest) -> _Snapshot:
        return _Snapshot(
            self._changes.get_digest(request.access, request.watched_keys),
            self._changes.get_list_version(request.access),
            self._deps.state.tokens.get(request.token.id),
            self._is_closed,
        )

    def _build_event(self, request: StreamRequest, token: Token, snapshot: _Snapshot, *, is_final: bool) -> StreamEvent:
        is_visible = partial(self._hosts.can_view_installed_certificate, request.access, token.username)
        is_renewal_due = self._tokens.is_renewal_due(token, request.bearer)  # the list's response tells the agent
        return StreamEvent(
            digest=snapshot.digest,
            time=int(self._deps.clock.now().timestamp()),
            list_version="" if is_renewal_due else snapshot.list_version,
            redeliver=dict(self._reports.pending_redeliveries(token.username, is_visible)),
            reconnect_within=self.open_count // _RECONNECTS_PER_SECOND,
            final=is_final,
        )

    async def _wait_for_next_event(self, request: StreamRequest, sent: _Snapshot, ends_at: float) -> None:
        await self._changes.wait_until(
            lambda: self._take_snapshot(request) != sent,
            (request.token.id, *(request.watched_keys or (request.access,))),
            min(ends_at, _compute_batched_deadline(HEARTBEAT_INTERVAL_SECONDS)),
        )


def _compute_batched_deadline(seconds: float) -> float:
    """Return the Trio time after `seconds`. A long wait ends slightly earlier, together with other waits."""
    deadline = trio.current_time() + seconds
    return deadline if seconds < HEARTBEAT_INTERVAL_SECONDS else deadline - deadline % _BATCH_SECONDS
