"""Executes bulk operations on the leader, tracks their progress, and records their completion.

Certificates are reissued by the renewal scheduler (services/renewal/renewals.py), which checks the requirements of open
operations for each certificate. So the queues, limits and backoff of all renewals apply, and the first certificate to
expire goes first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta
from functools import partial

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.errors import (
    LEADER_LOG_HINT,
    AcmeManagerError,
    CertificateNotFound,
    NotLeader,
    OperationInProgress,
    OutcomeUnknown,
    RevocationPending,
    StorageDenied,
    Unavailable,
)
from acme_manager.common.observability.metrics import METRIC_PREFIX
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, run_in_background
from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationKind, BulkOperationState
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.orders.causes import classify_issuance_error, clear_renewal_failures, record_renewal_failure
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.audit.context import acting_for
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.certificates.wiring import CertificateServices
from acme_manager.server.services.features.bulk_operations.actions import BulkOperations
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.bulk_operations.drills import ReplacementDrills
from acme_manager.server.services.features.bulk_operations.progress import BulkOperationProgress, BulkProgressTracker
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER, HostReportRegistry
from acme_manager.server.services.orders.open_orders import OpenOrders
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.renewal.renewals import RenewalScheduler
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import Job
from acme_manager.server.services.runtime.queues import PerIssuerWorkQueue

_log = structlog.get_logger(__name__)

_GAUGE_STATES = ("done", "left", "failed", "host", "removed", "unrevoked")
_SCAN_COOLDOWN_FACTOR = 20  # scans take at most 1/20 of the time
_IDLE_CHECK_INTERVAL_SECONDS = 60.0  # if nothing changes
_DEBOUNCE_SECONDS = 2.0  # from a change to the next check
_PROGRESS_LOG_INTERVAL = timedelta(minutes=1)
_UNCHANGED_PROGRESS_LOG_INTERVAL = timedelta(hours=1)
_REVOCATION_RETRY_INTERVAL = timedelta(minutes=10)
_MAX_REVOCATION_RETRIES_PER_RUN = 20


class _OperationRunState(msgspec.Struct, eq=False):
    """The leader's in-memory state for one bulk operation."""

    already_busy_keys: set[str]  # busy when the leader first saw the operation: that work may predate it
    logged_at: datetime
    logged_counts: Mapping[str, int] = {}
    ari_requested: bool = False  # whether CAs have been asked for renewal windows
    started_keys: set[str] = set()  # keys whose failures belong to the operation


@attrs.define(eq=False, kw_only=True)
class BulkOperationRunner:
    """Executes the open bulk operations. Runs only on the leader, alongside the renewals, until its term ends."""

    _deps: NodeDeps
    _directives: BulkDirectives
    _lifecycle: CertificateServices
    _operations: BulkOperations
    _drills: ReplacementDrills
    _open_orders: OpenOrders
    _host_csrs: HostCsrStore
    _attempts: IssuanceAttemptLog
    _renewals: RenewalScheduler
    _revocation_queue: BulkRevocationQueue
    _reports: HostReportRegistry
    _progress_gauge: Gauge
    wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _nursery: trio.Nursery | None = attrs.field(default=None, init=False)
    _run_states: dict[str, _OperationRunState] = attrs.field(factory=dict, init=False)
    _dirty: bool = attrs.field(default=True, init=False)  # something has changed since the last check
    _cooldown_until: float = attrs.field(default=0.0, init=False)
    _checked_at: float = attrs.field(default=0.0, init=False)
    _revocation_retry_at: dict[str, datetime] = attrs.field(factory=dict, init=False)
    _is_wakeup_scheduled: bool = attrs.field(default=False, init=False)

    @staticmethod
    def register_progress_gauge(registry: CollectorRegistry) -> Gauge:
        """Register the gauge for the progress of unfinished operations."""
        return Gauge(
            f"{METRIC_PREFIX}_operation_items",
            "Certificates of an unfinished bulk operation, by state: done; left (still pending); failed (pending "
            "after an error); host (pending until a host's agent acts); removed (deleted before being processed); "
            "unrevoked (replaced, old certificate not yet revoked). 'left' includes 'failed' and 'host'",
            ["operation", "state"],
            registry=registry,
        )

    @asynccontextmanager
    async def run_during_leader_term(self) -> AsyncIterator[None]:
        """Run operations while the block runs, which is one term of this node as the leader."""
        self._run_states.clear()
        self._revocation_retry_at.clear()
        self._is_wakeup_scheduled = False
        self._revocation_queue.reset_queues()
        self._on_operation_changed()
        with (
            self._directives.table.watch_changes(self._on_operation_changed),
            self._deps.state.certificates.watch_changes(self._mark_dirty),
            self._deps.state.renewals.watch_changes(self._mark_dirty),
            self._reports.watch_changes(self._mark_dirty),
            self._deps.jobs.watch_ended_jobs(self._mark_dirty),  # a job ends after its last change, or without any
        ):
            async with run_in_background() as nursery:
                self._nursery = nursery
                try:
                    yield
                finally:
                    self._nursery = None
                    self._progress_gauge.clear()

    async def check_open_operations(self) -> None:
        """Check every unfinished operation, if something has changed or the idle interval has passed."""
        assert self._nursery is not None, "open() owns what is under way"
        if not (self._renewals.is_running and self._deps.tasks.runs.has_finished_a_run(HOSTS_WORKER)):
            self._schedule_wakeup()  # renewals are still starting, or the hosts' reports are not loaded yet
            return
        self._retry_pending_revocations()
        began = trio.current_time()
        if began < self._cooldown_until:
            self._schedule_wakeup()
            return
        if not (self._dirty or began >= self._checked_at + _IDLE_CHECK_INTERVAL_SECONDS):
            return
        self._dirty = False
        self._checked_at = began
        for ended_id in self._run_states.keys() - {operation.id for operation in self._directives.open}:
            self._drop_run_state(ended_id)
        for record in tuple(self._open_orders.records.values()):
            await self._withdraw_if_stopped(record.certificate.id)
        for operation in self._directives.open:
            await self._check_operation(operation)
        self._revocation_queue.start_queued_revocations(self._nursery, self.wakeup.notify)
        self._cooldown_until = began + _SCAN_COOLDOWN_FACTOR * (trio.current_time() - began)

    async def _withdraw_if_stopped(self, id: CertificateId) -> None:
        """End an order that a paused or aborted operation has started, and that still waits for its host's CSR."""

        async def withdraw(_job: Job[None]) -> None:
            await self._open_orders.withdraw(id)
            self._attempts.delete_interrupted_attempts(id)

        record = self._open_orders.get_record(id)
        if record is not None and not record.csr and self._is_for_stopped_operation(record):
            with suppress(AcmeManagerError):  # the next check tries again
                await self._deps.jobs.start_or_join(id.key, "withdraw", withdraw, supersedes=True).wait_for_result()

    def _is_for_stopped_operation(self, record: OrderRecord) -> bool:
        operations = filter(None, map(self._directives.table.get, record.directive_ids))
        stopped_states = {BulkOperationState.PAUSED, BulkOperationState.ABORTED}
        return any(
            operation.state in stopped_states and operation.renewal_reason in record.reason for operation in operations
        )

    def _on_operation_changed(self, _id: str = "") -> None:
        self._dirty = True
        self._cooldown_until = 0.0
        self.wakeup.notify()

    def _mark_dirty(self, _key: str) -> None:
        self._dirty = True
        if self._directives.open:
            self._schedule_wakeup()

    def _schedule_wakeup(self) -> None:
        """Schedule the next check after a short delay, so that many certificate changes cause only one check."""
        if self._nursery is not None and not self._is_wakeup_scheduled:
            self._is_wakeup_scheduled = True
            self._nursery.start_soon(self._wake_after_delay)

    async def _wake_after_delay(self) -> None:
        await trio.sleep(_DEBOUNCE_SECONDS)
        self._is_wakeup_scheduled = False
        self.wakeup.notify()

    async def _check_operation(self, operation: BulkOperation) -> None:
        is_target_missing = operation.to and operation.to not in self._deps.settings.issuers
        # Otherwise nothing would be renewed until the target issuer is back.
        if is_target_missing and operation.state is BulkOperationState.RUNNING:
            operation = await self._operations.change_state(operation.id, BulkOperationState.PAUSED)
            _log.error(
                "bulk operation paused: its target issuer is not configured; add the issuer again, then resume",
                id=operation.id,
                issuer=operation.to,
            )
        run_state = self._run_states.get(operation.id)
        if run_state is None:
            run_state = _OperationRunState(set(self._deps.jobs.running_keys()), self._deps.clock.now())
            self._run_states[operation.id] = run_state
        tracker = await self._operations.progress_trackers.get_refreshed_tracker(operation)
        if operation.state is BulkOperationState.RUNNING:
            await self._start_remaining_work(operation, run_state, tracker)
            await tracker.scan_changed_certificates()
        progress = tracker.compute_progress(self._directives, self._host_csrs, self._renewals.is_ari_refresh_pending)
        unrevoked = self._open_orders.pending_revocation_count if operation.revokes else 0
        self._report_progress(operation, run_state, progress, unrevoked)
        run_state.already_busy_keys.intersection_update(self._deps.jobs.running_keys())
        nothing_left = not (
            progress.left or progress.unasked or progress.unserved or run_state.already_busy_keys or unrevoked
        )
        if operation.share:
            nothing_left |= self._drills.record_deployments_and_check_deadline(operation)
        if nothing_left and operation.state is BulkOperationState.RUNNING:
            try:
                await self._operations.mark_finished(operation.id)
            except AcmeManagerError as error:
                _log.warning(
                    "can't mark a bulk operation as done, will retry. No action is needed unless this recurs",
                    id=operation.id,
                    error=error,
                )

    async def _start_remaining_work(
        self, operation: BulkOperation, run_state: _OperationRunState, tracker: BulkProgressTracker
    ) -> None:
        """Start the remaining certificates now, even if they are in backoff from failures before the operation.

        A new leader can't tell these failures from later failures, so it retries all certificates immediately.
        """
        if operation.selector.ari and not run_state.ari_requested:
            run_state.ari_requested = True
            self._renewals.request_ari_refresh(self._iter_existing_certificates(tracker.candidates))
        new_keys = tracker.left - run_state.started_keys
        run_state.started_keys |= new_keys
        async for certificate in CooperativeIterator(self._iter_existing_certificates(new_keys)):
            renewal = self._deps.state.get_renewal_state(certificate)
            if renewal.retry_at is not None:
                self._deps.state.publish_renewal_state(certificate.id.key, clear_renewal_failures(renewal))
        async for certificate in CooperativeIterator(self._iter_existing_certificates(tracker.to_revoke)):
            self._revocation_queue.enqueue_if_due(certificate)

    def _iter_existing_certificates(self, keys: Collection[str]) -> Iterator[Certificate]:
        return filter(None, map(self._deps.state.certificates.get, tuple(keys)))

    def _report_progress(
        self, operation: BulkOperation, run_state: _OperationRunState, progress: BulkOperationProgress, unrevoked: int
    ) -> None:
        numbers = (
            progress.done,
            progress.left,
            progress.failed,
            progress.waiting_for_host,
            progress.removed,
            unrevoked,
        )
        counts = dict(zip(_GAUGE_STATES, numbers, strict=True))
        for state, number in counts.items():
            self._progress_gauge.labels(operation.id, state).set(number)
        now = self._deps.clock.now()
        if abs(now - run_state.logged_at) >= (
            _UNCHANGED_PROGRESS_LOG_INTERVAL if run_state.logged_counts == counts else _PROGRESS_LOG_INTERVAL
        ):
            run_state.logged_at = now
            run_state.logged_counts = counts
            _log.info(
                "operation in progress" if operation.state is BulkOperationState.RUNNING else "operation is paused",
                id=operation.id,
                kind=operation.kind.value,
                total=progress.total,
                **counts,
                estimated_end=progress.estimate_completion_time(operation, now) or "",
            )

    def _drop_run_state(self, operation_id: str) -> None:
        del self._run_states[operation_id]
        for state in _GAUGE_STATES:
            self._progress_gauge.remove(operation_id, state)

    def _retry_pending_revocations(self) -> None:
        """Retry the revocation of certificates that should have been revoked when their successor was stored."""
        now = self._deps.clock.now()
        retries_left = _MAX_REVOCATION_RETRIES_PER_RUN
        for key in tuple(self._open_orders.to_revoke):
            retry_at = self._revocation_retry_at.setdefault(key, now + _REVOCATION_RETRY_INTERVAL)
            due = not should_wait_until(
                retry_at.timestamp(), now.timestamp(), _REVOCATION_RETRY_INTERVAL.total_seconds()
            )
            if due and retries_left and not self._deps.jobs.is_running(key):
                retries_left -= 1
                self._revocation_retry_at[key] = now + _REVOCATION_RETRY_INTERVAL
                self._lifecycle.actions.resume_order(self._open_orders.records[key])
        if not retries_left:
            self._schedule_wakeup()
        for key in self._revocation_retry_at.keys() - self._open_orders.to_revoke:
            del self._revocation_retry_at[key]


_EARLIER_VERSION_RETRY_SECONDS = 60.0  # between attempts to revoke a certificate's earlier versions


@attrs.define(eq=False, kw_only=True)
class BulkRevocationQueue:
    """Queues certificates to revoke and delete, by CA. Each is checked again just before its revocation."""

    _deps: NodeDeps
    _directives: BulkDirectives
    _lifecycle: CertificateServices
    _queue: PerIssuerWorkQueue = attrs.field(init=False)
    _earlier_version_retry_at: dict[str, float] = attrs.field(factory=dict, init=False)  # monotonic time, by key

    @_queue.default
    def _create_queue(self) -> PerIssuerWorkQueue:
        return PerIssuerWorkQueue(self._deps.issuers.get_max_concurrent_revocations)

    def reset_queues(self) -> None:
        """Empty the queues, when this node becomes the leader."""
        self._queue.clear()
        self._earlier_version_retry_at.clear()

    def enqueue_if_due(self, certificate: Certificate) -> None:
        """Queue a certificate, unless it failed before and its next attempt is not due yet."""
        key = certificate.id.key
        retry_at = self._deps.state.get_renewal_state(certificate).retry_at
        is_cooling_down = self._earlier_version_retry_at.get(key, 0.0) > trio.current_time()
        is_due = retry_at is None or retry_at <= self._deps.clock.now()
        if is_due and not is_cooling_down and not self._must_wait(certificate):
            self._queue.add(certificate.actual_issuer, key)

    def _must_wait(self, certificate: Certificate) -> bool:
        """Return True if the revocation would be left pending, which cancelling the operation could not stop."""
        return self._lifecycle.deletion.would_revocation_be_pending(certificate)

    def start_queued_revocations(self, nursery: trio.Nursery, on_drained: Callable[[], None]) -> None:
        """Start queued revocations, up to each CA's concurrency. `on_drained` is called when the queue is empty."""
        self._queue.start_workers(nursery, partial(self._revoke_queued_certificate, on_drained))

    async def _revoke_queued_certificate(self, on_drained: Callable[[], None], key: str) -> None:
        certificate = self._deps.state.certificates.get(key)
        try:
            operation = None if certificate is None else self._find_revoking_operation(certificate)
            if certificate is not None and self._must_wait(certificate):
                pass  # a later scan queues the certificate again
            elif certificate is not None and operation is not None:
                with acting_for(operation.origin):
                    await self._lifecycle.deletion.delete(certificate.id, revoke=True, reason=operation.reason)
            elif certificate is not None:
                await self._revoke_earlier_versions(certificate)
        except (OperationInProgress, NotLeader, OutcomeUnknown, CertificateNotFound):
            return  # other work is in progress, and its end causes the next scan
        except AcmeManagerError as error:
            self._record_revocation_failure(key, error.cause if isinstance(error, RevocationPending) else error)
        except Exception as error:  # noqa: BLE001 a bug, which jobs.py has logged; it must not stop the others
            self._record_revocation_failure(
                key, AcmeManagerError(f"unexpected {type(error).__name__}; {LEADER_LOG_HINT}")
            )
        if len(self._queue) == 1:  # only this certificate is left
            on_drained()

    async def _revoke_earlier_versions(self, certificate: Certificate) -> None:
        """Revoke the earlier versions that operations select by serial. The certificate's renewal is not affected."""
        key = certificate.id.key
        now = to_unix_milliseconds(self._deps.clock.now())
        for operation in self._directives.open:
            if operation.state is not BulkOperationState.RUNNING:
                continue
            serials = operation.find_serials_to_revoke(certificate, now)
            if serials:
                self._earlier_version_retry_at[key] = trio.current_time() + _EARLIER_VERSION_RETRY_SECONDS
                try:
                    with acting_for(operation.origin):
                        await self._lifecycle.deletion.revoke_other_serials(certificate.id, serials, operation.reason)
                except (Unavailable, StorageDenied) as error:
                    _log.warning(
                        "can't revoke the older certificates that this certificate replaced; the revocation will be "
                        "retried. If this persists, fix the cause shown in the error field",
                        key=key,
                        serials=serials,
                        error=error,
                    )
                    return

    def _find_revoking_operation(self, certificate: Certificate) -> BulkOperation | None:
        renewal = self._deps.state.get_renewal_state(certificate)
        for operation in self._directives.open:
            is_revoking = operation.state is BulkOperationState.RUNNING and operation.kind is BulkOperationKind.REVOKE
            if is_revoking and operation.is_pending_for(certificate, renewal):
                return operation
        return None

    def _record_revocation_failure(self, key: str, error: AcmeManagerError) -> None:
        """Record a failure, and when to retry, where failed renewals are recorded too."""
        certificate = self._deps.state.certificates.get(key)
        cause = classify_issuance_error(error)
        if certificate is None:
            return
        cause = replace(cause, sentence=f"not revoked: {cause.sentence}")
        state = record_renewal_failure(
            self._deps.state.get_renewal_state(certificate), certificate, cause, self._deps.clock.now()
        )
        _log.info(
            "revocation failed, will retry. If this persists, fix the cause shown in the error field",
            key=key,
            cause=cause.name,
            error=str(error),
            next_try=state.retry_at,
        )
        try:
            self._deps.state.publish_renewal_state(key, state)
        except AcmeManagerError as publish_error:  # this node is no longer the leader
            _log.warning(
                "a revocation failed, and the other nodes could not be informed; the next leader will retry the "
                "revocation. No action is needed",
                key=key,
                error=str(publish_error),
            )
