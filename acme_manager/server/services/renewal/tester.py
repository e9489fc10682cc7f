"""Runs the renewal test of each certificate once a day on the leader, and sooner after a change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from itertools import zip_longest

import attrs
import structlog

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.orders.causes import CHALLENGE
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.renewal.renewal_tests import TEST_INTERVAL, RenewalTestResult, compute_next_test_time
from acme_manager.server.dns.preflight import HostedZoneCache
from acme_manager.server.services.hosts.reports.record import OFFLINE_AFTER, HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.preflight.request import SharedAnswers
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

RUN_INTERVAL_SECONDS = 120.0
_SETTLING_TIME = timedelta(minutes=10)  # after a node's start and after an issuance, when much else is going on
_AWAITED_NAME_INTERVAL = timedelta(minutes=20)  # leaves time to order and deploy a returning name within an hour
_MAX_CONCURRENT_TESTS = 8
_MIN_TESTS_PER_RUN = 100
_CATCH_UP_FACTOR = 3  # a backlog is worked off at this multiple of the usual rate

RenewalTest = Callable[[Certificate, SharedAnswers], Awaitable[None]]
"""Tests the renewal of a certificate, and records the result."""


@attrs.define(kw_only=True, eq=False, repr=False)
class RenewalTester:
    """Decides which certificates are due, and has them tested."""

    deps: NodeDeps
    run_test: RenewalTest
    results: RenewalTestResults
    reports: HostReportRegistry
    plans: RenewalPlanner
    omitted_names: OmittedNames
    _started_at: datetime = attrs.field(init=False)
    _last_reports: dict[str, HostReport] = attrs.field(factory=dict, init=False)  # by host key
    _keys_with_changed_hosts: set[str] = attrs.field(factory=set, init=False)
    _hosted_zones: HostedZoneCache = attrs.field(factory=HostedZoneCache, init=False)

    @_started_at.default
    def _read_clock(self) -> datetime:
        return self.deps.clock.now()

    def note_host_report(self, host_key: str) -> None:
        """On the leader, make a host's certificates due if the host's sites have changed.

        If a host is back, its certificates with a failed challenge are due too.
        """
        host = self.reports.all_reports().get(host_key)
        if host is None:
            self._last_reports.pop(host_key, None)
            return
        previous = self._last_reports.get(host_key, host)
        self._last_reports[host_key] = host
        if not (self.deps.ring.is_leader() and self.results.is_enabled):
            return
        keys = (item.build_certificate_key(host.owner) for item in host.report.certificates)
        if _compute_site_digest(previous.report) != _compute_site_digest(host.report):
            self._keys_with_changed_hosts.update(keys)
        elif _has_returned(previous, host):
            state = self.deps.state
            for certificate in filter(None, map(state.certificates.get, keys)):
                if state.get_renewal_state(certificate).cause == CHALLENGE:
                    self._keys_with_changed_hosts.add(certificate.key)

    async def test_due_certificates(self) -> WorkerStats:
        """Test the certificates that are due, the most urgent first. Raises Unavailable."""
        now = self.deps.clock.now()
        if abs(now - self._started_at) < _SETTLING_TIME:
            return {"tested": 0}
        await self.results.remove_unused()
        if not self.results.is_enabled:
            return {"tested": 0}
        usual_count = len(self.deps.state.certificates) * RUN_INTERVAL_SECONDS / TEST_INTERVAL.total_seconds()
        max_count = max(_MIN_TESTS_PER_RUN, int(_CATCH_UP_FACTOR * usual_count))
        due = (await self._list_due_certificates(now))[:max_count]
        self._hosted_zones.forget_failures()
        shared = SharedAnswers(hosted_zones=self._hosted_zones)

        async def test_certificate(certificate: Certificate) -> None:
            self._keys_with_changed_hosts.discard(certificate.key)
            try:
                await self.run_test(certificate, shared)
            except AcmeManagerError as error:  # the certificate was deleted, or storage has its own alert
                _log.debug("renewal not tested", key=certificate.key, error=str(error))

        await map_concurrently(test_certificate, due, max_concurrency=_MAX_CONCURRENT_TESTS)
        return {"tested": len(due)}

    async def _list_due_certificates(self, now: datetime) -> list[Certificate]:
        certificates = self.deps.state.certificates
        self._keys_with_changed_hosts.intersection_update(certificates.keys())
        urgent = []
        routine = []
        async for certificate in certificates.iter_records_cooperatively():
            if certificate.renewer is not Renewer.SERVER:
                continue
            result = self.results.get(certificate)
            is_new = result is None or result.version != certificate.serial
            has_changed = certificate.key in self._keys_with_changed_hosts or (
                result is not None and self._has_failed_validation(certificate, result.tested_at, now)
            )
            is_current = result is not None and self._is_current(certificate, result, now)
            if (is_current and not is_new and not has_changed) or not self._is_ready(certificate, now):
                continue
            is_failing = result is not None and any(failure.is_credible for failure in result.failures)
            if has_changed or is_failing or certificate.missing_names:
                urgent.append(certificate)
            else:
                routine.append(certificate)
        # Many failing certificates must not keep the other certificates from being tested.
        return [item for pair in zip_longest(urgent, routine) for item in pair if item is not None]

    def _is_current(self, certificate: Certificate, result: RenewalTestResult, now: datetime) -> bool:
        """Return True until the next test is due. A result from the future was recorded with a clock that was ahead."""
        is_unproven = self.results.has_unproven_challenge(certificate)
        next_test_at = compute_next_test_time(certificate.key, result, has_unproven_challenge=is_unproven)
        situation = self.omitted_names.find_situation(certificate)
        if situation is not None and situation.awaits_names:
            next_test_at = min(next_test_at, result.tested_at + _AWAITED_NAME_INTERVAL)
        return result.tested_at <= now < next_test_at

    def _has_failed_validation(self, certificate: Certificate, since: datetime, now: datetime) -> bool:
        """Return True if a renewal has failed at its challenge. The alert takes its advice from the next test."""
        renewal = self.deps.state.get_renewal_state(certificate)
        return renewal.cause == CHALLENGE and renewal.noted_at is not None and since < renewal.noted_at <= now

    def _is_ready(self, certificate: Certificate, now: datetime) -> bool:
        """Return True if the certificate has a planned renewal, and no order is running or has just ended."""
        validity = get_validity_period(certificate)
        if validity is None or now - validity.start < _SETTLING_TIME or self.deps.jobs.is_running(certificate.key):
            return False
        return self.plans.plan_renewal_or_none(certificate, now) is not None


def schedule_renewal_tests(
    deps: NodeDeps,
    run_test: RenewalTest,
    results: RenewalTestResults,
    reports: HostReportRegistry,
    plans: RenewalPlanner,
    omitted_names: OmittedNames,
) -> RenewalTester:
    """Create the tester, and register its worker on the leader."""
    tester = RenewalTester(
        deps=deps, run_test=run_test, results=results, reports=reports, plans=plans, omitted_names=omitted_names
    )
    reports.add_host_listener(tester.note_host_report)
    wakeup = WakeupEvent()
    deps.tasks.recheck_triggers.append(wakeup)
    deps.tasks.on_leader.add_periodic_worker(
        RUN_INTERVAL_SECONDS, "renewal tests", tester.test_due_certificates, wakeup
    )
    return tester


def _has_returned(previous: HostReport, host: HostReport) -> bool:
    """Return True if a host reports again after it was disconnected or offline."""
    was_away = bool(previous.disconnected_at) or timedelta(milliseconds=host.at - previous.at) > OFFLINE_AFTER
    return was_away and not host.disconnected_at


def _compute_site_digest(report: AgentHostReport) -> int:
    """Return a number that changes with a host's sites, or with the certificates that the sites serve."""
    served = tuple((item.verified_sites, item.served is not None and item.served.ok) for item in report.certificates)
    return hash((report.sites, served))
