"""Turns the predicted outages of a host into health reasons, for its certificates and for the host itself."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime

from acme_manager.domain.alerts.advice import fill_arguments
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_host_page_url, format_certificate_title
from acme_manager.domain.health.health import HealthProblem, HealthReason, SubjectKind, evaluate_health
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.hosts.sharing import adapt_steps_to_host_keys
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.status.outages import HostOutage, OutagePhase

_LATEST_UNIX_TIME = datetime(9999, 1, 1, tzinfo=UTC).timestamp()  # hosts can report later times than datetime has


def build_certificate_outage_reason(outage: HostOutage) -> HealthReason:
    """Return the reason for an outage of a managed certificate on a host."""
    if outage.refusal:
        message = f"The agent on {outage.prediction.host} is refused, so that host gets no renewed certificate."
        if outage.phase is OutagePhase.UNKNOWN:
            message += " The host's state is unknown: clients may already get errors."
        return _build_reason(outage, ReasonCode.HOST_NOT_UPDATED, message, outage.refusal.reason.value)
    if outage.is_unreported:
        message = f"The host {outage.prediction.host} no longer reports this certificate, and gets no renewed version."
        return _build_reason(outage, ReasonCode.HOST_NOT_UPDATED, message, "unreported certificates")
    if outage.failed_deployment is not None:
        message = f"The host {outage.prediction.host} does not serve the current version of the certificate."
        return _build_reason(outage, ReasonCode.HOST_NOT_UPDATED, message, outage.failed_deployment.value)
    message = f"The agent for {outage.prediction.host} has stopped reporting, so that host gets no renewed certificate."
    return _build_reason(outage, ReasonCode.HOST_NOT_UPDATED, message, "silent")


def evaluate_host_problem(host: HostReport, outages: Iterable[HostOutage], now: datetime) -> HealthProblem | None:
    """Return the problem of a host with `outages` of CRLs and deleted certificates; None if there are none."""
    health = evaluate_health(map(_build_host_reason, outages), now)
    if not health.reasons:
        return None
    name = host.report.host
    page = build_host_page_url(host.owner, name)
    return HealthProblem(kind=SubjectKind.HOST, id=host.key, title=name, owner=host.owner, page=page, health=health)


def _build_host_reason(outage: HostOutage) -> HealthReason:
    prediction = outage.prediction
    if prediction.crl_issuer:
        message = (
            f"The CRL of {prediction.crl_issuer} is not being updated, so services may admit revoked clients. "
            "With an expired CRL, all clients fail."
        )
        return _build_reason(outage, ReasonCode.CRL_NOT_UPDATED, message, "host CRL")
    title = format_certificate_title(CertificateId.from_key(prediction.certificate))
    if outage.is_revoked:
        message = f"The host serves the revoked certificate {title}."
        return _build_reason(outage, ReasonCode.DELETED_IN_USE, message, "revoked_in_use")
    message = f"The host serves {title}, which this server no longer has."
    return _build_reason(outage, ReasonCode.DELETED_IN_USE, message, "deleted")


def _build_reason(outage: HostOutage, code: ReasonCode, message: str, runbook_key: str) -> HealthReason:
    prediction = outage.prediction
    has_known_start = outage.phase in {OutagePhase.PAST, OutagePhase.FUTURE} and prediction.at > 0
    arguments = {"HOST": prediction.host, "CERTIFICATE": prediction.certificate}  # any viewer may read a reason
    steps = get_runbook_entry(runbook_key).steps
    if outage.has_agent_key:
        steps = adapt_steps_to_host_keys(steps, prediction.host_owner)
    return HealthReason(
        code=code,
        message=message,
        steps=fill_arguments(steps, arguments),
        runbook_key=runbook_key,
        outage_at=datetime.fromtimestamp(min(prediction.at, _LATEST_UNIX_TIME), UTC) if has_known_start else None,
        is_outage=not has_known_start and outage.phase is not OutagePhase.UNKNOWN,
        host=prediction.host,
        alert_key=prediction.obstacle,
        is_from_agent=True,
    )
