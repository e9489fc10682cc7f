"""The leader's renewal loop: finds the certificates that are due, renews them, and records the results.

The loop sleeps until the next certificate needs attention. Due certificates wait in the queue of their CA, most urgent
first, and start within the CA's slots and rate limits, so that a slow or rate-limited CA delays no other.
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

from acme_manager.domain.causes import Cause, Cure, after_failure, backoff, classify
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.clock_skew import ClockSteps
from acme_manager.domain.renewal_plan import NOTHING_KNOWN, Policy, RenewalPlan, RenewalState, life_of
from acme_manager.errors import (
    LEADERS_LOG,
    AcmeManagerError,
    BudgetSpent,
    CertificateNotFound,
    NotLeader,
    OperationInProgress,
    OrderUnderWay,
    OutcomeUnknown,
)
from acme_manager.observability.metrics import PREFIX, from_zero
from acme_manager.ports.clock import Clock
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.renewal.ari import AriPolling
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.runtime.queues import Agenda, Backlog, IssuerQueue
from acme_manager.services.settings import Settings
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Bell, Gently, background

_log = structlog.get_logger(__name__)

_BATCH = 50  # processed before yielding to other tasks
_SOON = timedelta(minutes=1)
_AT_LEAST = timedelta(hours=1)  # between two renewals of a certificate
_MANY = 9  # after so many failures, the backoff stops growing
_URGENT = 0.1  # with so little left, renewals may use the orders reserved for users


class RenewalMetrics:
    """The metrics of renewals. The leader counts them; on all other nodes the gauges are zero."""

    def __init__(self, registry: CollectorRegistry) -> None:
        gauge = partial(Gauge, registry=registry)
        counter = partial(Counter, registry=registry)
        self.due = gauge(f"{PREFIX}_renewals_due", "Certificates whose renewal is due or in progress")
        help_text = "Due certificates that are waiting for a rate limit of their CA"
        self.deferred = gauge(f"{PREFIX}_renewals_deferred", help_text, ["issuer"])
        self.renewals = counter(f"{PREFIX}_renewals", "Successful renewals", ["issuer"])
        self.failures = counter(f"{PREFIX}_renewal_failures", "Failed renewals, by cause", ["issuer", "cause"])
        help_text = "Times that a CA moved a certificate's suggested renewal window (ARI) to an earlier time"
        self.moved = counter(f"{PREFIX}_renewal_windows_moved", help_text, ["issuer"])
        self._causes = Tally[str]()
        self._renewed = 0

    def renewed(self, issuer: str) -> None:
        """Count a renewed certificate."""
        self.renewals.labels(issuer).inc()
        self._renewed += 1

    def failed(self, issuer: str, cause: Cause) -> None:
        """Count a failed renewal."""
        self.failures.labels(issuer, cause.name).inc()
        self._causes[cause.name] += 1

    def summarize(self, *, certificates: int, due: int, deferred: int) -> None:
        """Log the renewals and the failures by cause since the last summary, if there was any activity."""
        if self._renewed or self._causes or due:
            causes = {f"failed_{name}": count for name, count in sorted(self._causes.items())}
            totals = {"renewed": self._renewed, "failed": self._causes.total(), **causes}
            _log.info(
                "renewal summary",
                certificates=certificates,
                due=due,
                deferred=deferred,
                **totals,
            )
        self._causes.clear()
        self._renewed = 0


@attrs.define(eq=False, kw_only=True)
class Renewals:
    """The renewal loop, which runs on the leader only, until its term ends."""

    _state: State
    _plans: Plans
    _ari: AriPolling
    _certificates: Certificates
    _budgets: Budgets
    _settings: Settings
    _clock: Clock
    _metrics: RenewalMetrics
    _interval: float  # maximum seconds between two runs
    bell: Bell = attrs.field(factory=Bell, init=False)  # signalled when a run is due, or the clock was set
    _agenda: Agenda = attrs.field(factory=Agenda, init=False)
    _queues: dict[str, IssuerQueue] = attrs.field(factory=dict, init=False)  # by issuer
    _slots_in_use: Tally[str] = attrs.field(factory=Tally, init=False)  # by issuer; slow orders have none
    _under_way: set[str] = attrs.field(factory=set, init=False)
    _held: dict[str, datetime] = attrs.field(factory=dict, init=False)  # set after a conflict
    _touched: Backlog = attrs.field(factory=Backlog, init=False)
    _nursery: trio.Nursery | None = attrs.field(default=None, init=False)
    _alarm: trio.CancelScope = attrs.field(factory=trio.CancelScope, init=False)
    _policy: Policy | None = attrs.field(default=None, init=False)  # None: reschedule everything
    _summarized: datetime = attrs.field(init=False)
    _steps: ClockSteps = attrs.field(factory=ClockSteps, init=False)
    _forgotten: int = attrs.field(default=0, init=False)  # future-dated, since the last run

    @asynccontextmanager
    async def open(self) -> AsyncIterator[None]:
        """Run renewals while the block runs, which is one term of this node as the leader."""
        self._slots_in_use.clear()
        self._under_way.clear()
        self._touched = Backlog()
        self._forget_times()
        self._ari.begin()
        with (
            self._state.certificates.watched_by(self._changed),
            self._state.renewals.watched_by(self._changed),
            self._state.operations.watched_by(self._replan),
        ):
            async with background() as nursery:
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
        if self._steps.step(now.timestamp(), trio.current_time()):
            self._forget_times()
            self._ari.forget_times()
        if self._plans.policy is not self._policy:
            self._policy = self._plans.policy
            self._touched.add_all(self._state.certificates.keys())
        await _in_batches(self._touched.take(), self._schedule)
        if self._forgotten:
            _log.warning(
                "discarded renewal failures that are dated in the future; a node's clock was probably ahead. "
                "Check time synchronization on all nodes",
                certificates=self._forgotten,
            )
            self._forgotten = 0
        due = [key async for key in Gently(self._agenda.pop_due(now.timestamp()))]
        checked_count = await _in_batches(due, self._look)
        for issuer in tuple(self._queues):
            await self._start(issuer, self._nursery)
        self._ari.start(self._nursery, self._touch)
        waiting = self._show(now)
        self._alarm.cancel()
        self._alarm = trio.CancelScope()
        self._nursery.start_soon(self._ring_later, self._alarm)
        return {
            "certificates": len(self._state.certificates),
            "checked": checked_count,
            "in progress": len(self._under_way),
            "waiting for rate limits": waiting,
        }

    @property
    def running(self) -> bool:
        """Whether this node is renewing certificates."""
        return self._nursery is not None

    def ask(self, certificates: Iterable[Certificate]) -> None:
        """Fetch the renewal windows of these certificates soon, regardless of when they were last fetched."""
        for certificate in certificates:
            self._ari.add(certificate)
        self.bell.ring()

    def asks(self, key: str) -> bool:
        """Return True if a certificate's renewal window is being fetched, or is queued for that."""
        return key in self._ari.asked

    def _forget_times(self) -> None:
        """Discard the schedule, so that the next run plans everything again from the current time."""
        self._queues.clear()
        self._held.clear()
        self._agenda = Agenda()
        self._policy = None
        self._summarized = self._clock.now()

    def _replan(self, _operation: str) -> None:
        """Plan everything again, since a bulk operation has changed."""
        self._policy = None
        self.bell.ring()

    def _changed(self, key: str) -> None:
        if key not in self._under_way:  # otherwise its renewal reschedules it when it ends
            self._touch(key)

    def _touch(self, key: str) -> None:
        self._touched.add(key)
        self.bell.ring()

    async def _ring_later(self, alarm: trio.CancelScope) -> None:
        """Wake the loop when the next certificate needs attention."""
        times = [self._agenda.next(), *(self._next_of(issuer) for issuer in self._queues)]
        earliest = min((at for at in times if at is not None), default=None)
        if earliest is not None:
            with alarm:
                await trio.sleep(max(0.0, earliest - self._clock.now().timestamp()))
                self.bell.ring()

    def _next_of(self, issuer: str) -> float | None:
        """Return when a CA's queue can proceed; None if it has no free slot, as a finished order wakes the loop."""
        return self._queues[issuer].next() if self._has_slot(issuer) else None

    def _schedule(self, key: str) -> None:
        """Schedule a certificate for the time at which it next needs attention."""
        certificate = self._state.certificates.get(key)
        now = self._clock.now()
        if certificate is None:
            self._agenda.remove(key)
            self._held.pop(key, None)
            return
        renewal = self._state.renewal(certificate)
        if renewal.retry_at is not None:
            corrected = renewal.at(now)
            if corrected is not renewal:
                self._publish(key, corrected)
                self._forgotten += 1
        times: list[datetime] = []
        if self._issuer(certificate) not in self._settings.issuers:
            times.append(now + timedelta(seconds=self._interval))  # it may be configured by then
        else:
            ari_poll_at = self._ari.when(certificate)
            if ari_poll_at is not None:
                times.append(ari_poll_at)
            planned = self._planned(certificate, now)
            if planned is not None:
                times.append(max(planned.due, self._held.get(key, planned.due)))
        if times:
            self._agenda.put(key, min(times).timestamp())
        else:
            self._agenda.remove(key)

    def _issuer(self, certificate: Certificate) -> str:
        """Return the issuer that is to renew a certificate."""
        return self._state.demands_on(certificate).move_to or certificate.next_issuer

    def _planned(self, certificate: Certificate, now: datetime) -> RenewalPlan | None:
        """Return a certificate's plan; None if an ACME client renews it, or if it is already queued or in progress."""
        key = certificate.id.key
        queue = self._queues.get(self._issuer(certificate))
        if certificate.acme_account or key in self._under_way or (queue is not None and key in queue):
            return None
        return self._plans.plan(certificate, now)

    def _look(self, key: str) -> None:
        """Fetch a certificate's renewal window or queue its renewal, whichever is due, and reschedule it."""
        certificate = self._state.certificates.get(key)
        now = self._clock.now()
        issuer = None if certificate is None else self._issuer(certificate)
        if certificate is not None and issuer is not None and issuer in self._settings.issuers:
            ari_poll_at = self._ari.when(certificate)
            if ari_poll_at is not None and ari_poll_at <= now:
                self._ari.add(certificate)
            planned = self._planned(certificate, now)
            if planned is not None and planned.due <= now and self._held.get(key, now) <= now:
                self._held.pop(key, None)
                self._queues.setdefault(issuer, IssuerQueue()).add(key, _urgency(certificate))
        self._schedule(key)

    def _has_slot(self, issuer: str) -> bool:
        return issuer not in self._settings.issuers or self._slots_in_use[issuer] < self._certificates.at_once(issuer)

    async def _start(self, issuer: str, nursery: trio.Nursery) -> None:
        """Start the due renewals of one CA, as far as its limits allow."""
        queue = self._queues[issuer]
        processed = 0
        while self._has_slot(issuer):
            entry = queue.pop(self._clock.now().timestamp())
            if entry is None:
                break
            key = entry[1]
            certificate = self._state.certificates.get(key)
            now = self._clock.now()
            planned = None if certificate is None else self._planned(certificate, now)
            is_obsolete = (
                certificate is None or self._issuer(certificate) != issuer or issuer not in self._settings.issuers
            )
            if certificate is None or is_obsolete or planned is None or planned.due > now:
                self._schedule(key)  # it has been renewed, updated or removed since
                continue
            try:
                seconds, limit = self._room(certificate, now)
            except AcmeManagerError as error:  # names that can't be ordered, in a record of another program
                self._failed(certificate, error)
                self._schedule(key)
                continue
            if seconds > 0:
                self._hold_back(certificate, limit, seconds, now)
                self._publish(key, replace(self._state.renewal(certificate), waits_for=limit))
            else:
                self._under_way.add(key)
                self._slots_in_use[issuer] += 1
                nursery.start_soon(self._renew, issuer, certificate, planned)
            processed += 1
            if processed % _BATCH == 0:
                await trio.lowlevel.checkpoint()
        if not len(queue):
            del self._queues[issuer]

    def _hold_back(self, certificate: Certificate, limit: str, seconds: float, now: datetime) -> None:
        """Wait for a rate limit, but only until the renewal is urgent: from then on a fallback issuer may be used."""
        key = certificate.id.key
        validity = life_of(certificate)
        if validity is not None:
            remaining = (validity.end - now).total_seconds()
            lifetime = validity.length.total_seconds()
            # If no fallback issuer has worked, retry soon, even if the limit of its own CA lasts for days.
            if remaining > lifetime * _URGENT:
                max_delay = remaining - lifetime * _URGENT
            else:
                max_delay = backoff(_MANY, remaining, None, key, lifetime)
            seconds = min(seconds, max_delay)
        queue = self._queues.setdefault(self._issuer(certificate), IssuerQueue())
        queue.hold_back(key, _urgency(certificate), limit, now.timestamp() + seconds)

    def _room(self, certificate: Certificate, now: datetime) -> tuple[float, str]:
        """Return how many seconds a renewal has to wait for a rate limit of its CA, and the name of that limit."""
        validity = life_of(certificate)
        issuer = self._issuer(certificate)
        urgent = validity is not None and (validity.end - now) <= validity.length * _URGENT
        if urgent and self._settings.issuers[issuer].fallback:
            return 0.0, ""  # an order beyond the rate limits goes to a fallback issuer
        order = self._state.order_for(issuer, certificate.identifiers, certificate, now)
        return self._budgets.wait(issuer, replace(order, patient=order.renewal and not urgent))

    async def _renew(self, issuer: str, certificate: Certificate, planned: RenewalPlan) -> None:
        key = certificate.id.key
        operation_ids_at_start = {operation.id for operation in self._state.open_operations}
        try:
            await self._renewed(issuer, certificate, planned.reason)
        except BudgetSpent as error:  # others have used up the limit, or it is urgent and no fallback has worked
            seconds = error.retry_after or _SOON.total_seconds()
            self._hold_back(certificate, f"the CA's rate limits for {key}", seconds, self._clock.now())
        except (OperationInProgress, NotLeader, OutcomeUnknown, CertificateNotFound):
            self._held[key] = self._clock.now() + _SOON
        except AcmeManagerError as error:
            self._failed(certificate, error)
        except Exception as error:  # noqa: BLE001 a bug, which jobs.py has logged; it must not stop the others
            self._failed(certificate, AcmeManagerError(f"unexpected {type(error).__name__}; {LEADERS_LOG}"))
        else:
            self._metrics.renewed(issuer)
            self._forget(certificate)
            if operation_ids_at_start.issuperset(
                operation.id for operation in self._state.open_operations
            ):  # else another may be needed
                self._not_again(key)
        finally:
            self._under_way.discard(key)
            self._touch(key)

    async def _renewed(self, issuer: str, certificate: Certificate, reason: str) -> None:
        """Renew a certificate. If the CA takes long, release the slot so that other renewals can start."""
        try:
            current = self._state.certificates.get(certificate.key)
            # The order of an earlier leader may have ended since this was planned: then there is nothing left to do.
            if current is None or current.fingerprint == certificate.fingerprint:
                await self._certificates.renew(certificate.id, reason, quiet=True)
            return
        except OrderUnderWay:
            pass
        finally:
            self._slots_in_use[issuer] -= 1
        self.bell.ring()
        await self._certificates.outcome(certificate.id)

    def _failed(self, certificate: Certificate, error: AcmeManagerError) -> None:
        """Record a failure and the retry time. A failure that needs manual action is logged as an error, once."""
        previous = self._state.renewal(certificate)
        cause = classify(error)
        state = after_failure(previous, certificate, cause, self._clock.now())
        self._metrics.failed(self._issuer(certificate), cause)
        level = logging.INFO
        event = "renewal failed"
        if cause.cure is Cure.PERSON and (state.cause, state.error) != (previous.cause, previous.error):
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
            told="late",
        )
        self._publish(certificate.id.key, state)

    def _forget(self, renewed: Certificate) -> None:
        """Clear the renewal state if it still refers to the replaced certificate."""
        renewal = self._state.renewals.get(renewed.id.key)
        if renewal is not None and renewal.leaf == renewed.fingerprint:
            self._publish(renewed.id.key, NOTHING_KNOWN)

    def _not_again(self, key: str) -> None:
        """Wait before the next renewal if the new certificate is due already: the clock must be ahead of its CA's."""
        certificate = self._state.certificates.get(key)
        now = self._clock.now()
        planned = None if certificate is None else self._plans.plan(certificate, now)
        if planned is not None and planned.due <= now:
            _log.warning("the new certificate is already due for renewal; check this node's clock", key=key)
            self._held[key] = now + _AT_LEAST

    def _publish(self, key: str, state: RenewalState) -> None:
        try:
            self._state.publish_renewal(key, state)
        except AcmeManagerError as error:  # this node is about to learn that it is no longer the leader
            _log.warning(
                "renewal status not shared with the other nodes, which may show an outdated status. "
                "No action is needed unless this repeats",
                key=key,
                error=str(error),
            )
            self._held[key] = self._clock.now() + _SOON

    def _show(self, now: datetime) -> int:
        """Set the metrics, and return how many renewals wait for rate limits."""
        due = len(self._under_way) + sum(map(len, self._queues.values()))
        deferred = 0
        self._metrics.deferred.clear()
        for counter in (self._metrics.renewals, self._metrics.moved):
            from_zero(counter, self._settings.issuers)
        for issuer in self._settings.issuers:
            waiting = self._queues[issuer].waiting() if issuer in self._queues else 0
            self._metrics.deferred.labels(issuer).set(waiting)
            deferred += waiting
        self._metrics.due.set(due)
        if now - self._summarized >= timedelta(seconds=self._interval):
            self._summarized = now
            self._metrics.summarize(certificates=len(self._state.certificates), due=due, deferred=deferred)
        return deferred


async def _in_batches(keys: Iterable[str], work: Callable[[str], None]) -> int:
    count = 0
    for count, key in enumerate(keys, 1):
        try:
            work(key)
        except Exception:  # noqa: BLE001 an unforeseen record must not keep the others from being renewed
            _log.exception(
                "internal error while scheduling a renewal, skipped the certificate. Please report this as a bug",
                key=key,
            )
        if count % _BATCH == 0:
            await trio.lowlevel.checkpoint()
    return count


def _urgency(certificate: Certificate) -> float:
    validity = life_of(certificate)
    return validity.end.timestamp() if validity is not None else datetime.max.replace(tzinfo=UTC).timestamp()
