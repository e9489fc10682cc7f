"""Turns facts into health reasons: a certificate's conditions, its hosts, obstacles to its renewal, and its expiry."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.alerts.advice import build_text_steps
from acme_manager.domain.alerts.forecast import FORECAST_HORIZON_SECONDS, NEVER, CertificateRenewalCycle
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.lifetime import MAX_USUAL_ACME_LIFETIME_SECONDS
from acme_manager.domain.deployments.assumed import CopyState, DownloadStatus
from acme_manager.domain.endpoints.state import EndpointProblemCode
from acme_manager.domain.health.assessment import CertificateAssessment
from acme_manager.domain.health.certificate_status import DEPLOYMENT_BADGES, evaluate_deployment_state
from acme_manager.domain.health.condition import (
    CertificateCondition,
    ConditionCode,
)
from acme_manager.domain.health.condition_rules import describe_expiry, is_minor
from acme_manager.domain.health.condition_traits import CONDITION_TRAITS, get_condition_label
from acme_manager.domain.health.faults import JudgedPlaces
from acme_manager.domain.health.health import HealthReason
from acme_manager.domain.health.place_conditions import describe_failed_deployments, describe_fault
from acme_manager.domain.health.places import FaultCode
from acme_manager.domain.health.status_labels import (
    CHAIN_NOT_SERVED_LABEL,
    KEY_EXPOSED_ON_HOST_LABEL,
    NAME_NOT_COVERED_LABEL,
    UNTRUSTED_ON_HOST_LABEL,
)
from acme_manager.domain.renewal.thresholds import EXPIRY_WARNING, PURCHASE_WARNING
from acme_manager.domain.text.comma_lists import split_comma_list

FAILED_RENEWAL_CODES = (ConditionCode.FAILING, ConditionCode.LATE)


class ReasonCode(enum.StrEnum):
    """The codes of the reasons that have neither a ConditionCode nor an EndpointProblemCode."""

    RENEWAL_BLOCKED = "renewal_blocked"
    RENEWAL_TEST_FAILED = "renewal_test_failed"
    HOST_NOT_UPDATED = "host_not_updated"
    CHAIN_NOT_SERVED = "chain_not_served"
    NAME_NOT_COVERED = "name_not_covered"
    COPY_OUTDATED = "copy_outdated"
    DANE_MISMATCH = "dane_mismatch"
    EXPIRING = "expiring"
    CRL_NOT_UPDATED = "crl_not_updated"
    DELETED_IN_USE = "deleted_in_use"
    ACCESS_EXPIRES = "access_expires"


REASON_LABELS: Mapping[str, str] = {
    **{code.value: get_condition_label(code) for code in ConditionCode},
    ReasonCode.RENEWAL_BLOCKED.value: "Renewal blocked",
    ReasonCode.RENEWAL_TEST_FAILED.value: "Renewal would fail",
    ReasonCode.HOST_NOT_UPDATED.value: "Host not updated",
    ReasonCode.CHAIN_NOT_SERVED.value: CHAIN_NOT_SERVED_LABEL,
    ReasonCode.NAME_NOT_COVERED.value: NAME_NOT_COVERED_LABEL,
    ReasonCode.COPY_OUTDATED.value: CopyState.OUTDATED.value,
    ReasonCode.DANE_MISMATCH.value: "DANE mismatch",
    ReasonCode.EXPIRING.value: "Expires soon",
    ReasonCode.CRL_NOT_UPDATED.value: "CRL not updated",
    ReasonCode.DELETED_IN_USE.value: "Deleted, still in use",
    ReasonCode.ACCESS_EXPIRES.value: "Token expires",
    EndpointProblemCode.EXPIRING.value: "Expiry at endpoint",
    EndpointProblemCode.REJECTED.value: "Invalid at endpoint",
    EndpointProblemCode.UNTRUSTED.value: "Untrusted at endpoint",
    EndpointProblemCode.OUTDATED.value: "Outdated at endpoint",
    EndpointProblemCode.KEY_COMPROMISED.value: "Key exposed at endpoint",
    EndpointProblemCode.UNREACHABLE.value: "Endpoint unreachable",
    EndpointProblemCode.NOT_CHECKED.value: "Endpoint not checked",
}
# The reason code and the runbook entry of the faults that are an outage with any version of a certificate.
_SERVICE_FAULT_REASONS = {
    FaultCode.MISSING_CHAIN: (ReasonCode.CHAIN_NOT_SERVED, "missing chain"),
    FaultCode.UNCOVERED_NAMES: (ReasonCode.NAME_NOT_COVERED, "uncovered names"),
}


def parse_reason_filter(text: str) -> frozenset[str]:
    """Return the reason codes in a comma-separated list. Raises InvalidRequest."""
    selected = frozenset(split_comma_list(text))
    if not selected <= REASON_LABELS.keys():
        raise InvalidRequest(f"'reason' must be one of: {', '.join(REASON_LABELS)}", "reason")
    return selected


class RenewalObstacle(NamedTuple):
    """Something that stops orders or deliveries from the Unix time `works_until`, and the reason that describes it."""

    works_until: float
    reason: HealthReason
    limits_validity: bool = False  # no certificate is valid beyond that time, as with the expiry of a CA
    stops_only_downloads: bool = False  # a client's token expires, and the server still renews the certificate


def list_certificate_reasons(assessment: CertificateAssessment, host_outage: HealthReason | None) -> list[HealthReason]:
    """Return the reasons that follow from a certificate's conditions, its faults, and the first outage on its hosts."""
    inputs = assessment.inputs
    conditions = assessment.conditions
    deployment = assessment.deployment
    expires_at = None if inputs.validity is None else inputs.validity.end
    outage_at = None if conditions[0].may_be_unused or inputs.is_unused else expires_at
    reasons = []
    if expires_at is not None and expires_at <= assessment.at:
        reasons.append(HealthReason(code=ConditionCode.EXPIRED, message=describe_expiry(inputs), outage_at=outage_at))
    problems = [condition for condition in conditions if _affects_clients(condition, conditions)]
    reasons += [_build_condition_reason(problem, outage_at) for problem in problems if not is_minor(problem)]
    failure = _build_failed_deployment_reason(deployment, assessment.at)
    if failure is not None and host_outage is not None and deployment.places.has_failed_deployment(host_outage.host):
        failure = _add_host_outage(failure, host_outage)
        host_outage = None
    if failure is not None:
        reasons.append(failure)
    reasons += [_build_condition_reason(problem, outage_at) for problem in problems if is_minor(problem)]
    reasons += _iter_service_fault_reasons(deployment)
    if deployment.places.downloads:
        reminded = (download for download in deployment.places.downloads if download.reminded_since)
        worst_first = sorted(reminded, key=lambda download: list(CopyState).index(download.state))
        reasons += dict.fromkeys(map(_build_download_reason, worst_first))
    return reasons if host_outage is None else [*reasons, host_outage]


def _build_condition_reason(condition: CertificateCondition, outage_at_expiry: datetime | None) -> HealthReason:
    lasts_until_expiry = CONDITION_TRAITS[condition.code].stops_renewals or condition.code is ConditionCode.LATE
    if condition.diagnosis is not None and condition.diagnosis.avoids_outage and condition.severity is Severity.WARN:
        lasts_until_expiry = False
    return HealthReason(
        code=condition.code,
        message=condition.sentence,
        steps=condition.steps,
        runbook_key=condition.runbook_key,
        outage_at=outage_at_expiry if lasts_until_expiry else condition.outage_at,
        is_outage=condition.is_outage,
        is_critical=condition.severity is Severity.BAD,
    )


def _build_failed_deployment_reason(deployment: JudgedPlaces, now: datetime) -> HealthReason | None:
    condition = describe_failed_deployments(deployment, now)
    if condition is None:
        return None
    return replace(_build_condition_reason(condition, None), label=_get_deployment_label(deployment, now))


def _add_host_outage(reason: HealthReason, host_outage: HealthReason) -> HealthReason:
    return replace(
        reason,
        outage_at=host_outage.outage_at,
        is_outage=host_outage.is_outage,
        host=host_outage.host,
        alert_key=host_outage.alert_key,
        is_from_agent=host_outage.is_from_agent,
    )


def _build_download_reason(download: DownloadStatus) -> HealthReason:
    """Return a reason without the name of the place, because anonymous viewers may see reasons."""
    return HealthReason(
        code=ReasonCode.COPY_OUTDATED,
        message=f"A downloaded file has an earlier version, which {download.describe_version()}.",
        steps=get_runbook_entry(download.runbook_key).steps,
        runbook_key=download.runbook_key,
        label=download.state.value,
    )


def _get_deployment_label(deployment: JudgedPlaces, now: datetime) -> str:
    """Return the label that the worst host of a certificate has."""
    faults = deployment.faults
    if FaultCode.UNTRUSTED in faults and FaultCode.REVOKED not in faults:
        return UNTRUSTED_ON_HOST_LABEL
    if FaultCode.LEAKED_KEY in faults and FaultCode.REVOKED not in faults:
        return KEY_EXPOSED_ON_HOST_LABEL
    _, label = DEPLOYMENT_BADGES[evaluate_deployment_state(deployment, now)]
    return label


def _iter_service_fault_reasons(deployment: JudgedPlaces) -> Iterator[HealthReason]:
    for fault in deployment.faults.values():
        if fault.is_failed_deployment:
            continue
        code, runbook_key = _SERVICE_FAULT_REASONS[fault.code]
        yield HealthReason(
            code=code,
            message=describe_fault(fault),
            steps=get_runbook_entry(runbook_key).steps,
            runbook_key=runbook_key,
            is_outage=True,
            host=fault.places[0],
        )


def _affects_clients(condition: CertificateCondition, conditions: Iterable[CertificateCondition]) -> bool:
    """Return True for a problem, except for a failed edit, and for a delay that another condition explains."""
    if not condition.severity.needs_attention or condition.code is ConditionCode.REQUEST_FAILED:
        return False
    return condition.code is not ConditionCode.LATE or not any(
        CONDITION_TRAITS[other.code].stops_renewals for other in conditions
    )


def iter_obstacle_reasons(
    cycle: CertificateRenewalCycle, obstacles: Iterable[RenewalObstacle], unix_now: float
) -> Iterator[HealthReason]:
    """Yield a reason for each obstacle that lets the certificate or a successor expire within the forecast horizon."""
    if cycle.expires <= unix_now:  # an obstacle may have begun after the expiry, and is then not its cause
        return
    for obstacle in obstacles:
        expiry = cycle.predict_expiry(obstacle.works_until, unix_now)
        if obstacle.limits_validity and obstacle.works_until < unix_now + FORECAST_HORIZON_SECONDS:
            expiry = min(expiry, obstacle.works_until)
        if expiry < NEVER:
            label = ""
            if obstacle.stops_only_downloads:
                label = "Client token expires" if unix_now < obstacle.works_until else "Client token expired"
            elif unix_now < obstacle.works_until <= expiry:
                label = f"Renewal blocked from {datetime.fromtimestamp(obstacle.works_until, UTC):%-d %b}"
            yield replace(obstacle.reason, outage_at=datetime.fromtimestamp(expiry, UTC), label=label)


def compute_expiry_warning_time(begins: float, ends: float, *, is_managed: bool = False) -> float:
    """Return from when a served or discovered certificate is at risk. Times are in Unix seconds.

    A managed certificate needs no early warning, because it has its own renewal date or reminders.
    """
    lifetime = max(0, ends - begins)
    may_need_purchase = not is_managed and lifetime > MAX_USUAL_ACME_LIFETIME_SECONDS
    threshold = PURCHASE_WARNING if may_need_purchase else EXPIRY_WARNING
    return ends - threshold.compute_lead_time(timedelta(seconds=lifetime)).total_seconds()


def build_expiry_reason(expires_at: datetime, now: datetime, *, places: str, advice: str) -> HealthReason:
    """Return the reason for an unmanaged certificate after its warning time. `places` serve the certificate."""
    steps = build_text_steps(advice)
    subject = f"The certificate at {places}" if places else "The certificate"
    if expires_at <= now:
        message = f"{subject} has expired."
        return HealthReason(code=ConditionCode.EXPIRED, message=message, steps=steps, outage_at=expires_at)
    message = f"{subject} expires soon, and this server does not renew it."
    return HealthReason(code=ReasonCode.EXPIRING, message=message, steps=steps, outage_at=expires_at)
