"""The leader's renewal loop: finds the certificates that are due, renews them, and records the results.

The loop sleeps until the next certificate needs attention. Due certificates wait in the queue of their CA, most urgent
first, and start within the CA's slots and rate limits, so that a slow or rate-limited CA delays no other. Estimated
limits pace only the renewals that can wait: for an urgent renewal, the CA is asked.
"""

from __future__ import annotations

import logging
from collections import Counter as Tally
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial

import attrs
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter, Gauge

from acme_manager.common.errors import (
    LEADER_LOG_HINT,
    AcmeManagerError,
    BudgetSpent,
    CertificateNotFound,
    NotLeader,
    OperationInProgress,
    OrderInProgress,
    OutcomeUnknown,
)
from acme_manager.common.observability.metrics import METRIC_PREFIX, initialize_counter_labels
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, run_in_background
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.clock_skew import ClockJumpDetector
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.orders.causes import (
    REFUSED_KEY,
    FailureRecovery,
    IssuanceFailureCause,
    classify_issuance_error,
    clear_renewal_failures,
    compute_renewal_retry_delay,
    record_renewal_failure,
)
from acme_manager.domain.renewal.plan import (
    EMPTY_RENEWAL_STATE,
    RenewalPlan,
    RenewalPolicy,
    RenewalState,
    count_unusable_versions,
    get_validity_period,
)
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.renewal.ari import AriPoller
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.queues import DelayQueue, IssuerPriorityQueue, KeyBacklog
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.directives import list_open_directive_ids
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)

_CERTIFICATES_PER_CHECKPOINT = 50  # processed before yielding to other tasks
_SHORT_RETRY_DELAY = timedelta(minutes=1)
_CRL_POLL_INTERVAL = timedelta(seconds=2)
_ABANDONED_POLL_INTERVAL = timedelta(minutes=2)  # to notice that a site, a name or a host has returned
_MIN_RENEWAL_INTERVAL = timedelta(hours=1)  # between two renewals of a certificate
_FAILURES_AT_MAX_BACKOFF = 9  # after so many failures, the backoff stops growing
_URGENT_LIFETIME_FRACTION = 0.1  # with so little left, a renewal is urgent


class RenewalMetrics:
    """The metrics of renewals. The leader counts them; on all other nodes the gauges are zero."""

    def __init__(self, registry: CollectorRegistry) -> None:
        gauge = partial(Gauge, registry=registry)
        counter = partial(Counter, registry=registry)
        self.due = gauge(f"{METRIC_PREFIX}_renewals_due", "Certificates whose renewal is due or in progress")
        help_text = "Due certificates that are waiting for a rate limit of their CA"
        self.deferred = gauge(f"{METRIC_PREFIX}_renewals_deferred", help_text, ["issuer"])
        self.renewals = counter(f"{METRIC_PREFIX}_renewals", "Successful renewals", ["issuer"])
        self.failures = counter(f"{METRIC_PREFIX}_renewal_failures", "Failed renewals, by cause", ["issuer", "cause"])
        help_text = "Times that a CA moved a certificate's suggested renewal window (ARI) to an earlier time"
        self.windows_moved = counter(f"{METRIC_PREFIX}_renewal_windows_moved", help_text, ["issuer"])
        self._failures_by_cause = Tally[str]()
        self._renewed_count = 0

    def count_success(self, issuer: str) -> None:
        """Count a renewed certificate."""
        self.renewals.labels(issuer).inc()
        self._renewed_count += 1

    def count_failure(self, issuer: str, cause: IssuanceFailureCause) -> None:
        """Count a failed renewal."""
        self.failures.labels(issuer, cause.name).inc()
        self._failures_by_cause[cause.name] += 1

    def log_summary(self, *, certificates: int, due: int, deferred: int) -> None:
        """Log the renewals and the failures by cause since the last summary, if there was any activity."""
        if self._renewed_count or self._failures_by_cause or due:
            causes = {f"failed_{name}": count for name, count in sorted(self._failures_by_cause.items())}
            totals = {"renewed": self._renewed_count, "failed": self._failures_by_cause.total(), **causes}
            _log.info(
                "renewal summary",
                certificates=certificates,
                due=due,
                deferred=deferred,
                **totals,
            )
        self._failures_by_cause.clear()
        self._renewed_count = 0


@attrs.define(eq=False, kw_only=True)
class RenewalScheduler:
    """The renewal loop, which runs on the leader only, until its term ends."""

    _state: ClusterState
    _plans: RenewalPlanner
    _ari: AriPoller
    _is_awaiting_crl: Callable[[str], bool]  # called with a certificate's key
    _has_lost_key_holder: Callable[[Certificate], bool]
    _certificates: CertificateService
    _budgets: CaRateLimitBudgets
    _omitted_names: OmittedNames
    _settings: Settings
    _clock: Clock
    _metrics: RenewalMetrics
    _interval: float  # maximum seconds between two runs
    # Says whether nothing uses a certificate, and its order can't succeed. Monitoring sets the function.
    is_abandoned: Callable[[Certificate], bool] = attrs.field(default=lambda _certificate: False, init=False)
    # Signalled when a run is due, or the clock was set.
    wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _timetable: DelayQueue = attrs.field(factory=DelayQueue, init=False)
    _queues: dict[str, IssuerPriorityQueue] = attrs.field(factory=dict, init=False)  # by issuer
    _slots_in_use: Tally[str] = attrs.field(factory=Tally, init=False)  # by issuer; slow orders have none
    _in_progress: set[str] = attrs.field(factory=set, init=False)
    _paced: set[str] = attrs.field(factory=set, init=False)  # held back in a queue while they were not urgent
    _retry_not_before: dict[str, datetime] = attrs.field(factory=dict, init=False)  # by certificate key
    _keys_to_reschedule: KeyBacklog = attrs.field(factory=KeyBacklog, init=False)
    _nursery: trio.Nursery | None = attrs.field(default=None, init=False)
    _timer_scope: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)
    _scheduled_policy: RenewalPolicy | None = attrs.field(default=None, init=False)  # None: reschedule everything
    _scheduled_issuers: Mapping[str, str] = attrs.field(factory=dict, init=False)  # directory URLs by name
    _last_summary_at: datetime = attrs.field(init=False)
    _clock_steps: ClockJumpDetector = attrs.field(factory=ClockJumpDetector, init=False)
    _discarded_failure_count: int = attrs.field(default=0, init=False)  # future-dated, since the last run

    @asynccontextmanager
    async def leadership_term(self) -> AsyncIterator[None]:
        """Run renewals while the block runs, which is one term of this node as the leader."""
        self._slots_in_use.clear()
        self._in_progress.clear()
        self._keys_to_reschedule = KeyBacklog()
        self._reset_schedule()
        self._ari.reset_for_new_term()
        with (
            self._state.certificates.watch_changes(self._on_certificate_changed),
            self._state.renewals.watch_changes(self._on_certificate_changed),
            self._state.directives.watch_changes(self._on_directive_changed),
        ):
            async with run_in_background() as nursery:
                self._nursery = nursery
                try:
                    yield
                finally:
                    self._nursery = None
                    self._metrics.due.set(0)
                    self._metrics.deferred.clear()

    async def run_once(self) -> Mapping[str, int]:
        """Check the certificates that need it, start the due renewals within the rate limits, and set the timer.

        Return statistics: how many certificates exist, were checked, are being renewed, and wait for rate limits.
        """
        assert self._nursery is not None, "open() owns what is under way"
        now = self._clock.now()
        if self._clock_steps.measure_jump(now.timestamp(), trio.current_time()):
            self._reset_schedule()
            self._ari.reset_schedule()
        issuers = {name: issuer.ca_dir_url for name, issuer in self._settings.issuers.items()}
        if self._plans.policy is not self._scheduled_policy or issuers != self._scheduled_issuers:
            self._scheduled_issuers = issuers
            self._scheduled_policy = self._plans.policy
            self._keys_to_reschedule.add_all(self._state.certificates.keys())
        await _process_with_checkpoints(self._keys_to_reschedule.drain(), self._schedule_certificate)
        if self._discarded_failure_count:
            _log.warning(
                "discarded renewal failures that are dated in the future; a node's clock was probably ahead. "
                "Check time synchronization on all nodes",
                certificates=self._discarded_failure_count,
            )
            self._discarded_failure_count = 0
        due = [key async for key in CooperativeIterator(self._timetable.pop_due(now.timestamp()))]
        checked_count = await _process_with_checkpoints(due, self._process_due_certificate)
        for issuer in tuple(self._queues):
            await self._start_due_renewals(issuer, self._nursery)
        self._ari.start_queued_polls(self._nursery, self._request_reschedule)
        waiting = self._update_metrics(now)
        self._timer_scope.cancel()
        self._timer_scope = trio.CancelScope()
        self._nursery.start_soon(self._wake_at_next_due_time, self._timer_scope)
        return {
            "certificates": len(self._state.certificates),
            "checked": checked_count,
            "in progress": len(self._in_progress),
            "waiting for rate limits": waiting,
        }

    @property
    def is_running(self) -> bool:
        """Whether this node is renewing certificates."""
        return self._nursery is not None

    def request_ari_refresh(self, certificates: Iterable[Certificate]) -> None:
        """Fetch the renewal windows of these certificates soon, regardless of when they were last fetched."""
        for certificate in certificates:
            self._ari.queue_poll(certificate)
        self.wakeup.notify()

    def is_ari_refresh_pending(self, key: str) -> bool:
        """Return True if a certificate's renewal window is being fetched, or is queued for that."""
        return key in self._ari.pending

    def _reset_schedule(self) -> None:
        """Discard the schedule, so that the next run plans everything again from the current time."""
        self._queues.clear()
        self._paced.clear()
        self._retry_not_before.clear()
        self._timetable = DelayQueue()
        self._scheduled_policy = None
        self._last_summary_at = self._clock.now()

    def _on_directive_changed(self, _directive_id: str) -> None:
        """Plan everything again, since a directive has changed."""
        self._scheduled_policy = None
        self.wakeup.notify()

    def _on_certificate_changed(self, key: str) -> None:
        if key not in self._in_progress:  # otherwise its renewal reschedules it when it ends
            self._request_reschedule(key)

    def _request_reschedule(self, key: str) -> None:
        self._keys_to_reschedule.add(key)
        self.wakeup.notify()

    async def _wake_at_next_due_time(self, timer_scope: trio.CancelScope) -> None:
        """Wake the loop when the next certificate needs attention."""
        times = [self._timetable.next_due_time(), *(self._next_queue_time(issuer) for issuer in self._queues)]
        earliest = min((at for at in times if at is not None), default=None)
        if earliest is not None:
            with timer_scope:
                await trio.sleep(max(0.0, earliest - self._clock.now().timestamp()))
                self.wakeup.notify()

    def _next_queue_time(self, issuer: str) -> float | None:
        """Return when a CA's queue can proceed; None if it has no free slot, as a finished order wakes the loop."""
        return self._queues[issuer].next_due_time() if self._has_free_slot(issuer) else None

    def _schedule_certificate(self, key: str) -> None:
        """Schedule a certificate for the time at which it next needs attention."""
        certificate = self._state.certificates.get(key)
        now = self._clock.now()
        if certificate is None:
            self._timetable.remove(key)
            self._retry_not_before.pop(key, None)
            return
        self._discard_obsolete_failures(certificate, now)
        if key in self._paced and self._is_urgent(certificate, now):
            self._paced.remove(key)
            for queue in self._queues.values():
                queue.remove(key)
        times: list[datetime] = []
        if self._state.get_renewal_issuer(certificate) not in self._settings.issuers:
            times.append(now + timedelta(seconds=self._interval))  # it may be configured by then
        else:
            ari_poll_at = self._ari.next_poll_time(certificate)
            if ari_poll_at is not None:
                times.append(ari_poll_at)
            planned = self._plan_if_schedulable(certificate, now)
            if planned is not None:
                times.append(max(planned.due, self._retry_not_before.get(key, planned.due)))
        if times:
            self._timetable.schedule(key, min(times).timestamp())
        else:
            self._timetable.remove(key)

    def _discard_obsolete_failures(self, certificate: Certificate, now: datetime) -> None:
        """Discard the failures of a paused renewal, and failures that are dated in the future."""
        renewal = self._state.get_renewal_state(certificate)
        if (renewal.error or renewal.waits_for) and self._plans.is_paused(certificate):
            self._publish_renewal_state(certificate.key, replace(clear_renewal_failures(renewal), waits_for=""))
        elif renewal.retry_at is not None:
            corrected = renewal.without_future_attempts(now)
            if corrected is not renewal:
                self._publish_renewal_state(certificate.key, corrected)
                self._discarded_failure_count += 1

    def _plan_if_schedulable(self, certificate: Certificate, now: datetime) -> RenewalPlan | None:
        """Return a certificate's plan; None if an ACME client renews it, or if it is already queued or in progress."""
        key = certificate.id.key
        queue = self._queues.get(self._state.get_renewal_issuer(certificate))
        if certificate.renewer is Renewer.CLIENT or key in self._in_progress or (queue is not None and key in queue):
            return None
        return self._plans.plan_renewal(certificate, now)

    def _process_due_certificate(self, key: str) -> None:
        """Fetch a certificate's renewal window or queue its renewal, whichever is due, and reschedule it."""
        certificate = self._state.certificates.get(key)
        now = self._clock.now()
        issuer = None if certificate is None else self._state.get_renewal_issuer(certificate)
        if certificate is not None and issuer is not None and issuer in self._settings.issuers:
            ari_poll_at = self._ari.next_poll_time(certificate)
            if ari_poll_at is not None and ari_poll_at <= now:
                self._ari.queue_poll(certificate)
            planned = self._plan_if_schedulable(certificate, now)
            if planned is not None and planned.due <= now and self._retry_not_before.get(key, now) <= now:
                is_skipped = self._has_lost_key_holder(certificate) or self.is_abandoned(certificate)
                if planned.code != "forced" and is_skipped:
                    self._retry_not_before[key] = now + _ABANDONED_POLL_INTERVAL
                else:
                    self._retry_not_before.pop(key, None)
                    self._queues.setdefault(issuer, IssuerPriorityQueue()).add(key, _expiry_timestamp(certificate))
        self._schedule_certificate(key)

    def _has_free_slot(self, issuer: str) -> bool:
        return issuer not in self._settings.issuers or self._slots_in_use[
            issuer
        ] < self._certificates.max_concurrent_orders(issuer)

    async def _start_due_renewals(self, issuer: str, nursery: trio.Nursery) -> None:
        """Start the due renewals of one CA, as far as its limits allow."""
        queue = self._queues[issuer]
        processed = 0
        while self._has_free_slot(issuer):
            entry = queue.pop(self._clock.now().timestamp())
            if entry is None:
                break
            key = entry[1]
            self._paced.discard(key)
            certificate = self._state.certificates.get(key)
            now = self._clock.now()
            planned = None if certificate is None else self._plan_if_schedulable(certificate, now)
            is_obsolete = (
                certificate is None
                or self._state.get_renewal_issuer(certificate) != issuer
                or issuer not in self._settings.issuers
            )
            if certificate is None or is_obsolete or planned is None or planned.due > now:
                self._schedule_certificate(key)  # it has been renewed, updated or removed since
                continue
            if self._is_awaiting_crl(key):
                self._retry_not_before[key] = now + _CRL_POLL_INTERVAL
                self._schedule_certificate(key)
                await trio.lowlevel.checkpoint()
                continue
            try:
                names = self._omitted_names.list_indispensable_identifiers(certificate)
                order = self._state.describe_order_for_rate_limits(issuer, names, certificate, now)
                seconds, limit = self._rate_limit_delay(certificate, order, now)
            except AcmeManagerError as error:  # names that can't be ordered, in a record of another program
                self._record_failure(certificate, error)
                self._schedule_certificate(key)
                continue
            if seconds > 0:
                self._defer_for_rate_limit(certificate, limit, seconds, now)
                self._publish_renewal_state(key, replace(self._state.get_renewal_state(certificate), waits_for=limit))
            else:
                self._budgets.reserve(key, issuer, order)
                self._in_progress.add(key)
                self._slots_in_use[issuer] += 1
                nursery.start_soon(self._run_renewal, issuer, certificate, planned)
            processed += 1
            if processed % _CERTIFICATES_PER_CHECKPOINT == 0:
                await trio.lowlevel.checkpoint()
        if not len(queue):
            del self._queues[issuer]

    def _defer_for_rate_limit(self, certificate: Certificate, limit: str, seconds: float, now: datetime) -> None:
        """Wait for a rate limit, but only until the renewal is urgent: from then on a fallback issuer may be used."""
        key = certificate.id.key
        validity = get_validity_period(certificate)
        if validity is not None:
            remaining = (validity.end - now).total_seconds()
            lifetime = validity.length.total_seconds()
            # If no fallback issuer has worked, retry soon, even if the limit of its own CA lasts for days.
            if remaining > lifetime * _URGENT_LIFETIME_FRACTION:
                max_delay = remaining - lifetime * _URGENT_LIFETIME_FRACTION
            else:
                max_delay = compute_renewal_retry_delay(_FAILURES_AT_MAX_BACKOFF, remaining, None, key, lifetime)
            seconds = min(seconds, max_delay)
        queue = self._queues.setdefault(self._state.get_renewal_issuer(certificate), IssuerPriorityQueue())
        if self._is_urgent(certificate, now):
            limit = f"{limit} (urgent)"  # a separate group, which does not wait behind paced renewals
        else:
            self._paced.add(key)
        queue.hold_back(key, _expiry_timestamp(certificate), limit, now.timestamp() + seconds)

    def _rate_limit_delay(self, certificate: Certificate, order: PlannedOrder, now: datetime) -> tuple[float, str]:
        """Return how many seconds a renewal has to wait for a rate limit of its CA, and the name of that limit."""
        issuer = self._state.get_renewal_issuer(certificate)
        if not self._is_urgent(certificate, now):
            return self._budgets.forecast_delay(issuer, replace(order, can_wait=order.renewal))
        if self._settings.issuers[issuer].fallback:
            return 0.0, ""  # an order beyond the rate limits goes to a fallback issuer
        return self._budgets.urgent_delay(issuer, order)

    def _is_urgent(self, certificate: Certificate, now: datetime) -> bool:
        """Return True if a certificate expires soon, is unusable, may be revoked, or has a key that may have leaked."""
        validity = get_validity_period(certificate)
        if validity is not None and validity.end - now <= validity.length * _URGENT_LIFETIME_FRACTION:
            return True
        renewal = self._state.get_renewal_state(certificate)
        if certificate.revoked_at or renewal.is_unusable or renewal.has_past_window(now):
            return True
        if renewal.forced or renewal.cause == REFUSED_KEY or self._state.is_key_disclosed(certificate):
            return True
        return any(
            directive.is_pending_for(certificate, renewal)
            for directive in self._state.directives.open
            if directive.is_urgent
        )

    async def _run_renewal(self, issuer: str, certificate: Certificate, planned: RenewalPlan) -> None:
        key = certificate.id.key
        directive_ids_at_start = set(list_open_directive_ids(self._state.directives))
        renewal = self._state.get_renewal_state(certificate)
        unusable_count = count_unusable_versions(certificate, renewal, self._clock.now())
        try:
            await self._renew_and_release_slot(issuer, certificate, planned.reason)
        except BudgetSpent as error:  # others have used up the limit, or it is urgent and no fallback has worked
            seconds = error.retry_after or _SHORT_RETRY_DELAY.total_seconds()
            self._defer_for_rate_limit(certificate, f"the CA's rate limits for {key}", seconds, self._clock.now())
        except (OperationInProgress, NotLeader, OutcomeUnknown, CertificateNotFound):
            self._retry_not_before[key] = self._clock.now() + _SHORT_RETRY_DELAY
        except AcmeManagerError as error:
            self._record_failure(certificate, error)
        except Exception as error:  # noqa: BLE001 a bug, which jobs.py has logged; it must not stop the others
            self._record_failure(certificate, AcmeManagerError(f"unexpected {type(error).__name__}; {LEADER_LOG_HINT}"))
        else:
            self._metrics.count_success(issuer)
            self._clear_renewal_state(certificate)
            self._record_unusable_predecessors(key, unusable_count)
            # If a directive has started meanwhile, another run may be needed.
            if directive_ids_at_start.issuperset(list_open_directive_ids(self._state.directives)):
                self._delay_if_already_due(key)
        finally:
            self._budgets.release(key)
            self._in_progress.discard(key)
            self._request_reschedule(key)

    async def _renew_and_release_slot(self, issuer: str, certificate: Certificate, reason: str) -> None:
        """Renew a certificate. If the CA takes long, release the slot so that other renewals can start."""
        try:
            current = self._state.certificates.get(certificate.key)
            # The order of an earlier leader may have ended since this was planned: then there is nothing left to do.
            if current is None or current.fingerprint == certificate.fingerprint:
                await self._certificates.renew(certificate.id, reason, quiet=True)
            return
        except OrderInProgress:
            pass
        finally:
            self._slots_in_use[issuer] -= 1
        self.wakeup.notify()
        await self._certificates.wait_for_order(certificate.id)

    def _record_failure(self, certificate: Certificate, error: AcmeManagerError) -> None:
        """Record a failure and the retry time. A failure that needs manual action is logged as an error, once."""
        previous = self._state.get_renewal_state(certificate)
        cause = classify_issuance_error(error)
        state = record_renewal_failure(previous, certificate, cause, self._clock.now())
        situation = self._omitted_names.find_situation(certificate)
        latest_retry_at = situation.find_latest_retry_time() if situation else None
        if latest_retry_at is not None and state.retry_at is not None:
            state = replace(state, retry_at=min(state.retry_at, latest_retry_at))
        self._metrics.count_failure(self._state.get_renewal_issuer(certificate), cause)
        level = logging.INFO
        event = "renewal failed"
        if state.cure == FailureRecovery.PERSON.value and (state.cause, state.error) != (
            previous.cause,
            previous.error,
        ):
            level = logging.ERROR
            event = "renewal failed, needs manual action"
        _log.log(
            level,
            event,
            key=certificate.id.key,
            cause=state.cause,
            error=state.error,
            failures=state.failures,
            next_try=state.retry_at,
            expires=certificate.expires,
            alerted_as="late",
        )
        self._publish_renewal_state(certificate.id.key, state)

    def _clear_renewal_state(self, renewed: Certificate) -> None:
        """Clear the renewal state if it still refers to the replaced certificate."""
        renewal = self._state.renewals.get(renewed.id.key)
        if renewal is not None and renewal.leaf == renewed.fingerprint:
            self._publish_renewal_state(renewed.id.key, EMPTY_RENEWAL_STATE)

    def _record_unusable_predecessors(self, key: str, count: int) -> None:
        current = self._state.certificates.get(key)
        if current is not None and count:
            renewal = self._state.get_renewal_state(current)
            self._publish_renewal_state(key, replace(renewal, unusable_predecessors=count))

    def _delay_if_already_due(self, key: str) -> None:
        """Wait before the next renewal if the new certificate is due already: the clock must be ahead of its CA's."""
        certificate = self._state.certificates.get(key)
        if certificate is None or self._state.get_renewal_state(certificate).is_unusable:
            return  # the plan of an unusable version has its own backoff
        now = self._clock.now()
        planned = self._plans.plan_renewal(certificate, now)
        if planned is not None and planned.due <= now:
            _log.warning("the new certificate is already due for renewal; check this node's clock", key=key)
            self._retry_not_before[key] = now + _MIN_RENEWAL_INTERVAL

    def _publish_renewal_state(self, key: str, state: RenewalState) -> None:
        try:
            self._state.publish_renewal_state(key, state)
        except AcmeManagerError as error:  # this node is about to learn that it is no longer the leader
            _log.warning(
                "renewal status not shared with the other nodes, which may show an outdated status. "
                "No action is needed unless this repeats",
                key=key,
                error=str(error),
            )
            self._retry_not_before[key] = self._clock.now() + _SHORT_RETRY_DELAY

    def _update_metrics(self, now: datetime) -> int:
        """Set the metrics, and return how many renewals wait for rate limits."""
        due = len(self._in_progress) + sum(map(len, self._queues.values()))
        deferred = 0
        self._metrics.deferred.clear()
        for counter in (self._metrics.renewals, self._metrics.windows_moved):
            initialize_counter_labels(counter, self._settings.issuers)
        for issuer in self._settings.issuers:
            waiting = self._queues[issuer].count_held_back() if issuer in self._queues else 0
            self._metrics.deferred.labels(issuer).set(waiting)
            deferred += waiting
        self._metrics.due.set(due)
        if now - self._last_summary_at >= timedelta(seconds=self._interval):
            self._last_summary_at = now
            self._metrics.log_summary(certificates=len(self._state.certificates), due=due, deferred=deferred)
        return deferred


async def _process_with_checkpoints(keys: Iterable[str], process: Callable[[str], None]) -> int:
    count = 0
    for count, key in enumerate(keys, 1):
        try:
            process(key)
        except Exception:  # noqa: BLE001 an unforeseen record must not keep the others from being renewed
            _log.exception(
                "internal error while scheduling a renewal, skipped the certificate. Please report this as a bug",
                key=key,
            )
        if count % _CERTIFICATES_PER_CHECKPOINT == 0:
            await trio.lowlevel.checkpoint()
    return count


def _expiry_timestamp(certificate: Certificate) -> float:
    validity = get_validity_period(certificate)
    return validity.end.timestamp() if validity is not None else datetime.max.replace(tzinfo=UTC).timestamp()
