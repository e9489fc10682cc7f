"""Turns the failures of renewal tests into problems and health reasons."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from datetime import datetime

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.advice import Steps, build_text_steps
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.runbook import find_runbook_entry, get_runbook_entry
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.health.health import HealthReason, rate_outage
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.orders.causes import CAA
from acme_manager.domain.orders.validation_advice import (
    CLOSED_PORT_FAULTS,
    LOST_NAME_FAULTS,
    Http01Fault,
    build_validation_steps,
    has_only_names,
)
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.renewal.renewal_tests import FailedCheck
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import format_as_sentence
from acme_manager.server.services.hosts.name_lookup import list_syncing_holders
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.dependencies import NodeDeps

_RUNBOOK_KEY = "renewal test"


class PredictedFailure(msgspec.Struct, ProblemFacts, frozen=True):
    """A failed check, and the time of the renewal that would fail. `due` is None if the renewal is due already."""

    failure: FailedCheck
    due: datetime | None


class CutOffRelay(PredictedFailure, frozen=True):
    """A host whose relay can't reach the server. The host's agent takes the same path."""

    owner: str
    host: str


class ClosedPort(PredictedFailure, frozen=True):
    """Names of a certificate whose port 80 is closed, and the enrolled hosts to which the names point."""

    owner: str
    certificate_key: str
    names: tuple[str, ...]
    hosts: tuple[str, ...]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class FailedRenewalTests:
    """Finds the certificates whose next renewal would fail, on any node."""

    deps: NodeDeps
    results: RenewalTestResults
    plans: RenewalPlanner
    dns_status: DnsStatusRecords
    reports: HostReportRegistry

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each certificate whose result changes, while the block runs."""
        return self.results.table.watch_changes(listener)

    def list_health_reasons(self, certificate: Certificate) -> Iterator[HealthReason]:
        """Yield a reason for each failure that alerts."""
        for problem in self.list_problems(certificate):
            yield HealthReason(
                code=ReasonCode.RENEWAL_TEST_FAILED,
                message=problem.reason,
                steps=problem.steps,
                runbook_key=_RUNBOOK_KEY,
                outage_at=problem.outage_at,
                alert_key=problem.key,
            )

    def list_problems(self, certificate: Certificate) -> list[Problem]:
        """Return a problem for each cause that would fail the certificate's next renewal."""
        result = self.results.get(certificate)
        if result is None or not result.failures or not self.results.is_enabled:
            return []
        now = self.deps.clock.now()
        plan = self.plans.plan_renewal_or_none(certificate, now)
        if plan is None or self.deps.renewability.evaluate(certificate).blocker is not None:
            return []  # the certificate's status already says why there will be no renewal
        names = {name for identifier in certificate.identifiers for name in (str(identifier), identifier.base)}
        holders = list_syncing_holders(self.reports, certificate)
        problems: dict[str, Problem] = {}
        for failure in result.failures:
            has_own_alert = bool(self.dns_status.get_failures_by_zone(failure.credentials))
            if failure.is_alerting and not has_own_alert and not names.isdisjoint(failure.names):
                problem = _build_problem(certificate, failure, holders, plan.due, now)
                problems.setdefault(problem.key, problem)
        return list(problems.values())

    def find_failure_on_host(self, certificate: Certificate) -> FailedCheck | None:
        """Return the last test's failure for which an enrolled host has the fix, even before the failure repeats."""
        result = self.results.get(certificate)
        if result is None or not self.results.is_enabled:
            return None
        failures = (failure for failure in result.failures if failure.hosts and failure.is_credible)
        return next((failure for failure in failures if find_runbook_entry(failure.runbook_key)), None)

    def build_fix_steps(self, certificate: Certificate, failure: FailedCheck) -> Steps:
        """Return the step that fixes a failure."""
        return _build_fix_steps(certificate, failure, list_syncing_holders(self.reports, certificate))


def _build_problem(
    certificate: Certificate, failure: FailedCheck, holders: Sequence[str], due: datetime, now: datetime
) -> Problem:
    cause = failure.runbook_key or failure.check
    validity = get_validity_period(certificate)
    # If all names have left, the expiry probably affects nobody. Endpoint checks notice if it does.
    is_abandoned = failure.runbook_key in LOST_NAME_FAULTS and has_only_names(certificate, failure.names)
    outage_at = validity.end if validity and not is_abandoned else None
    facts = _build_facts(certificate, failure, due if due > now else None)
    ref = Ref(kind=ObjectKind.CERTIFICATE, name=certificate.key, owner=certificate.owner)
    shared_cause = _identify_shared_cause(failure)
    return Problem(
        key=f"{_RUNBOOK_KEY} {cause} {certificate.key}",
        code=_RUNBOOK_KEY,
        subject=Subject(ref=ref, visibility=Visibility.PUBLIC, resource=certificate),
        severity=rate_outage(outage_at, now),
        outage_at=outage_at,
        names=(format_certificate_title(certificate), _format_cause_title(failure)),
        reason=_format_reason([facts]),
        steps=_build_fix_steps(certificate, failure, holders)
        + build_text_steps(get_runbook_entry(_RUNBOOK_KEY).clears),
        describe=_describe,
        fix=_choose_fix(certificate, failure, holders),
        facts=facts,
        group=f"{_RUNBOOK_KEY} {cause} {certificate.owner} at {shared_cause}" if shared_cause else "",
    )


def _identify_shared_cause(failure: FailedCheck) -> str:
    """Return the hosts, DNS credentials or CAA records whose repair fixes all their certificates; otherwise ""."""
    if failure.check == CAA:
        return failure.remedy  # names the record to add or remove, and its domain
    return ",".join(failure.hosts) or failure.credentials


def _format_cause_title(failure: FailedCheck) -> str:
    entry = find_runbook_entry(failure.runbook_key or failure.check)
    title = entry.title if entry else f"The check '{failure.check}' fails"
    return f"{title} ({format_truncated_name_list(failure.hosts)})" if failure.hosts else title


def _format_reason(predictions: Sequence[PredictedFailure]) -> str:
    """Return the date of the earliest renewal, the shared cause, and the test result of the first certificate."""
    dates = [prediction.due for prediction in predictions if prediction.due]
    date = f" on {min(dates):%Y-%m-%d}" if len(dates) == len(predictions) else ""
    if len(predictions) == 1:
        sentences = [f"The renewal{date} would fail."]
    else:
        sentences = [f"{len(predictions):,} renewals would fail, the first{date or ' now'}."]
    failure = predictions[0].failure
    entry = find_runbook_entry(failure.runbook_key)
    if entry:
        sentences.append(f"{entry.title}.")
    sentences.append(f"Test result for {failure.detail.removesuffix('.')}.")
    return " ".join(sentences)


def _build_facts(certificate: Certificate, failure: FailedCheck, due: datetime | None) -> PredictedFailure:
    if failure.runbook_key in CLOSED_PORT_FAULTS:
        return ClosedPort(failure, due, certificate.owner, certificate.key, failure.names, failure.hosts)
    if failure.runbook_key == Http01Fault.RELAY_CUT_OFF and len(failure.hosts) == 1:
        return CutOffRelay(failure, due, certificate.owner, failure.hosts[0])
    return PredictedFailure(failure, due)


def _build_fix_steps(certificate: Certificate, failure: FailedCheck, holders: Sequence[str]) -> Steps:
    if find_runbook_entry(failure.runbook_key):  # a later release may have recorded an unknown key
        return build_validation_steps(failure.runbook_key, certificate, failure.names, failure.hosts, holders)
    return build_text_steps(format_as_sentence(failure.remedy))


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    reason = _format_reason(select_facts(problems, PredictedFailure))
    return describe_from_runbook([replace(problem, reason=reason) for problem in problems], reader)


def _choose_fix(certificate: Certificate, failure: FailedCheck, holders: Sequence[str]) -> Fix:
    page = build_certificate_page_url(certificate.id)
    if failure.runbook_key not in LOST_NAME_FAULTS or holders:  # with holders, the removal starts on those hosts
        return Fix(page)
    if has_only_names(certificate, failure.names):
        delete_page = build_certificate_page_url(certificate.id, "certificate-delete")
        return Fix(delete_page, "Delete certificate…", read_only_page=page)
    return Fix(
        build_certificate_page_url(certificate.id, "certificate-update"), "Edit certificate", read_only_page=page
    )
