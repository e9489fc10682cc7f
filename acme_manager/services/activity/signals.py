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

from acme_manager.domain.clock_skew import CLOCK
from acme_manager.ports.cluster import RingPort
from acme_manager.services.activity import fetches
from acme_manager.services.issuers.health import IssuerFindings
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Waits

CERTIFICATES, ATTEMPTS, OPERATIONS, TOKENS, CLUSTER, ISSUERS, REPORTS, AUDIT, APPROVALS = TOPICS = (
    "certificates", "attempts", "operations", "tokens", "cluster", "issuers", "reports", "audit", "approvals",
)  # fmt: skip

_GLANCE = 1.0  # for state that does not announce its changes
_EVERYBODY = ""
_MOST = 5000  # remembered, so that restricted users are told only of visible changes

Notices = Callable[[str], bool]
"""Returns whether a user may see changes of the certificate with this key."""


class Signals:
    """The last change of each topic, by owner. An owner's page is not woken by changes to what others own."""

    def __init__(self, state: State, ring: RingPort, findings: IssuerFindings) -> None:
        self._state = state
        self._ring = ring
        self._findings = findings
        self.epoch = secrets.token_hex(4)  # numbers of another node, or of an earlier process, mean nothing here
        self._number = 0
        self._last: dict[str | None, dict[str, int]] = {}  # by topic, for each owner and for administrators
        self._single = deque[tuple[int, str, str]](maxlen=_MOST)  # number, topic, and the certificate's key
        self._waits = Waits[None]()
        self.close_when = self._waits.close_when

    def now(self) -> int:
        """Return a number above that of every change so far, and below that of the next."""
        self._number = max(self._number + 1, int(trio.current_time() * 1e6))
        return self._number

    @property
    def mark(self) -> str:
        """A cursor with which a client can later ask what has changed."""
        return f"{self.epoch}-{self.now()}"

    @contextmanager
    def following(self) -> Iterator[None]:
        """Record changes while the block runs."""
        state = self._state
        watch = self._ring.watch
        with ExitStack() as stack:
            for table, topic in ((state.certificates, CERTIFICATES), (state.renewals, CERTIFICATES)):
                stack.enter_context(table.watched_by(partial(self._owned, topic)))
            for listed, topic in ((state.operations, OPERATIONS), (state.tokens, TOKENS)):
                stack.enter_context(listed.watched_by(partial(self._note, topic, _EVERYBODY)))
            for prefix, topic in (("attempt/", ATTEMPTS), ("report/", REPORTS)):
                stack.enter_context(watch(prefix, self._below(prefix, topic)))
            for prefix in ("approval/", "asked/", "queued-request/"):
                stack.enter_context(watch(prefix, lambda _key, _value: self._note(APPROVALS, _EVERYBODY)))
            stack.enter_context(watch("audit/", lambda _key, _value: self._note(AUDIT, _EVERYBODY)))
            stack.enter_context(watch("member/", self._told_by_member))
            yield

    def announce(self, topic: str) -> None:
        """Record a change of a topic that concerns all owners."""
        self._note(topic, _EVERYBODY)

    async def run(self) -> None:
        """Poll the state that does not announce its changes. Never returns."""
        cluster = self._cluster_now()
        issuers = self._issuers_now()
        while True:
            await trio.sleep(_GLANCE)
            previous_cluster = cluster
            cluster = self._cluster_now()
            if cluster != previous_cluster:
                self._note(CLUSTER, _EVERYBODY)
            previous_issuers = issuers
            issuers = self._issuers_now()
            if issuers != previous_issuers:
                self._note(ISSUERS, _EVERYBODY)

    @property
    def closed(self) -> bool:
        """Whether the server stops, which open pages must not hold up."""
        return self._waits.closed

    async def wait(
        self, known: int, owner: str | None, seconds: float, notices: Notices | None = None
    ) -> tuple[int, set[str]]:
        """Return the new sequence number and the topics changed after `since`, for an owner or an administrator (None).

        Returns as soon as a topic has changed, or with no topics after `timeout` seconds. Pass `is_visible` for users
        who don't see all certificates of their owner.
        """
        topics = set[str]()
        with trio.move_on_after(seconds):
            while not (self.closed or topics):
                topics = self._since(known, owner, notices)
                known = self.now()
                if not topics:
                    await self._waits.for_change(None)
        return known, topics

    def _since(self, known: int, owner: str | None, notices: Notices | None) -> set[str]:
        if notices is not None:
            later = takewhile(lambda change: change[0] > known, reversed(self._single))
            topics = {topic for _, topic, key in later if key.startswith(f"{owner}/") and notices(key)}
            return topics | self._of(_EVERYBODY, known)
        return self._of(None, known) if owner is None else self._of(_EVERYBODY, known) | self._of(owner, known)

    def _of(self, whose: str | None, known: int) -> set[str]:
        return {topic for topic, number in self._last.get(whose, {}).items() if number > known}

    def _note(self, topic: str, owner: str, _key: str = "") -> None:
        number = self.now()
        for audience in (owner, None):
            self._last.setdefault(audience, {})[topic] = number
        self._waits.wake(None)

    def _owned(self, topic: str, key: str) -> None:
        self._note(topic, key.partition("/")[0])
        self._single.append((self._number, topic, key))

    def _told_by_member(self, key: str, _value: bytes | None) -> None:
        # Polling is not enough: a state that a page has shown may be over by the next poll.
        if not key.endswith((f"/{fetches.FACT}", f"/{CLOCK}")):
            self._note(CLUSTER, _EVERYBODY)

    def _below(self, prefix: str, topic: str) -> Callable[[str, bytes | None], None]:
        return lambda key, _value: self._owned(topic, key.removeprefix(prefix))

    def _cluster_now(self) -> object:
        fields = ("name", "state", "status", "incarnation", "voter")
        members = [tuple(map(member.get, fields)) for member in self._ring.members()]
        return self._ring.leader(), members

    def _issuers_now(self) -> object:
        return {name: (finding.ok, finding.error) for name, finding in self._findings.all().items()}
