"""Counts of issued, renewed and revoked certificates, kept by the leader and known to every node.

Only the leader sees certificates come and go, but Prometheus may scrape any node, and leaders change. So the counts are
in the shared map: the leader adds to them, and the next leader continues from there. They last as long as the map:
after all nodes have stopped, they restart at zero, as any counter may.

A deleted certificate keeps its own counts until monitoring has seen them. From then on they are part of a sum for its
issuer and owner, so that names which live for an hour don't fill the map.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from datetime import timedelta
from sys import intern

import msgspec
import trio
from msgspec.structs import replace

from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.times import milliseconds
from acme_manager.errors import Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.ports.issuance import Step
from acme_manager.services.activity.attempts import IssuanceProgress
from acme_manager.services.state.state import State
from acme_manager.services.state.tables import Entries
from acme_manager.util.concurrency import Gently

CREATED, RENEWED, REVOKED = EVENTS = ("created", "renewed", "revoked")

Labels = tuple[str, str, str, str]  # issuer, owner, domain, name

_PAUSE = 1.0  # a burst of events costs one write for each count
_SEEN = timedelta(hours=1)  # after the last change; then the counts are added to a sum


class Count(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """How often each event has happened to a certificate, and when the last one did, in Unix milliseconds."""

    labels: Labels = msgspec.field(name="of")
    at: int = 0
    created: int = 0
    renewed: int = 0
    revoked: int = 0

    def __getitem__(self, event: str) -> int:
        number: int = getattr(self, event)
        return number

    @property
    def is_sum(self) -> bool:
        """Whether the counts are the sum for all deleted certificates of an owner and an issuer."""
        return not any(self.labels[2:])


class Counters:
    """Counts the events that `progress` publishes, by certificate. Enter `subscribed`, and run `flush_forever`."""

    def __init__(self, shared: SharedMap, state: State, progress: IssuanceProgress, clock: Clock) -> None:
        self._state = state
        self._progress = progress
        self._clock = clock
        self._entries = Entries(shared, "counter/", _read)
        self._counts: dict[str, Count] = {}  # by key in the map
        self._pending: dict[Labels, Counter[str]] = {}
        self._waiting = trio.Event()

    def all(self) -> Collection[Count]:
        """Return a view of all counts, which never decrease."""
        return self._counts.values()

    def add(self, event: str, id: CertificateId) -> None:
        """Count one event; it shows within about a second."""
        self._pending.setdefault((id.issuer, id.owner, id.domain, id.name), Counter())[event] += 1
        self._waiting.set()

    @contextmanager
    def following(self) -> Iterator[None]:
        """Follow the shared map and the issuance steps while the block runs."""
        with self._entries.watched_by(self._changed), self._progress.watched_by(self._see):
            yield

    async def run(self) -> None:
        """Write new counts to the map, immediately after an idle period. Never returns."""
        try:
            while True:
                await self._waiting.wait()
                self._write()
                await trio.sleep(_PAUSE)
        finally:
            self._write()

    async def add_up_gone(self) -> None:
        """As the leader, add the counts of deleted certificates to sums. Raises NotLeader, NoQuorum."""
        cutoff = milliseconds(self._clock.now() - _SEEN)
        async for key in Gently(tuple(self._counts)):
            counts = self._counts.get(key)
            if counts is not None and counts.at < cutoff and not counts.is_sum and not self._there(counts):
                self._entries.remove(key)
                self._put((*counts.labels[:2], "", ""), counts)

    def _see(self, id: CertificateId, step: Step) -> None:
        if step is Step.REVOKED:
            self.add(REVOKED, id)
        elif step is Step.STORED:
            certificate = self._state.certificates.get(id.key)
            self.add(RENEWED if certificate is not None and certificate.renewal_count else CREATED, id)

    def _there(self, one: Count) -> bool:
        issuer, owner, domain, name = one.labels
        return self._state.certificates.get(CertificateId(owner, issuer, domain, name).key) is not None

    def _write(self) -> None:
        try:
            for labels, counted in tuple(self._pending.items()):
                self._put(labels, counted)
                del self._pending[labels]
        except Unavailable:
            return  # no longer the leader: the rest is added if it leads again
        self._waiting = trio.Event()

    def _put(self, labels: Labels, more: Counter[str] | Count) -> None:
        key = _key(labels)
        current = self._counts.get(key) or Count(labels)
        sums = {event: current[event] + more[event] for event in EVENTS}
        self._entries.put(key, Count(labels, milliseconds(self._clock.now()), **sums))

    def _changed(self, key: str, new: Count | None) -> None:
        if new is None:
            self._counts.pop(key, None)
            return
        current = self._counts.get(key, new)
        # A leader that missed its predecessor's last write starts below it, but a counter must not decrease.
        self._counts[key] = Count(
            current.labels, new.at, **{event: max(current[event], new[event]) for event in EVENTS}
        )


def _key(labels: Labels) -> str:
    # Hashed, because names can be too long for a key and can contain any separator.
    return hashlib.blake2b(json.dumps(labels).encode(), digest_size=16).hexdigest()


def _read(_key: str, value: bytes) -> Count:
    counts = msgspec.json.decode(value, type=Count)
    issuer, owner, domain, name = counts.labels
    return replace(counts, labels=(intern(issuer), intern(owner), domain, name))
