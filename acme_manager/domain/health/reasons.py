"""Turns facts into health reasons: a certificate's conditions, its hosts, obstacles to its renewal, and its expiry."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.alerts.advice import build_text_steps
from acme_manager.domain.alerts.forecast import FORECAST_HORIZON_SECONDS, NEVER, CertificateRenewalCycle
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.deployments.assumed import CopyState, DownloadStatus
from acme_manager.domain.endpoints.state import EndpointProblemCode
from acme_manager.domain.health.certificate_status import summarize_deployment
from acme_manager.domain.health.condition import (
    HOST_CONDITION_CODES,
    CertificateCondition,
    ConditionCode,
    ConditionInputs,
)
from acme_manager.domain.health.condition_rules import describe_expiry
from acme_manager.domain.health.condition_traits import CONDITION_TRAITS, get_condition_label
from acme_manager.domain.health.health import HealthReason
from acme_manager.domain.health.status_labels import (
    KEY_EXPOSED_ON_HOST_LABEL,
    NAME_NOT_COVERED_LABEL,
    UNTRUSTED_ON_HOST_LABEL,
)
from acme_manager.domain.renewal.thresholds import EXPIRY_WARNING, PURCHASE_WARNING
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import SECONDS_PER_DAY

# A certificate that lasts longer than the usual three months of ACME may be purchased.
MAX_USUAL_ACME_LIFETIME_SECONDS = 93 * SECONDS_PER_DAY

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
    ReasonCode.CHAIN_NOT_SERVED.value: "Chain not served",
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


def list_certificate_reasons(
    inputs: ConditionInputs, conditions: Sequence[CertificateCondition], host_outage: HealthReason | None, now: datetime
) -> list[HealthReason]:
    """Return the reasons that follow from all `conditions` of a certificate, and the first outage on its hosts."""
    expires_at = None if inputs.validity is None else inputs.validity.end
    reasons = []
    outage_at = None if conditions[0].may_be_unused or inputs.is_served_elsewhere else expires_at
    if expires_at is not None and expires_at <= now:
        reasons.append(HealthReason(code=ConditionCode.EXPIRED, message=describe_expiry(inputs), outage_at=outage_at))
    for condition in conditions:
        if not _affects_clients(condition, conditions):
            continue
        lasts_until_expiry = CONDITION_TRAITS[condition.code].stops_renewals or condition.code is ConditionCode.LATE
        reason = HealthReason(
            code=condition.code,
            message=condition.sentence,
            steps=condition.steps,
            runbook_key=condition.runbook_key,
            outage_at=outage_at if lasts_until_expiry else condition.outage_at,
            is_outage=condition.is_outage,
            label=_get_deployment_label(inputs, now) if condition.code in HOST_CONDITION_CODES else "",
            is_critical=condition.severity is Severity.BAD,
        )
        if host_outage is not None and _describes_host(condition, inputs, host_outage.host):
            reason = replace(
                reason,
                outage_at=host_outage.outage_at,
                is_outage=host_outage.is_outage or reason.is_outage,
                host=host_outage.host,
                alert_key=host_outage.alert_key,
                is_from_agent=host_outage.is_from_agent,
            )
            host_outage = None
        reasons.append(reason)
    if inputs.hosts_without_chain:
        reasons.append(_build_missing_chain_reason(inputs.hosts_without_chain))
    if inputs.hosts_with_uncovered_names:
        reasons.append(_build_uncovered_names_reason(inputs.hosts_with_uncovered_names, inputs.uncovered_names))
    if inputs.downloads:
        reminded = (download for download in inputs.downloads if download.reminded_since)
        worst_first = sorted(reminded, key=lambda download: list(CopyState).index(download.state))
        reasons += dict.fromkeys(map(_build_download_reason, worst_first))
    return reasons if host_outage is None else [*reasons, host_outage]


def _build_download_reason(download: DownloadStatus) -> HealthReason:
    """Return a reason without the name of the place, because anonymous viewers may see reasons."""
    return HealthReason(
        code=ReasonCode.COPY_OUTDATED,
        message=f"A downloaded file has an earlier version, which {download.describe_version()}.",
        steps=get_runbook_entry(download.runbook_key).steps,
        runbook_key=download.runbook_key,
        label=download.state.value,
    )


def _get_deployment_label(inputs: ConditionInputs, now: datetime) -> str:
    """Return the label that the worst host of a certificate has."""
    if inputs.hosts_with_untrusted and not inputs.hosts_with_revoked:
        return UNTRUSTED_ON_HOST_LABEL
    if inputs.hosts_with_leaked_key and not inputs.hosts_with_revoked:
        return KEY_EXPOSED_ON_HOST_LABEL
    return summarize_deployment(inputs, now).label


def _build_missing_chain_reason(hosts: Sequence[str]) -> HealthReason:
    names = format_truncated_name_list(hosts, len(hosts))
    return HealthReason(
        code=ReasonCode.CHAIN_NOT_SERVED,
        message=f"The certificate is served without its intermediate CA certificate by {names}.",
        steps=get_runbook_entry("missing chain").steps,
        runbook_key="missing chain",
        is_outage=True,
        host=hosts[0],
    )


def _build_uncovered_names_reason(hosts: Sequence[str], names: Sequence[str]) -> HealthReason:
    return HealthReason(
        code=ReasonCode.NAME_NOT_COVERED,
        message=(
            f"The certificate does not cover {format_truncated_name_list(names)}, so a site on "
            f"{format_truncated_name_list(hosts, len(hosts))} has a hostname mismatch."
        ),
        steps=get_runbook_entry("uncovered names").steps,
        runbook_key="uncovered names",
        is_outage=True,
        host=hosts[0],
    )


def _affects_clients(condition: CertificateCondition, conditions: Iterable[CertificateCondition]) -> bool:
    """Return True for a problem, except for a failed edit, and for a delay that another condition explains."""
    if not condition.severity.needs_attention or condition.code is ConditionCode.REQUEST_FAILED:
        return False
    return condition.code is not ConditionCode.LATE or not any(
        CONDITION_TRAITS[other.code].stops_renewals for other in conditions
    )


def _describes_host(condition: CertificateCondition, inputs: ConditionInputs, host: str) -> bool:
    return condition.code in HOST_CONDITION_CODES and any(
        host in names for status, names in inputs.hosts.items() if status.needs_attention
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
