"""The last renewal test of each certificate, which every node reads. Only the leader writes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from acme_manager.common.errors import Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.health.condition import REQUESTED_RENEWAL_REASON_PREFIX
from acme_manager.domain.orders.causes import CAA, CHALLENGE
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.renewal.renewal_tests import (
    RenewalTestResult,
    RenewalTestRun,
    TakenName,
    evaluate_renewal_test,
    has_passed_after_failure,
    has_reached_names,
)
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.times import from_unix_milliseconds, parse_timestamp
from acme_manager.server.services.activity.attempts import ISSUED, IssuanceAttemptLog
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.issuers.renewability import get_directory_capabilities
from acme_manager.server.services.runtime.dependencies import NodeDeps

_VALIDATION_CAUSES = frozenset({CHALLENGE, CAA, "dns"})

RENEWAL_TEST_RESULTS = Declaration[RenewalTestResult](
    kind=keys.RENEWAL_TEST_RESULTS,
    title="Results of renewal tests",
    entry_type=RenewalTestResult,
    layout=GrowingShards(),
    sharing=ShareValues("renewal-test/"),
    retention=Retention("Until the certificate is deleted, or the tests are turned off"),
    references=HISTORY,
    writes=Writes.PERIODIC,
    merge=lambda stored, shared: shared if shared.tested_at > stored.tested_at else stored,
    significant_part=lambda result: replace(result, tested_at=from_unix_milliseconds(0), version=""),
)


class RenewalTestResults:
    """The results by certificate key. An unchanged result reaches all nodes, but is not written to storage."""

    def __init__(self, deps: NodeDeps, attempts: IssuanceAttemptLog) -> None:
        self._deps = deps
        self._attempts = attempts
        self._results = deps.collections.open(RENEWAL_TEST_RESULTS)
        self.table = self._results.table
        # By certificate key: the version that has had its early retry, and has passed every test since.
        self._retried_serials: dict[str, str] = {}

    @property
    def is_enabled(self) -> bool:
        """Whether the tests are turned on."""
        return self._deps.settings.common.renewal_tests

    def get(self, certificate: Certificate) -> RenewalTestResult | None:
        """Return a certificate's last result, but not that of a deleted certificate with the same ID."""
        result = self.table.get(certificate.key)
        return result if result is not None and result.certificate_uid == certificate.ref.uid else None

    def has_unproven_challenge(self, certificate: Certificate) -> bool:
        """Return True if the last order has reused an earlier validation, which the CA accepts only for some days.

        Other CAs skip the challenges of domains that a customer has validated in advance, and may never need them.
        """
        issuer = self._deps.settings.issuers.get(certificate.next_issuer)
        if issuer is None or not get_directory_capabilities(issuer.ca_dir_url).reuses_authorizations:
            return False
        return self._attempts.was_challenge_skipped(certificate.id)

    def record(
        self,
        certificate: Certificate,
        findings: Sequence[PreflightResult],
        taken_names: Sequence[TakenName] = (),
        *,
        is_manual: bool,
    ) -> None:
        """Publish a test's result. Does nothing on a follower, or if the certificate has changed during the test."""
        current = self._deps.state.certificates.get(certificate.key)
        if not self.is_enabled or current is None or current.serial != certificate.serial:
            return
        attempt = next(iter(self._attempts.latest_attempts(certificate.id)), {})
        was_validated = attempt.get("outcome") == ISSUED and not self._attempts.was_challenge_skipped(certificate.id)
        run = RenewalTestRun(
            certificate_uid=certificate.ref.uid,
            version=certificate.serial,
            names=frozenset(
                name for identifier in certificate.identifiers for name in (str(identifier), identifier.base)
            ),
            at=self._deps.clock.now(),
            findings=findings,
            taken_names=tuple(taken_names),
            is_manual=is_manual,
            has_ca_failed=self._has_ca_failed(certificate),
            has_unproven_challenge=self.has_unproven_challenge(certificate),
            validated_at=parse_timestamp(attempt.get("began")) if was_validated else None,
        )
        previous = self.get(certificate)
        result = evaluate_renewal_test(previous, run)
        with suppress(Unavailable):  # not the leader; the caller still gets the findings
            self._results.put(certificate.key, result)
            if result.failures != (previous.failures if previous else ()):
                self._results.request_early_flush()
            if self._may_validation_work_now(certificate, previous, run):
                self._retry_failed_validation(certificate)

    async def remove_unused(self) -> None:
        """Remove the results of deleted certificates, or all results if the tests are off. Raises Unavailable."""
        async for key in CooperativeIterator(tuple(self.table.keys())):
            if not self.is_enabled or self._deps.state.certificates.get(key) is None:
                self._results.remove(key)
                self._retried_serials.pop(key, None)

    def _may_validation_work_now(
        self, certificate: Certificate, previous: RenewalTestResult | None, run: RenewalTestRun
    ) -> bool:
        """Return True if a test justifies an early retry. An unbroken series of passed tests justifies only one.

        No test may have failed before: the result is unknown while a host is down, and a short fault escapes all tests.
        """
        is_reached = has_reached_names(run, set(map(str, certificate.issued_identifiers)))
        if not is_reached:
            self._retried_serials.pop(certificate.key, None)
        if has_passed_after_failure(previous, run):
            return True
        has_failed_challenge = self._deps.state.get_renewal_state(certificate).cause == CHALLENGE
        return is_reached and has_failed_challenge and self._retried_serials.get(certificate.key) != certificate.serial

    def _retry_failed_validation(self, certificate: Certificate) -> None:
        """Make the next attempt due now. The failures stay counted, so the backoff continues if that attempt fails."""
        now = self._deps.clock.now()
        renewal = self._deps.state.get_renewal_state(certificate)
        if renewal.cause in _VALIDATION_CAUSES and renewal.retry_at is not None and renewal.retry_at > now:
            self._deps.state.publish_renewal_state(certificate.key, replace(renewal, retry_at=now))
            self._retried_serials[certificate.key] = certificate.serial

    def _has_ca_failed(self, certificate: Certificate) -> bool:
        """Return True if the last renewal has failed at domain validation. A failed edit may concern other names."""
        if self._deps.state.get_renewal_state(certificate).cause in _VALIDATION_CAUSES:
            return True
        attempt = next(iter(self._attempts.latest_attempts(certificate.id)), {})
        is_renewal = str(attempt.get("reason", "")).startswith(REQUESTED_RENEWAL_REASON_PREFIX)
        return is_renewal and attempt.get("cause") in _VALIDATION_CAUSES
