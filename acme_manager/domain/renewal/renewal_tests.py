"""The stored result of a certificate's renewal tests, and the rules for when to test again and when to alert.

The server takes another network path than the CA, and may see other DNS records. So a failure alerts only with
evidence that the CA would meet it too.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.renewal.plan import compute_jitter_fraction
from acme_manager.domain.request_bodies import PreflightResult

TEST_INTERVAL = timedelta(days=1)
UNPROVEN_TEST_INTERVAL = timedelta(hours=6)  # a six-day certificate has little time left once the CA validates again
RETEST_INTERVAL = timedelta(hours=1)  # while a failure alerts, or would alert if it repeated
MIN_FAILURE_DURATION = timedelta(minutes=10)  # an earlier repeat may belong to the same restart or deployment
HTTP01_CHECK = "http-01"
_CHALLENGE_CHECK = "challenge"  # stands for the check of any challenge type if that check could not run
_DNSSEC_CHECK = "dnssec"  # reports only failures
CHALLENGE_TYPES = frozenset({HTTP01_CHECK, "tls-alpn-01", "dns-01", "dns-persist-01"})
# The checks of domain validation. What the other checks find, such as an unavailable CA, has its own alerts.
VALIDATION_CHECKS = CHALLENGE_TYPES | {"caa", _DNSSEC_CHECK}
_MAX_FAILURES = 5
_MAX_TEXT_CHARACTERS = 500


class RenewalTestOutcome(enum.StrEnum):
    """`unknown`: no check has failed, but a check could not be made."""

    PASSED = "passed"
    FAILED = "failed"
    UNKNOWN = "unknown"


class FailedCheck(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A check of domain validation that has failed for some names, in every conclusive test from `since`.

    - `runbook_key`: the entry with the advice; empty if `remedy` has the advice.
    - `hosts`: the enrolled hosts that have given the wrong answer.
    - `credentials`: the DNS credentials that don't work.
    - `is_credible`: there is evidence that the CA would meet the failure too.
    - `has_repeated`: a later test has confirmed the failure.
    - `is_overruled`: the CA has validated the names in spite of the failure.
    - `is_carried_over`: the last test was inconclusive for these names.
    """

    check: str
    names: tuple[str, ...]
    detail: str
    since: datetime
    remedy: str = ""
    runbook_key: str = ""
    hosts: tuple[str, ...] = ()
    credentials: str = ""
    is_credible: bool = False
    has_repeated: bool = False
    is_overruled: bool = False
    is_carried_over: bool = False

    @property
    def is_alerting(self) -> bool:
        """Whether the failure puts the certificate at risk."""
        return self.is_credible and self.has_repeated


class TakenName(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A name that `former_host` still gets certificates for, although the name now reaches another enrolled host.

    `new_host` is empty if that host belongs to another owner.
    """

    name: str
    former_host: str
    new_host: str = ""


class RenewalTestResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The last renewal test of a certificate, and what earlier tests have shown.

    - `version`: the serial number that the certificate had during the test.
    - `other_failed_checks`: the failed checks that are not about domain validation.
    - `passed_names`: by check, the names for which the check has ever passed.
    - `addresses`: by name, the addresses at which HTTP-01 challenges have last reached the server. An address stays
      while its port 80 is closed.
    """

    certificate_uid: str
    version: str
    tested_at: datetime
    outcome: RenewalTestOutcome
    failures: tuple[FailedCheck, ...] = ()
    other_failed_checks: tuple[str, ...] = ()
    passed_names: Mapping[str, tuple[str, ...]] = {}
    addresses: Mapping[str, tuple[str, ...]] = {}
    taken_names: tuple[TakenName, ...] = ()

    def describe_failures(self) -> list[str]:
        """Return a line for each failure. The details of other checks are not stored, because not all may read them."""
        return [
            *(failure.detail for failure in self.failures),
            *(f"the check '{check}' has failed: test the renewal for details" for check in self.other_failed_checks),
        ]


class RenewalTestRun(msgspec.Struct, frozen=True, kw_only=True):
    """One test of a certificate with these `names`. A wildcard counts under its base name too.

    - `has_ca_failed`: the CA could not validate a name in the certificate's last order.
    - `has_unproven_challenge`: the last order has succeeded only because the CA has reused an earlier validation.
    - `validated_at`: when the CA has validated the names, if the last order has succeeded with a validation.
    """

    certificate_uid: str
    version: str
    names: frozenset[str]
    at: datetime
    findings: Sequence[PreflightResult]
    taken_names: tuple[TakenName, ...] = ()
    is_manual: bool = False
    has_ca_failed: bool = False
    has_unproven_challenge: bool = False
    validated_at: datetime | None = None

    def has_validation_after(self, time: datetime) -> bool:
        """Return True if the CA has validated the names after that time."""
        return self.validated_at is not None and time < self.validated_at


def evaluate_renewal_test(previous: RenewalTestResult | None, run: RenewalTestRun) -> RenewalTestResult:
    """Return the result to store after a test."""
    passed_now = _collect_passed_names(run)
    passed_before = previous.passed_names if previous else {}
    earlier_failures = previous.failures if previous else ()
    failed = [finding for finding in run.findings if finding.ok is False]
    failures = [
        _build_failure(finding, earlier_failures, passed_before, run)
        for finding in failed
        if finding.check in VALIDATION_CHECKS
    ]
    if not run.is_manual:
        failures += list(_iter_carried_failures(earlier_failures, failures, passed_now, run))
    failures.sort(key=lambda failure: not failure.is_credible)

    passed_names = {
        check: tuple(sorted(run.names & {*passed_before.get(check, ()), *passed_now.get(check, ())}))
        for check in sorted({*passed_before, *passed_now})
    }
    addresses = _update_addresses(previous.addresses if previous else {}, run.findings)
    return RenewalTestResult(
        certificate_uid=run.certificate_uid,
        version=run.version,
        tested_at=run.at,
        outcome=_determine_outcome(run.findings),
        failures=tuple(failures[:_MAX_FAILURES]),
        other_failed_checks=tuple(sorted({finding.check for finding in failed} - VALIDATION_CHECKS)),
        passed_names=passed_names,
        taken_names=run.taken_names,
        addresses={name: addresses[name] for name in sorted(run.names.intersection(addresses))},
    )


def has_passed_after_failure(previous: RenewalTestResult | None, run: RenewalTestRun) -> bool:
    """Return True if all checks that failed in the previous test have passed now, and no other check has failed."""
    if previous is None or not previous.failures or any(finding.ok is False for finding in run.findings):
        return False
    passed_now = _collect_passed_names(run)
    return all(passed_now.get(failure.check, set()) >= run.names & set(failure.names) for failure in previous.failures)


def has_reached_names(run: RenewalTestRun, names: Set[str]) -> bool:
    """Return True if the HTTP-01 requests for all these names have arrived, and only other names fail a check."""
    reached_names = set[str]()
    for finding in run.findings:
        if finding.ok is False and not (finding.names and names.isdisjoint(finding.names)):
            return False
        if finding.ok and finding.check == HTTP01_CHECK:
            reached_names.update(finding.names)
    return reached_names.issuperset(names)


def collect_reached_addresses(findings: Iterable[PreflightResult]) -> dict[str, tuple[str, ...]]:
    """Return, by name, the addresses at which a test's HTTP-01 requests have reached the server."""
    return {
        name: finding.reached_addresses for finding in findings if finding.reached_addresses for name in finding.names
    }


def _update_addresses(
    earlier: Mapping[str, tuple[str, ...]], findings: Sequence[PreflightResult]
) -> dict[str, tuple[str, ...]]:
    """Return the addresses to store. A closed address fails the next test only if it is still among them."""
    closed = {address for finding in findings for address in finding.closed_addresses}
    addresses = dict(earlier)
    for name, reached in collect_reached_addresses(findings).items():
        lost = [address for address in earlier.get(name, ()) if address in closed and address not in reached]
        addresses[name] = (*reached, *lost)
    return addresses


def _determine_outcome(findings: Sequence[PreflightResult]) -> RenewalTestOutcome:
    if any(finding.ok is False for finding in findings):
        return RenewalTestOutcome.FAILED
    if all(finding.ok or finding.has_passed_lookups for finding in findings):
        return RenewalTestOutcome.PASSED
    return RenewalTestOutcome.UNKNOWN


def _collect_passed_names(run: RenewalTestRun) -> dict[str, set[str]]:
    passed = {_DNSSEC_CHECK: set(run.names)}
    for finding in run.findings:
        if finding.check in VALIDATION_CHECKS and (finding.ok or finding.has_passed_lookups):
            passed.setdefault(finding.check, set()).update(finding.names)
    for finding in run.findings:
        if finding.ok is False and finding.check in passed:
            passed[finding.check].difference_update(finding.names)
    return passed


def _build_failure(
    finding: PreflightResult,
    earlier_failures: Iterable[FailedCheck],
    passed_before: Mapping[str, Sequence[str]],
    run: RenewalTestRun,
) -> FailedCheck:
    names = set(finding.names)
    earlier = [failure for failure in earlier_failures if failure.check == finding.check and names & set(failure.names)]
    since = min((failure.since for failure in earlier), default=run.at)
    was_overruled = any(failure.is_overruled for failure in earlier)
    is_overruled = not run.has_ca_failed and (run.has_validation_after(since) or was_overruled)
    has_passed = not names.isdisjoint(passed_before.get(finding.check, ()))
    # A failure that began without evidence stays without: the CA had validated the names with the same settings.
    was_dismissed = bool(earlier) and not any(failure.is_credible for failure in earlier)
    is_unproven = run.has_unproven_challenge and finding.check in CHALLENGE_TYPES and not was_dismissed
    return FailedCheck(
        check=finding.check,
        names=finding.names,
        detail=truncate_text(finding.detail, _MAX_TEXT_CHARACTERS),
        since=since,
        remedy="" if finding.runbook_key else truncate_text(finding.remedy, _MAX_TEXT_CHARACTERS),
        runbook_key=finding.runbook_key,
        hosts=finding.hosts,
        credentials=finding.failed_credentials,
        is_credible=not is_overruled and (has_passed or finding.is_own_host or run.has_ca_failed or is_unproven),
        has_repeated=run.at - since >= MIN_FAILURE_DURATION,
        is_overruled=is_overruled,
    )


def _iter_carried_failures(
    earlier_failures: Iterable[FailedCheck],
    failures: Sequence[FailedCheck],
    passed_now: Mapping[str, set[str]],
    run: RenewalTestRun,
) -> Iterator[FailedCheck]:
    """Yield the earlier failures, each with the names for which this test was inconclusive.

    A failure that alerts outlasts any number of inconclusive tests, unless the CA validates the names. Any other
    failure outlasts one such test.
    """
    inconclusive_checks = {finding.check for finding in run.findings if finding.ok is None}
    for earlier in earlier_failures:
        if inconclusive_checks.isdisjoint({earlier.check, _CHALLENGE_CHECK}):
            continue
        if earlier.is_carried_over and not earlier.is_alerting:
            continue
        failing_names = {name for failure in failures if failure.check == earlier.check for name in failure.names}
        undecided_names = run.names - failing_names - passed_now.get(earlier.check, set())
        names = tuple(name for name in earlier.names if name in undecided_names)
        if not names:
            continue
        carried = replace(earlier, names=names, is_carried_over=True)
        if run.has_validation_after(earlier.since):
            carried = replace(carried, is_credible=False, is_overruled=True)
        yield carried


def compute_next_test_time(
    certificate_key: str, result: RenewalTestResult, *, has_unproven_challenge: bool
) -> datetime:
    """Return when to test again. Each certificate has its own time of day, which spreads the tests."""
    if any(failure.is_credible for failure in result.failures):
        return result.tested_at + RETEST_INTERVAL
    interval = UNPROVEN_TEST_INTERVAL if has_unproven_challenge else TEST_INTERVAL
    interval_seconds = interval.total_seconds()
    time_of_day = compute_jitter_fraction(certificate_key) * interval_seconds
    seconds_since_slot = (result.tested_at.timestamp() - time_of_day) % interval_seconds
    return result.tested_at + timedelta(seconds=interval_seconds - seconds_since_slot)
