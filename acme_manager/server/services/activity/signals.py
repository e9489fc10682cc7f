"""Notifies the open pages of the web UI of changes, by topic and owner.

Changes are numbered by the time, so that no page learns from its number how much has changed for others.
"""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import takewhile

import trio

from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.util.concurrency import ChangeWaiters, WakeupEvent
from acme_manager.domain.clock_skew import CLOCK_ATTRIBUTE
from acme_manager.server.services.activity import fetches
from acme_manager.server.services.issuers.dns_status import DNS_STATUS_PREFIXES
from acme_manager.server.services.issuers.health import IssuerHealthRegistry
from acme_manager.server.services.state.state import ClusterState

CERTIFICATES, ATTEMPTS, OPERATIONS, TOKENS, CLUSTER, ISSUERS, REPORTS, AUDIT, APPROVALS, ENDPOINTS = TOPICS = (
    "certificates", "attempts", "operations", "tokens", "cluster", "issuers", "reports", "audit", "approvals",
    "endpoints",
)  # fmt: skip

_POLL_INTERVAL_SECONDS = 1.0  # for state that does not announce its changes
_ALL_OWNERS = ""
_MAX_CERTIFICATE_CHANGES = 5000  # remembered, so that restricted users get only visible changes

VisibilityFilter = Callable[[str], bool]
"""Returns whether a user may see changes of the certificate with this key."""


class UiChangeNotifier:
    """The last change of each topic, by owner. An owner's page is not woken by changes to what others own."""

    def __init__(self, state: ClusterState, ring: ClusterPort, issuer_health: IssuerHealthRegistry) -> None:
        self._state = state
        self._ring = ring
        self._issuer_health = issuer_health
        self.epoch = secrets.token_hex(4)  # numbers of another node, or of an earlier process, mean nothing here
        self._sequence = 0
        self._last_changes: dict[str | None, dict[str, int]] = {}  # by topic, for each owner and for administrators
        # Each change has a number, topic, and the certificate's key.
        self._certificate_changes = deque[tuple[int, str, str]](maxlen=_MAX_CERTIFICATE_CHANGES)
        self._waits = ChangeWaiters[None]()
        self.close_when = self._waits.close_on_shutdown
        self._wait_started = WakeupEvent()
        self._polled_status: dict[str, object] = {}  # by topic

    def next_sequence_number(self) -> int:
        """Return a number above that of every change so far, and below that of the next."""
        self._sequence = max(self._sequence + 1, int(trio.current_time() * 1e6))
        return self._sequence

    @property
    def cursor(self) -> str:
        """A cursor with which a client can later ask what has changed."""
        self._poll_cluster_and_issuers()  # a change from before the cursor must not be announced after the cursor
        return f"{self.epoch}-{self.next_sequence_number()}"

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Record changes while the block runs."""
        state = self._state
        watch = self._ring.watch
        with ExitStack() as stack:
            for table, topic in ((state.certificates, CERTIFICATES), (state.renewals, CERTIFICATES)):
                stack.enter_context(table.watch_changes(partial(self._record_certificate_change, topic)))
            for listed, topic in ((state.directives, OPERATIONS), (state.tokens, TOKENS)):
                stack.enter_context(listed.watch_changes(partial(self._record_change, topic, _ALL_OWNERS)))
            for prefix, topic in (("attempt/", ATTEMPTS), ("report/", REPORTS)):
                stack.enter_context(watch(prefix, self._make_prefix_listener(prefix, topic)))
            for prefix in ("approval/", "asked/", "queued-request/"):
                stack.enter_context(watch(prefix, lambda _key, _value: self._record_change(APPROVALS, _ALL_OWNERS)))
            for prefix in DNS_STATUS_PREFIXES:
                stack.enter_context(watch(prefix, lambda _key, _value: self._record_change(ISSUERS, _ALL_OWNERS)))
            stack.enter_context(watch("audit/", lambda _key, _value: self._record_change(AUDIT, _ALL_OWNERS)))
            for prefix in ("endpoint/", "endpoint-name/", "endpoint-state/"):
                stack.enter_context(
                    watch(prefix, lambda key, _value: self._record_change(ENDPOINTS, key.split("/")[1]))
                )
            stack.enter_context(watch("member/", self._on_node_attribute_changed))
            yield

    @property
    def write_version(self) -> tuple[int, ...]:
        """A value that changes with every audited action, and with every certificate, team, token and approval."""
        last_changes = self._last_changes.get(None, {})
        sequence_numbers = (last_changes.get(topic, 0) for topic in (AUDIT, TOKENS, APPROVALS))
        return self._state.certificates.change_count, self._state.teams.change_count, *sequence_numbers

    def announce_change(self, topic: str) -> None:
        """Record a change of a topic that concerns all owners."""
        self._record_change(topic, _ALL_OWNERS)

    async def poll_cluster_and_issuers_forever(self) -> None:
        """Poll the state that does not announce its changes, while a page is open. Never returns."""
        while True:
            self._poll_cluster_and_issuers()
            await trio.sleep(_POLL_INTERVAL_SECONDS)
            if None not in self._waits:
                await self._wait_started.wait()

    def _poll_cluster_and_issuers(self) -> None:
        for topic, status in ((CLUSTER, self._snapshot_cluster_status()), (ISSUERS, self._snapshot_issuer_status())):
            if self._polled_status.get(topic, status) != status:
                self._record_change(topic, _ALL_OWNERS)
            self._polled_status[topic] = status

    @property
    def closed(self) -> bool:
        """Whether the server stops, which open pages must not hold up."""
        return self._waits.closed

    async def wait_for_changed_topics(
        self, since: int, owner: str | None, timeout: float, is_visible: VisibilityFilter | None = None
    ) -> tuple[int, set[str]]:
        """Return the new sequence number and the topics changed after `since`, for an owner or an administrator (None).

        Returns as soon as a topic has changed, or with no topics after `timeout` seconds. Pass `is_visible` for users
        who don't see all certificates of their owner.
        """
        topics = set[str]()
        with trio.move_on_after(timeout):
            while not (self.closed or topics):
                topics = self._visible_topics_since(since, owner, is_visible)
                since = self.next_sequence_number()
                self._wait_started.notify()
                if not topics:
                    await self._waits.wait_for_change(None)
        return since, topics

    def _visible_topics_since(self, since: int, owner: str | None, is_visible: VisibilityFilter | None) -> set[str]:
        if is_visible is not None:
            later = takewhile(lambda change: change[0] > since, reversed(self._certificate_changes))
            topics = {topic for _, topic, key in later if key.startswith(f"{owner}/") and is_visible(key)}
            return topics | self._owner_topics_since(_ALL_OWNERS, since)
        return (
            self._owner_topics_since(None, since)
            if owner is None
            else self._owner_topics_since(_ALL_OWNERS, since) | self._owner_topics_since(owner, since)
        )

    def _owner_topics_since(self, owner: str | None, since: int) -> set[str]:
        return {topic for topic, number in self._last_changes.get(owner, {}).items() if number > since}

    def _record_change(self, topic: str, owner: str, _key: str = "") -> None:
        number = self.next_sequence_number()
        for audience in (owner, None):
            self._last_changes.setdefault(audience, {})[topic] = number
        self._waits.notify_change(None)

    def _record_certificate_change(self, topic: str, key: str) -> None:
        self._record_change(topic, key.partition("/")[0])
        self._certificate_changes.append((self._sequence, topic, key))

    def _on_node_attribute_changed(self, key: str, _value: bytes | None) -> None:
        # Polling is not enough: a state that a page has shown may be over by the next poll.
        if not key.endswith((f"/{fetches.FETCHES_ATTRIBUTE}", f"/{CLOCK_ATTRIBUTE}")):
            self._record_change(CLUSTER, _ALL_OWNERS)

    def _make_prefix_listener(self, prefix: str, topic: str) -> Callable[[str, bytes | None], None]:
        return lambda key, _value: self._record_certificate_change(topic, key.removeprefix(prefix))

    def _snapshot_cluster_status(self) -> object:
        fields = ("name", "state", "status", "incarnation", "voter")
        members = [tuple(map(member.get, fields)) for member in self._ring.describe_members()]
        return self._ring.get_leader_name(), members

    def _snapshot_issuer_status(self) -> object:
        return {
            name: (finding.error, finding.warning, finding.order_failed_at)
            for name, finding in self._issuer_health.all().items()
        }
