"""Executes bulk operations on the leader, tracks their progress, and records their completion.

Certificates are reissued by the renewal scheduler (services/renewal/renewals.py), which checks the requirements of open
operations for each certificate. So the queues, limits and backoff of all renewals apply, and the first certificate to
expire goes first.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from functools import partial

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.config.model import VAULT_PKI
from acme_manager.domain.bulk_operation import Operation, OperationKind, OperationState
from acme_manager.domain.causes import after_failure, classify, without_failures
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.clock_skew import waits
from acme_manager.domain.times import milliseconds
from acme_manager.errors import (
    LEADERS_LOG,
    AcmeManagerError,
    CertificateNotFound,
    NotLeader,
    OperationInProgress,
    OutcomeUnknown,
    StorageDenied,
    Unavailable,
)
from acme_manager.observability.metrics import PREFIX
from acme_manager.services.activity.host_reports import HOSTS, Reports
from acme_manager.services.audit.log import Audit
from acme_manager.services.bulk_operations.actions import Operations
from acme_manager.services.bulk_operations.progress import OperationProgress, Survey
from acme_manager.services.certificates.wiring import CertificateServices
from acme_manager.services.orders.open_orders import OpenOrders
from acme_manager.services.renewal.renewals import Renewals
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.queues import AtEachCa
from acme_manager.util.concurrency import Bell, Gently, background

_log = structlog.get_logger(__name__)

_SHOWN = ("done", "left", "failed", "host", "removed", "unrevoked")
_SHARE = 20  # scans take at most 1/20 of the time
_LOOK_EVERY = 60.0  # if nothing changes
_PAUSE = 2.0  # from a change to the next check
_TELL_EVERY = timedelta(minutes=1)
_REMIND_EVERY = timedelta(hours=1)
_REVOKE_AGAIN = timedelta(minutes=10)
_PRIVATE_CA_CONCURRENCY = 256  # concurrent revocations share one rebuild of the CRL
_AT_ONCE = 20


class _Watched(msgspec.Struct, eq=False):
    """The leader's in-memory state for one bulk operation."""

    early: set[str]  # busy when the leader first saw the operation: that work may predate it
    told_at: datetime
    told: Mapping[str, int] = {}
    asked: bool = False  # whether CAs have been asked for renewal windows
    begun: set[str] = set()  # keys whose failures belong to the operation


@attrs.define(eq=False, kw_only=True)
class OperationRuns:
    """Executes the open bulk operations. Runs only on the leader, alongside the renewals, until its term ends."""

    _base: Base
    _lifecycle: CertificateServices
    _operations: Operations
    _open_orders: OpenOrders
    _renewals: Renewals
    _revoking: Revoking
    _reports: Reports
    _items: Gauge
    bell: Bell = attrs.field(factory=Bell, init=False)
    _nursery: trio.Nursery | None = attrs.field(default=None, init=False)
    _watched: dict[str, _Watched] = attrs.field(factory=dict, init=False)
    _dirty: bool = attrs.field(default=True, init=False)  # something has changed since the last check
    _rest_until: float = attrs.field(default=0.0, init=False)
    _looked_at: float = attrs.field(default=0.0, init=False)
    _revoke_again: dict[str, datetime] = attrs.field(factory=dict, init=False)
    _rings_soon: bool = attrs.field(default=False, init=False)

    @staticmethod
    def gauge(registry: CollectorRegistry) -> Gauge:
        """Register the gauge for the progress of unfinished operations."""
        return Gauge(
            f"{PREFIX}_operation_items",
            "Certificates of an unfinished bulk operation, by state: done; left (still pending); failed (pending "
            "after an error); host (pending until a host's agent acts); removed (deleted before being processed); "
            "unrevoked (replaced, old certificate not yet revoked). 'left' includes 'failed' and 'host'",
            ["operation", "state"],
            registry=registry,
        )

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run operations while the block runs, which is one term of this node as the leader."""
        self._watched.clear()
        self._revoke_again.clear()
        self._rings_soon = False
        self._revoking.begin()
        self._changed()
        with (
            self._base.state.operations.watched_by(self._changed),
            self._base.state.certificates.watched_by(self._mark_dirty),
            self._base.state.renewals.watched_by(self._mark_dirty),
            self._reports.watched_by(self._mark_dirty),
        ):
            async with background() as nursery:
                self._nursery = nursery
                try:
                    yield
                finally:
                    self._nursery = None
                    self._items.clear()

    async def run_once(self) -> None:
        """Check every unfinished operation, if something has changed or the idle interval has passed."""
        assert self._nursery is not None, "open() owns what is under way"
        if not (self._renewals.running and self._base.duties.runs.has_ended(HOSTS)):
            self._ring_soon()  # renewals are still starting, or the hosts' reports are not loaded yet
            return
        await self._operations.settle()
        self._revoke_old_ones()
        began = trio.current_time()
        if began < self._rest_until:
            self._ring_soon()
            return
        if not (self._dirty or began >= self._looked_at + _LOOK_EVERY):
            return
        self._dirty = False
        self._looked_at = began
        for ended_id in self._watched.keys() - {operation.id for operation in self._base.state.open_operations}:
            self._forget(ended_id)
        for operation in self._base.state.open_operations:
            await self._look(operation)
        self._revoking.start(self._nursery, self.bell.ring)
        self._rest_until = began + _SHARE * (trio.current_time() - began)

    def _changed(self, _id: str = "") -> None:
        self._dirty = True
        self._rest_until = 0.0
        self.bell.ring()

    def _mark_dirty(self, _key: str) -> None:
        self._dirty = True
        if self._base.state.open_operations:
            self._ring_soon()

    def _ring_soon(self) -> None:
        """Schedule the next check after a short delay, so that many certificate changes cause only one check."""
        if self._nursery is not None and not self._rings_soon:
            self._rings_soon = True
            self._nursery.start_soon(self._ring_later)

    async def _ring_later(self) -> None:
        await trio.sleep(_PAUSE)
        self._rings_soon = False
        self.bell.ring()

    async def _look(self, operation: Operation) -> None:
        is_target_missing = operation.to and operation.to not in self._base.context.settings.issuers
        if (
            is_target_missing and operation.state is OperationState.RUNNING
        ):  # otherwise nothing would be renewed until it is back
            operation = await self._operations.change(operation.id, OperationState.PAUSED)
            _log.error(
                "bulk operation paused: its target issuer is not configured; add the issuer to config.yml, then resume",
                id=operation.id,
                issuer=operation.to,
            )
        run_state = self._watched.get(operation.id)
        if run_state is None:
            run_state = _Watched(set(self._base.jobs.running()), self._base.clock.now())
            self._watched[operation.id] = run_state
        tracker = await self._operations.surveys.of(operation)
        if operation.state is OperationState.RUNNING:
            await self._go_on(operation, run_state, tracker)
            await tracker.look()
        progress = tracker.progress(self._renewals.asks)
        unrevoked = self._open_orders.waiting_to_revoke if operation.revokes else 0
        self._show(operation, run_state, progress, unrevoked)
        run_state.early.intersection_update(self._base.jobs.running())
        nothing_left = not (progress.left or progress.unasked or progress.unserved or run_state.early or unrevoked)
        if operation.share:
            nothing_left |= self._operations.drills.look(operation)
        if nothing_left and operation.state is OperationState.RUNNING:
            try:
                await self._operations.finish(operation.id)
            except AcmeManagerError as error:
                _log.warning(
                    "can't mark a bulk operation as done, will retry. No action is needed unless this recurs",
                    id=operation.id,
                    error=error,
                )

    async def _go_on(self, operation: Operation, watched: _Watched, survey: Survey) -> None:
        """Start the remaining certificates now, even if they are in backoff from failures before the operation.

        A new leader can't tell these failures from later failures, so it retries all certificates immediately.
        """
        if operation.selector.ari and not watched.asked:
            watched.asked = True
            self._renewals.ask(self._certificates_of(survey.candidates))
        new_keys = survey.left - watched.begun
        watched.begun |= new_keys
        async for certificate in Gently(self._certificates_of(new_keys)):
            renewal = self._base.state.renewal(certificate)
            if renewal.retry_at is not None:
                self._base.state.publish_renewal(certificate.id.key, without_failures(renewal))
        async for certificate in Gently(self._certificates_of(survey.to_revoke)):
            self._revoking.add(certificate)

    def _certificates_of(self, keys: Collection[str]) -> Iterator[Certificate]:
        return filter(None, map(self._base.state.certificates.get, tuple(keys)))

    def _show(self, operation: Operation, watched: _Watched, found: OperationProgress, unrevoked: int) -> None:
        numbers = (found.done, found.left, found.failed, found.waiting_for_host, found.removed, unrevoked)
        counts = dict(zip(_SHOWN, numbers, strict=True))
        for state, number in counts.items():
            self._items.labels(operation.id, state).set(number)
        now = self._base.clock.now()
        if abs(now - watched.told_at) >= (_REMIND_EVERY if watched.told == counts else _TELL_EVERY):
            watched.told_at = now
            watched.told = counts
            _log.info(
                "operation in progress" if operation.state is OperationState.RUNNING else "operation is paused",
                id=operation.id,
                kind=operation.kind.value,
                total=found.total,
                **counts,
                estimated_end=found.ends_at(operation, now) or "",
            )

    def _forget(self, id: str) -> None:
        del self._watched[id]
        for state in _SHOWN:
            self._items.remove(id, state)

    def _revoke_old_ones(self) -> None:
        """Retry the revocation of certificates that should have been revoked when their successor was stored."""
        now = self._base.clock.now()
        retries_left = _AT_ONCE
        for key in tuple(self._open_orders.to_revoke):
            retry_at = self._revoke_again.setdefault(key, now + _REVOKE_AGAIN)
            due = not waits(retry_at.timestamp(), now.timestamp(), _REVOKE_AGAIN.total_seconds())
            if due and retries_left and not self._base.jobs.busy(key):
                retries_left -= 1
                self._revoke_again[key] = now + _REVOKE_AGAIN
                self._lifecycle.certificates.resume(self._open_orders.records[key])
        if not retries_left:
            self._ring_soon()
        for key in self._revoke_again.keys() - self._open_orders.to_revoke:
            del self._revoke_again[key]


_REST = 60.0  # between attempts to revoke a certificate's earlier versions


@attrs.define(eq=False, kw_only=True)
class Revoking:
    """Queues certificates to revoke and delete, by CA. Each is checked again just before its revocation."""

    _base: Base
    _lifecycle: CertificateServices
    _audit: Audit
    _queue: AtEachCa = attrs.field(init=False)
    _rest: dict[str, float] = attrs.field(factory=dict, init=False)  # monotonic time, by key

    @_queue.default
    def _room(self) -> AtEachCa:
        return AtEachCa(self._max_concurrency)

    def _max_concurrency(self, issuer: str) -> int:
        config = self._base.context.settings.issuers.get(issuer)
        if config is None:
            return 1
        if config.type == VAULT_PKI and not config.max_orders:
            return _PRIVATE_CA_CONCURRENCY
        return self._lifecycle.certificates.at_once(issuer)

    def begin(self) -> None:
        """Empty the queues, when this node becomes the leader."""
        self._queue.clear()
        self._rest.clear()

    def add(self, certificate: Certificate) -> None:
        """Queue a certificate, unless it failed before and its next attempt is not due yet."""
        key = certificate.id.key
        retry_at = self._base.state.renewal(certificate).retry_at
        is_cooling_down = self._rest.get(key, 0.0) > trio.current_time()
        if not is_cooling_down and (retry_at is None or retry_at <= self._base.clock.now()):
            self._queue.add(certificate.actual_issuer, key)

    def start(self, nursery: trio.Nursery, finished: Callable[[], None]) -> None:
        """Start queued revocations, up to each CA's concurrency. `on_drained` is called when the queue is empty."""
        self._queue.start(nursery, partial(self._work, finished))

    async def _work(self, finished: Callable[[], None], key: str) -> None:
        certificate = self._base.state.certificates.get(key)
        try:
            operation = None if certificate is None else self._operation(certificate)
            if certificate is not None and operation is not None:
                await self._lifecycle.removal.delete(certificate.id, revoke=True, reason=operation.reason)
                self._note(key, [certificate.serial], operation)
            elif certificate is not None:
                await self._revoke_others(certificate)
        except (OperationInProgress, NotLeader, OutcomeUnknown, CertificateNotFound):
            pass  # other work is in progress: the next scan sees the result
        except AcmeManagerError as error:
            self._failed(key, error)
        except Exception as error:  # noqa: BLE001 a bug, which jobs.py has logged; it must not stop the others
            self._failed(key, AcmeManagerError(f"unexpected {type(error).__name__}; {LEADERS_LOG}"))
        if len(self._queue) == 1:  # only this certificate is left
            finished()

    async def _revoke_others(self, certificate: Certificate) -> None:
        """Revoke the earlier versions that operations select by serial. The certificate's renewal is not affected."""
        key = certificate.id.key
        now = milliseconds(self._base.clock.now())
        for operation in self._base.state.open_operations:
            if operation.state is not OperationState.RUNNING:
                continue
            serials = operation.ends(certificate, now)
            if serials:
                self._rest[key] = trio.current_time() + _REST
                try:
                    revoked = await self._lifecycle.removal.revoke_others(certificate.id, serials, operation.reason)
                except (Unavailable, StorageDenied) as error:
                    _log.warning(
                        "can't revoke the older certificates that this certificate replaced; the revocation will be "
                        "retried. If this persists, fix the cause shown in the error field",
                        key=key,
                        serials=serials,
                        error=error,
                    )
                    return
                if revoked:
                    self._note(key, serials, operation)

    def _note(self, key: str, serials: Iterable[str], operation: Operation) -> None:
        """Record in the audit log who revoked a certificate: its owner can't see what an operation selects."""
        origin = f"bulk operation {operation.id} started by {operation.created_by}"
        self._audit.note_own("certificate.revoke", key, detail=f"{origin}: {' '.join(serials)}")

    def _operation(self, certificate: Certificate) -> Operation | None:
        renewal = self._base.state.renewal(certificate)
        for operation in self._base.state.open_operations:
            is_revoking = operation.state is OperationState.RUNNING and operation.kind is OperationKind.REVOKE
            if is_revoking and operation.covers(certificate, renewal):
                return operation
        return None

    def _failed(self, key: str, error: AcmeManagerError) -> None:
        """Record a failure, and when to retry, where failed renewals are recorded too."""
        certificate = self._base.state.certificates.get(key)
        cause = classify(error)
        if certificate is None:
            return
        cause = replace(cause, sentence=f"not revoked: {cause.sentence}")
        state = after_failure(self._base.state.renewal(certificate), certificate, cause, self._base.clock.now())
        _log.info(
            "revocation failed, will retry. If this persists, fix the cause shown in the error field",
            key=key,
            cause=cause.name,
            error=str(error),
            next_try=state.retry_at,
        )
        try:
            self._base.state.publish_renewal(key, state)
        except AcmeManagerError as publish_error:  # this node is no longer the leader
            _log.warning(
                "a revocation failed, and the other nodes could not be informed; the next leader will retry the "
                "revocation. No action is needed",
                key=key,
                error=str(publish_error),
            )
