"""Produces the event streams of waiting agents (domain/hosts/event_stream.py).

Each event is authorized like a new request. If that fails, the stream just ends, and the agent's next request gets the
reason.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import NamedTuple

import attrs
import trio

from acme_manager.common.errors import NotAuthenticated, Unavailable
from acme_manager.common.ports.cluster import TLS_CERTIFICATE_ATTRIBUTE
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.hosts.event_stream import HEARTBEAT_INTERVAL_SECONDS, StreamEvent
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.freshness import AccessFreshness
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.activity.long_poll import CertificateLongPoll
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.hosts.reports.machines import Agent
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.catalogue import HostCatalogue
from acme_manager.server.services.hosts.streams.presence import HostPresence
from acme_manager.server.services.node_checks.isolation import IsolationMonitor
from acme_manager.server.services.runtime.dependencies import NodeDeps

_BATCH_SECONDS = 5.0  # heartbeats that are sent together share event loop iterations, and the leader's confirmation
_NODE_CHECK_INTERVAL_SECONDS = 2.0
_RECONNECTS_PER_SECOND_AND_NODE = 30  # for each remaining node; a reconnect costs up to 15 ms of CPU time


@attrs.frozen(kw_only=True)
class StreamRequest:
    """What a caller waits for. Without `watched_keys`, the caller watches all accessible certificates."""

    token: Token
    bearer: str = attrs.field(repr=False)
    access: CertificateAccessFilter
    digest: str
    watched_keys: Collection[str]
    seconds: float
    agent: Agent
    announced_urls: tuple[str, ...] | None  # of the nodes, in the response; None if the caller is not told of nodes


class _Snapshot(NamedTuple):
    """The state whose change makes a stream send an event, or end, without waiting for the next heartbeat."""

    digest: str
    list_version: str
    token: Token | None
    csr_asked_at: datetime | None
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
    _host_csrs: HostCsrStore
    _endpoints: EndpointRegistry
    open_count: int = attrs.field(default=0, init=False)
    _stream_opened: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _is_cut_off: bool = attrs.field(default=False, init=False)
    _node_urls: frozenset[str] = attrs.field(default=frozenset(), init=False)
    _other_node_count: int = attrs.field(default=0, init=False)

    async def generate_events(self, request: StreamRequest) -> AsyncGenerator[StreamEvent]:
        """Yield an event now, and then heartbeats until the digest changes or the time is over.

        Ends without a final event if the token loses its validity or access, or if this node stops or is cut off.
        """
        ends_at = _compute_batched_deadline(request.seconds)
        self.open_count += 1
        self._stream_opened.notify()
        try:
            with self.presence.track_stream(request.agent), suppress(NotAuthenticated, Unavailable):
                while not self._is_closed:
                    await self._changes.prepare_list_version(request.access)
                    await self._freshness.confirm_token(request.token.id)
                    token = self._tokens.authenticate(request.bearer)
                    if token is not request.token and token.read_access != request.access:
                        return
                    sent = self._take_snapshot(request)
                    is_over = trio.current_time() >= ends_at
                    is_final = sent.digest != request.digest or is_over or self._has_unannounced_node(request)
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
        while True:
            if not self.open_count and not self._is_cut_off:
                await self._stream_opened.wait()
            self.refresh_nodes()
            await trio.sleep(_NODE_CHECK_INTERVAL_SECONDS)
            self._is_cut_off = self._isolation.explain_missing_leader() is not None
            if self._is_cut_off or (had_list_versions and not self._changes.has_list_versions):
                self._changes.wake_all()
            had_list_versions = self._changes.has_list_versions

    def refresh_nodes(self) -> tuple[str, ...]:
        """Note the cluster's current nodes, and return the URLs that may be announced to agents.

        Agents send their tokens to these URLs, so only nodes that have the gossip key and use TLS are listed.
        """
        ring = self._deps.ring
        members = ring.describe_members()
        urls = tuple(
            member["url"]
            for member in members
            if member.get("url", "").startswith("https:")
            and ring.get_authenticated_node_attribute(member["name"], TLS_CERTIFICATE_ATTRIBUTE)
        )
        self._node_urls = frozenset(urls)
        self._other_node_count = sum(member["name"] != ring.name and member["state"] == "ACTIVE" for member in members)
        return urls

    def _has_unannounced_node(self, request: StreamRequest) -> bool:
        """Return True if the agent needs a new response to learn a node's URL."""
        return request.announced_urls is not None and not self._node_urls.issubset(request.announced_urls)

    @property
    def _is_closed(self) -> bool:
        return self._is_cut_off or self._changes.is_closed

    def _take_snapshot(self, request: StreamRequest) -> _Snapshot:
        return _Snapshot(
            self._changes.get_digest(request.access, request.watched_keys),
            self._changes.get_list_version(request.access),
            self._deps.state.tokens.get(request.token.id),
            self._host_csrs.find_latest_request_time(request.token.id),
            self._is_closed,
        )

    def _build_event(self, request: StreamRequest, token: Token, snapshot: _Snapshot, *, is_final: bool) -> StreamEvent:
        is_visible = partial(self._hosts.can_view_installed_certificate, request.access, token.username)
        is_renewal_due = self._tokens.is_renewal_due(token, request.bearer)  # the list's response tells the agent
        return StreamEvent(
            digest=snapshot.digest,
            time=int(self._deps.clock.now().timestamp()),
            list_version="" if is_renewal_due else snapshot.list_version,
            redeliver=dict(self._reports.pending_redeliveries(token.username, is_visible, request.agent.host)),
            csr_asked_at=to_unix_milliseconds(snapshot.csr_asked_at) if snapshot.csr_asked_at else 0,
            loop_seen_at=max(self._endpoints.list_redirect_loops(request.access).values(), default=0),
            report_due=self._reports.machines.is_report_due(request.agent),
            reconnect_within=self.open_count // (_RECONNECTS_PER_SECOND_AND_NODE * max(self._other_node_count, 1)),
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
