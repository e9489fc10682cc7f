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
import prometheus_client
import trio
from msgspec.structs import replace

from acme_manager.common.errors import Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import SharedMapRecords

CREATED, RENEWED, REVOKED = EVENTS = ("created", "renewed", "revoked")

Labels = tuple[str, str, str, str]  # issuer, owner, domain, name

_WRITE_INTERVAL_SECONDS = 1.0  # a burst of events costs one write for each count
_DELETED_COUNT_RETENTION = timedelta(hours=1)  # after the last change; then the counts are added to a sum


class CertificateEventCounts(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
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


class CertificateEventCounter:
    """Counts the events that `progress` publishes, by certificate. Enter `subscribed`, and run `flush_forever`."""

    def __init__(
        self,
        shared: SharedMap,
        state: ClusterState,
        progress: IssuanceStepPublisher,
        clock: Clock,
        registry: prometheus_client.CollectorRegistry,
    ) -> None:
        self._state = state
        self._progress = progress
        self._clock = clock
        self._entries = SharedMapRecords(shared, "counter/", _decode_event_counts)
        self._counts: dict[str, CertificateEventCounts] = {}  # by key in the map
        self._pending: dict[Labels, Counter[str]] = {}
        self._has_pending = trio.Event()
        # `increase` misses the event that creates a series, as each new certificate does. These series start at 0.
        self._totals = prometheus_client.Counter(
            "acme_manager_certificate_events",
            "Certificates that this node created, renewed or revoked as the leader",
            ["event"],
            registry=registry,
        )
        for event in EVENTS:
            self._totals.labels(event)

    def all_counts(self) -> Collection[CertificateEventCounts]:
        """Return a view of all counts, which never decrease."""
        return self._counts.values()

    def count_event(self, event: str, id: CertificateId) -> None:
        """Count one event; it shows within about a second."""
        self._pending.setdefault((id.issuer, id.owner, id.domain, id.name), Counter())[event] += 1
        self._totals.labels(event).inc()
        self._has_pending.set()

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Follow the shared map and the issuance steps while the block runs."""
        with self._entries.watch_changes(self._on_counts_changed), self._progress.watch_steps(self._count_step):
            yield

    async def flush_forever(self) -> None:
        """Write new counts to the map, immediately after an idle period. Never returns."""
        try:
            while True:
                await self._has_pending.wait()
                self._flush_pending()
                await trio.sleep(_WRITE_INTERVAL_SECONDS)
        finally:
            self._flush_pending()

    async def aggregate_deleted_certificates(self) -> None:
        """As the leader, add the counts of deleted certificates to sums. Raises NotLeader, NoQuorum."""
        cutoff = to_unix_milliseconds(self._clock.now() - _DELETED_COUNT_RETENTION)
        async for key in CooperativeIterator(tuple(self._counts)):
            counts = self._counts.get(key)
            if counts is not None and counts.at < cutoff and not counts.is_sum and not self._certificate_exists(counts):
                self._entries.remove(key)
                self._add_to_shared_counts((*counts.labels[:2], "", ""), counts)

    def _count_step(self, id: CertificateId, step: IssuanceStep) -> None:
        if step is IssuanceStep.REVOKED:
            self.count_event(REVOKED, id)
        elif step is IssuanceStep.STORED:
            certificate = self._state.certificates.get(id.key)
            self.count_event(RENEWED if certificate is not None and certificate.renewal_count else CREATED, id)

    def _certificate_exists(self, counts: CertificateEventCounts) -> bool:
        issuer, owner, domain, name = counts.labels
        return self._state.certificates.get(CertificateId(owner, issuer, domain, name).key) is not None

    def _flush_pending(self) -> None:
        try:
            for labels, counted in tuple(self._pending.items()):
                self._add_to_shared_counts(labels, counted)
                del self._pending[labels]
        except Unavailable:
            return  # no longer the leader: the rest is added if it leads again
        self._has_pending = trio.Event()

    def _add_to_shared_counts(self, labels: Labels, increments: Counter[str] | CertificateEventCounts) -> None:
        key = _hash_labels(labels)
        current = self._counts.get(key) or CertificateEventCounts(labels)
        sums = {event: current[event] + increments[event] for event in EVENTS}
        self._entries.put(key, CertificateEventCounts(labels, to_unix_milliseconds(self._clock.now()), **sums))

    def _on_counts_changed(self, key: str, new: CertificateEventCounts | None) -> None:
        if new is None:
            self._counts.pop(key, None)
            return
        current = self._counts.get(key, new)
        # A leader that missed its predecessor's last write starts below it, but a counter must not decrease.
        self._counts[key] = CertificateEventCounts(
            current.labels, new.at, **{event: max(current[event], new[event]) for event in EVENTS}
        )


def _hash_labels(labels: Labels) -> str:
    # Hashed, because names can be too long for a key and can contain any separator.
    return hashlib.blake2b(json.dumps(labels).encode(), digest_size=16).hexdigest()


def _decode_event_counts(_key: str, value: bytes) -> CertificateEventCounts:
    counts = msgspec.json.decode(value, type=CertificateEventCounts)
    issuer, owner, domain, name = counts.labels
    return replace(counts, labels=(intern(issuer), intern(owner), domain, name))
