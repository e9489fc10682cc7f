"""Keeps the health of every certificate up to date, and counts the certificates by level."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import datetime
from typing import Protocol

import trio

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.health.assessment import CertificateAssessment
from acme_manager.domain.health.health import HealthLevel, HealthReason, evaluate_health
from acme_manager.domain.health.reasons import list_certificate_reasons
from acme_manager.domain.health.unused import UNUSED_KEYS
from acme_manager.domain.orders.validation_advice import ValidationDiagnosis
from acme_manager.server.services.hosts.status.index import HostIndex
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow
from acme_manager.server.services.runtime.queues import DelayQueue
from acme_manager.server.services.state.tables import ObservableTable

FailureDiagnoser = Callable[[Certificate, str, str], ValidationDiagnosis | None]  # takes the runbook key and the error


class ReasonSource(Protocol):
    """A service that knows problems of single certificates. Its rule registers the service: see `Rule.reasons`."""

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each certificate whose reasons change, while the block runs."""

    def list_health_reasons(self, certificate: Certificate) -> Iterable[HealthReason]:
        """Return a certificate's problems. This runs for every certificate, so it must be fast."""


class ObstacleSource(Protocol):
    """A service that knows what will stop the renewal of many certificates at once."""

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each certificate that `refresh` would miss, while the block runs."""

    async def refresh(self, rows: ObservableTable[CatalogueRow], now: datetime) -> Collection[str]:
        """Update the obstacles, and return the keys of the certificates whose reasons may have changed."""

    def list_health_reasons(self, row: CatalogueRow, now: datetime) -> Iterable[HealthReason]:
        """Return the obstacles that will let a certificate expire, as of the last refresh."""


class CertificateHealthIndex:
    """Gathers each certificate's reasons from all sources, and stores the resulting health in its row.

    A row also keeps its reasons without the obstacles. When a CA fails, the conditions of its certificates therefore
    need not be evaluated again. `mark_row_dirty` asks for such an evaluation. Add all sources before `watch_sources`.
    """

    def __init__(
        self, rows: ObservableTable[CatalogueRow], hosts: HostIndexes, mark_row_dirty: Callable[[str], None]
    ) -> None:
        self.reason_sources: list[ReasonSource] = []
        self.obstacle_sources: list[ObstacleSource] = []
        self.endpoint_verifier: Callable[[Certificate], EndpointEvidence] = lambda _: EndpointEvidence.NONE
        self.failure_diagnoser: FailureDiagnoser = lambda _certificate, _runbook_key, _error: None
        self._rows = rows
        self._hosts = hosts
        self._host_index: HostIndex | None = None
        self._mark_row_dirty = mark_row_dirty
        self._counts = defaultdict[str | None, Counter[HealthLevel]](Counter)  # by owner; None: all owners
        self._outdated_keys: list[str] = []
        self._transitions = DelayQueue()
        self._refresh_lock = trio.Lock()

    @contextmanager
    def watch_sources(self) -> Iterator[None]:
        """Track the changes of all sources while the block runs."""
        with ExitStack() as stack:
            for source in self.reason_sources + self.obstacle_sources:
                stack.enter_context(source.watch_changes(self._mark_row_dirty))
            yield

    async def refresh_hosts(self) -> None:
        """Update the outages on hosts. Call this before rows are evaluated, and afterwards."""
        index = await self._hosts.get_index(ALL_CERTIFICATES)
        if self._host_index is None:
            self._host_index = index
            index.add_outage_listener(self._mark_row_dirty)

    async def refresh_obstacles(self, now: datetime) -> None:
        """Update the health that obstacles or time have changed. Call this after rows were evaluated."""
        async with self._refresh_lock:
            await self._rows.sort_cooperatively()
            for source in self.obstacle_sources:
                self._outdated_keys += await source.refresh(self._rows, now)
            async for key in CooperativeIterator(self._pop_outdated_keys(now)):
                row = self._rows.get(key)
                if row is not None:
                    self.update_row(row, now)

    def _pop_outdated_keys(self, now: datetime) -> Iterator[str]:
        while self._outdated_keys:
            yield self._outdated_keys.pop()
        yield from self._transitions.pop_due(now.timestamp())

    def collect_reasons(self, row: CatalogueRow, assessment: CertificateAssessment) -> tuple[HealthReason, ...]:
        """Return a certificate's reasons, without the obstacles."""
        self._hosts.set_unused(row.key, is_unused=assessment.inputs.is_unused)
        host_outage = None if self._host_index is None else self._host_index.find_first_outage(row.key)
        reasons = list_certificate_reasons(assessment, host_outage)
        for source in self.reason_sources:
            reasons += source.list_health_reasons(row.certificate)
        return tuple(reasons)

    def add_row(self, row: CatalogueRow) -> None:
        """Count a new row."""
        self._count(row, 1)

    def update_row(self, row: CatalogueRow, now: datetime) -> None:
        """Store the health of a row that was added."""
        reasons = list(row.own_reasons)
        if row.runbook_key not in UNUSED_KEYS:  # an obstacle would predict an outage
            for source in self.obstacle_sources:
                reasons += source.list_health_reasons(row, now)
        health = evaluate_health(reasons, now, is_verified=row.is_verified)
        if health is row.health:
            return
        self._count(row, -1)
        row.set_health(health)
        self._count(row, 1)
        if health.until is None:
            self._transitions.remove(row.key)
        else:
            self._transitions.schedule(row.key, health.until.timestamp())

    def remove_row(self, row: CatalogueRow) -> None:
        """Stop counting a row."""
        self._count(row, -1)
        self._transitions.remove(row.key)
        self._hosts.set_unused(row.key, is_unused=False)

    def count_by_level(self, owner: str | None) -> Mapping[HealthLevel, int]:
        """Return how many certificates of an owner, or of all owners, have each level."""
        counts = self._counts.get(owner) or Counter()
        return {level: counts[level] for level in HealthLevel}

    def _count(self, row: CatalogueRow, difference: int) -> None:
        self._counts[None][row.health.level] += difference
        self._counts[row.certificate.owner][row.health.level] += difference
