"""Turns the failures of renewal tests into problems and health reasons."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from datetime import datetime

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.advice import build_text_steps
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.runbook import find_runbook_entry, get_runbook_entry
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.health.health import HealthReason, rate_outage
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.health.unused import SITE_REMOVED_KEY, build_retirement_steps, describe_removed_site
from acme_manager.domain.orders.causes import CAA, CHALLENGE
from acme_manager.domain.orders.validation_advice import (
    CLOSED_PORT_FAULTS,
    LOST_NAME_FAULTS,
    Http01Fault,
    PlannedOmission,
    ValidationDiagnosis,
    build_validation_steps,
    describe_other_names,
    find_names_in_error,
    format_failing_names,
)
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.renewal.renewal_tests import HTTP01_CHECK, FailedCheck
from acme_manager.domain.text.sentences import format_as_sentence
from acme_manager.server.services.hosts.name_lookup import collect_sites_by_host
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.dependencies import NodeDeps

_RUNBOOK_KEY = "renewal test"
_UNSPECIFIC_VALIDATION_KEYS = frozenset({CHALLENGE, "CA lookup"})  # the CA's error doesn't say what to fix

_CHECKS_BEFORE_VALIDATION = frozenset({"dns-01"})  # such a fault leaves out only a name whose zone has moved


class PredictedFailure(msgspec.Struct, ProblemFacts, frozen=True):
    """A failed check, and the time of the renewal that would fail. `due` is None if the renewal is due already."""

    failure: FailedCheck
    due: datetime | None
    diagnosis: ValidationDiagnosis
    expires_at: datetime | None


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
    omitted_names: OmittedNames
    list_hosts_with_removed_site: Callable[[Certificate], Sequence[str]]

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
                runbook_key=_choose_runbook_link([problem]),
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
        names = {name for identifier in certificate.issued_identifiers for name in (str(identifier), identifier.base)}
        failures = (
            failure
            for failure in result.failures
            if failure.is_alerting and not names.isdisjoint(failure.names)
            if not self.dns_status.get_failures_by_zone(failure.credentials)  # the credentials have their own alert
        )
        due = plan.due if plan.due > now else None
        predictions = [
            _build_facts(certificate, failure, due, self._diagnose(certificate, failure))
            for failure in _merge_by_cause(failures)
        ]
        hosts = self.list_hosts_with_removed_site(certificate) if predictions else ()
        if hosts:
            return [_build_removed_site_problem(certificate, predictions[0], hosts, now)]
        return [_build_problem(certificate, prediction, now) for prediction in predictions]

    def is_abandoned(self, certificate: Certificate) -> bool:
        """Return True if a certificate's sites were removed, and all its names keep failing the renewal test."""
        result = self.results.get(certificate) if self.results.is_enabled else None
        if result is None:
            return False
        failing_names = {name for failure in result.failures if failure.is_alerting for name in failure.names}
        do_all_names_fail = failing_names.issuperset(map(str, certificate.issued_identifiers))
        return do_all_names_fail and bool(self.list_hosts_with_removed_site(certificate))

    def diagnose_failed_order(
        self, certificate: Certificate, runbook_key: str, error: str
    ) -> ValidationDiagnosis | None:
        """Return which names have failed an order's validation, and why; None if that is unknown.

        The last test knows best, even before its failure repeats. Without a test, the CA's error may name the name.
        """
        result = self.results.get(certificate) if self.results.is_enabled else None
        for failure in _merge_by_cause(
            failure for failure in (result.failures if result else ()) if failure.is_credible
        ):
            is_specific = runbook_key in _UNSPECIFIC_VALIDATION_KEYS and failure.runbook_key in set(Http01Fault)
            if is_specific or _get_cause(failure) == runbook_key:
                return self._diagnose(certificate, failure)
        names = [str(identifier) for identifier in certificate.issued_identifiers]
        announced_names = self._list_announced_names(certificate)
        if not announced_names.isdisjoint(find_names_in_error(error)):
            rejected_names = [name for name in names if name in announced_names]
            return self._build_diagnosis(certificate, runbook_key, rejected_names, hosts=())
        if runbook_key not in _UNSPECIFIC_VALIDATION_KEYS | set(Http01Fault):
            return None
        if len(names) > 1:
            names = list(set(names).intersection(find_names_in_error(error)))
        if len(names) != 1:  # a second name may only be the target of a redirect
            return None
        return self._build_diagnosis(certificate, runbook_key, names, hosts=())

    def _list_announced_names(self, certificate: Certificate) -> frozenset[str]:
        situation = self.omitted_names.find_situation(certificate)
        return situation.announced_names if situation else frozenset()

    def _diagnose(self, certificate: Certificate, failure: FailedCheck) -> ValidationDiagnosis:
        names = [
            str(identifier)
            for identifier in certificate.issued_identifiers
            if str(identifier) in failure.names or (failure.check != HTTP01_CHECK and identifier.base in failure.names)
        ]
        diagnosis = self._build_diagnosis(certificate, failure.runbook_key, names or failure.names, failure.hosts)
        is_announced = self._list_announced_names(certificate).issuperset(diagnosis.names)
        if failure.check in _CHECKS_BEFORE_VALIDATION and not is_announced:
            diagnosis = replace(diagnosis, omission=None)
        return (
            diagnosis
            if diagnosis.steps
            else replace(diagnosis, steps=build_text_steps(format_as_sentence(failure.remedy)))
        )

    def _build_diagnosis(
        self, certificate: Certificate, runbook_key: str, names: Sequence[str], hosts: Sequence[str]
    ) -> ValidationDiagnosis:
        sites_by_host = collect_sites_by_host(self.reports, certificate)
        serving_hosts = [
            host for host, sites in sites_by_host.items() if any(set(names).intersection(site.names) for site in sites)
        ]
        has_entry = find_runbook_entry(runbook_key) is not None  # a later release may have recorded an unknown key
        other_names = tuple(name for name in map(str, certificate.issued_identifiers) if name not in names)
        removed_names = list(names)
        if not other_names and runbook_key in LOST_NAME_FAULTS:  # the step removes the whole certificate
            removed_names += map(str, certificate.missing_identifiers)
        return ValidationDiagnosis(
            runbook_key=runbook_key if has_entry else "",
            names=tuple(names),
            hosts=tuple(hosts or serving_hosts or sites_by_host),
            other_names=other_names,
            steps=build_validation_steps(runbook_key, certificate, removed_names, hosts, sites_by_host)
            if has_entry
            else (),
            omission=self._plan_omission(certificate, names) if other_names else None,
        )

    def _plan_omission(self, certificate: Certificate, failing_names: Sequence[str]) -> PlannedOmission | None:
        """Return the failing names, and the other rejected names, with the date from which they are left out."""
        if not self.omitted_names.can_omit_names(certificate):
            return None
        situation = self.omitted_names.build_situation(certificate)
        omitted_names = situation.announced_names.union(failing_names)
        has_working_name = any(
            not situation.history.get(name).fails_tests for name in situation.issued_names - omitted_names
        )
        if situation.deadline is None or situation.is_withdrawn or not has_working_name:
            return None
        names = tuple(name for name in map(str, certificate.issued_identifiers) if name in omitted_names)
        return PlannedOmission(names, situation.deadline)


def _get_cause(failure: FailedCheck) -> str:
    return failure.runbook_key or failure.check


def _merge_by_cause(failures: Iterable[FailedCheck]) -> list[FailedCheck]:
    """Return the first failure with each cause, with the names of all failures that the same step fixes."""
    merged: dict[str, FailedCheck] = {}
    for failure in failures:
        first = merged.setdefault(_get_cause(failure), failure)
        if _identify_shared_cause(first) == _identify_shared_cause(failure) and first.remedy == failure.remedy:
            merged[_get_cause(failure)] = replace(first, names=tuple(dict.fromkeys(first.names + failure.names)))
    return list(merged.values())


def _build_problem(certificate: Certificate, facts: PredictedFailure, now: datetime) -> Problem:
    cause = _get_cause(facts.failure)
    # If all names have left, the expiry probably affects nobody. Endpoint checks notice if it does.
    is_abandoned = cause in LOST_NAME_FAULTS and not facts.diagnosis.other_names
    outage_at = None if is_abandoned or facts.diagnosis.avoids_outage else facts.expires_at
    ref = Ref(kind=ObjectKind.CERTIFICATE, name=certificate.key, owner=certificate.owner)
    shared_cause = _identify_shared_cause(facts.failure)
    return Problem(
        key=f"{_RUNBOOK_KEY} {cause} {certificate.key}",
        code=_RUNBOOK_KEY,
        subject=Subject(ref=ref, visibility=Visibility.PUBLIC, resource=certificate),
        severity=rate_outage(outage_at, now),
        outage_at=outage_at,
        reason=_format_reason([facts]),
        steps=facts.diagnosis.steps + build_text_steps(get_runbook_entry(_RUNBOOK_KEY).clears),
        describe=_describe,
        fix=_choose_fix(certificate, facts.diagnosis),
        facts=facts,
        group=f"{_RUNBOOK_KEY} {cause} {certificate.owner} at {shared_cause}" if shared_cause else "",
    )


def _build_removed_site_problem(
    certificate: Certificate, facts: PredictedFailure, hosts: Sequence[str], now: datetime
) -> Problem:
    """Return the only problem of a certificate that nothing uses. The cause of the failure needs no fix."""
    diagnosis = replace(facts.diagnosis, runbook_key=SITE_REMOVED_KEY)
    prediction = PredictedFailure(facts.failure, facts.due, diagnosis, None)
    return replace(
        _build_problem(certificate, prediction, now),
        reason=f"{describe_removed_site(hosts)} {_format_reason([prediction])}",
        steps=build_retirement_steps(hosts),
        describe=_describe_removed_site,
        group="",
    )


def _describe_removed_site(problems: Sequence[Problem], reader: Reader) -> AlertText:
    diagnosis = select_facts(problems, PredictedFailure)[0].diagnosis
    problem = replace(problems[0], code=SITE_REMOVED_KEY, names=(format_failing_names([diagnosis]),))
    return describe_from_runbook([problem], reader)


def _identify_shared_cause(failure: FailedCheck) -> str:
    """Return the hosts, DNS credentials or CAA records whose repair fixes all their certificates; otherwise ""."""
    if failure.check == CAA:
        return failure.remedy  # names the record to add or remove, and its domain
    return ",".join(failure.hosts) or failure.credentials


def _format_cause_title(failure: FailedCheck) -> str:
    entry = find_runbook_entry(_get_cause(failure))
    return entry.title if entry else f"The check '{failure.check}' fails"


def _format_reason(predictions: Sequence[PredictedFailure]) -> str:
    """Return the date and the effect of the earliest failure, the shared cause, and the first test result."""
    dates = [prediction.due for prediction in predictions if prediction.due]
    date = f" on {min(dates):%Y-%m-%d}" if len(dates) == len(predictions) else ""
    if len(predictions) == 1:
        sentences = [f"The renewal{date} would fail."]
    else:
        sentences = [f"{len(predictions):,} renewals would fail, the first{date or ' now'}."]
    failure = predictions[0].failure
    if len(predictions) == 1 and predictions[0].expires_at:
        sentences.append(describe_other_names(predictions[0].diagnosis, predictions[0].expires_at))
    entry = find_runbook_entry(failure.runbook_key)
    if entry:
        sentences.append(f"{entry.title}.")
    sentences.append(f"Test result for {failure.detail.removesuffix('.')}.")
    return " ".join(filter(None, sentences))


def _build_facts(
    certificate: Certificate, failure: FailedCheck, due: datetime | None, diagnosis: ValidationDiagnosis
) -> PredictedFailure:
    validity = get_validity_period(certificate)
    prediction = (failure, due, diagnosis, validity.end if validity else None)
    if failure.runbook_key in CLOSED_PORT_FAULTS:
        return ClosedPort(*prediction, certificate.owner, certificate.key, failure.names, failure.hosts)
    if failure.runbook_key == Http01Fault.RELAY_CUT_OFF and len(failure.hosts) == 1:
        return CutOffRelay(*prediction, certificate.owner, failure.hosts[0])
    return PredictedFailure(*prediction)


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    """Return a text that names the failing names, and that links to the runbook entry of their cause."""
    predictions = select_facts(problems, PredictedFailure)
    first = predictions[0]
    names = (
        format_failing_names([prediction.diagnosis for prediction in predictions]),
        _format_cause_title(first.failure),
    )
    text = describe_from_runbook([replace(problems[0], names=names, reason=_format_reason(predictions))], reader)
    return replace(text, runbook_key=_choose_runbook_link(problems))


def _choose_runbook_link(problems: Sequence[Problem]) -> str:
    """Return the key of the entry with the other possibilities for the observed cause."""
    return select_facts(problems[:1], PredictedFailure)[0].diagnosis.runbook_key or _RUNBOOK_KEY


def _choose_fix(certificate: Certificate, diagnosis: ValidationDiagnosis) -> Fix:
    page = build_certificate_page_url(certificate.id)
    is_step_in_web_ui = any(step.action for step in diagnosis.steps)
    if diagnosis.runbook_key not in LOST_NAME_FAULTS or not is_step_in_web_ui:
        return Fix(page)
    if not diagnosis.other_names:
        delete_page = build_certificate_page_url(certificate.id, "certificate-delete")
        return Fix(delete_page, "Delete certificate…", read_only_page=page)
    return Fix(
        build_certificate_page_url(certificate.id, "certificate-update"), "Edit certificate", read_only_page=page
    )
