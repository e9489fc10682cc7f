"""The parts that the responses of several routes share: severities, times, certificate references and deployments."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from datetime import datetime

import msgspec

from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.health.health import Health, HealthLevel
from acme_manager.domain.health.status import Status
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.times import format_rfc3339, parse_timestamp
from acme_manager.server.services.hosts.status.evaluator import HostDeployment


class SeverityLevel(enum.StrEnum):
    """How urgent a state is. `info` means that work is in progress, or that the state could not be verified."""

    CRITICAL = "critical"
    WARNING = "warning"
    INFO = "info"
    OK = "ok"


SEVERITY_LEVELS: Mapping[Severity, SeverityLevel] = {
    Severity.BAD: SeverityLevel.CRITICAL,
    Severity.WARN: SeverityLevel.WARNING,
    Severity.BUSY: SeverityLevel.INFO,
    Severity.QUIET: SeverityLevel.INFO,
    Severity.GOOD: SeverityLevel.OK,
}


class CertificateReference(msgspec.Struct, frozen=True, kw_only=True):
    """Identifies a certificate: by `owner` and `name`, or if `name` is empty, by `owner`, `issuer` and `domain`.

    `id` is the same as one text: `owner/name` or `owner/issuer/domain`.
    """

    id: str
    owner: str
    issuer: str
    domain: str
    name: str


class CertificateCountResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The number of certificates that a request has affected."""

    certificates: int


class ServiceDeploymentResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a certificate in one service of a host. The fields mean the same as for the whole deployment.

    `name` is empty for a result that belongs to none of the named services.
    """

    name: str
    status: HostDeploymentStatus
    status_label: str
    severity: SeverityLevel
    endpoint: str
    served_serial: str
    served_expires_at: str | None
    error: str
    deadline: str | None


class DeploymentResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a certificate on one host, according to the host's agent. Times are in RFC 3339.

    - `endpoint`: the address that the agent probes. `served_serial` and `served_expires_at` describe the certificate
      that the probe received.
    - `error`: why the probe failed, or why the agent could not probe.
    - `deadline`: when a pending deployment is overdue, or when the outdated certificate expires.
    - `revoked`: true if the host still has a revoked version of the certificate.
    - `services`: the state of each service, which the other fields combine. Empty if the agent names no services.
    """

    certificate: CertificateReference
    host: str
    status: HostDeploymentStatus
    status_label: str
    severity: SeverityLevel
    installed_serial: str
    installed_at: str | None
    endpoint: str
    served_serial: str
    served_expires_at: str | None
    error: str
    deadline: str | None
    revoked: bool
    services: list[ServiceDeploymentResponse]


class DisplayStatusResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The status as the web UI and the CLI show it. `reason` may be empty. The wording can change in any release."""

    label: str
    reason: str
    severity: SeverityLevel


def build_display_status(status: Status) -> DisplayStatusResponse:
    """Convert a status to its API response."""
    return DisplayStatusResponse(label=status.label, reason=status.reason, severity=SEVERITY_LEVELS[status.severity])


class HealthReasonResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A problem that affects clients from `outage_at` (RFC 3339), which is null if the time is unknown.

    `host` is the first affected host, if the problem does not affect all clients.
    """

    code: str
    message: str
    remedy: str
    steps: Steps
    outage_at: str | None
    host: str


class HealthResponse(msgspec.Struct, frozen=True, kw_only=True):
    """What TLS clients get, with all `reasons` for an outage or a risk, the earliest outage first.

    `outage_at` (RFC 3339) is when the outage began or is expected; null if there is none, or the time is unknown.
    """

    level: HealthLevel
    label: str
    severity: SeverityLevel
    outage_at: str | None
    reasons: list[HealthReasonResponse]


def build_health_response(health: Health, *, is_admin: bool) -> HealthResponse:
    """Convert a health result to its API response."""
    return HealthResponse(
        level=health.level,
        label=health.level.label,
        severity=SEVERITY_LEVELS[health.severity],
        outage_at=format_optional_time(health.outage_at),
        reasons=[
            HealthReasonResponse(
                code=reason.code,
                message=reason.message,
                remedy=reason.render_advice(is_admin=is_admin),
                steps=reason.select_steps(is_admin=is_admin),
                outage_at=format_optional_time(reason.outage_at),
                host=reason.host,
            )
            for reason in health.reasons
        ],
    )


def format_optional_time(value: datetime | str | int | None) -> str | None:
    """Return a time in RFC 3339, or None if it is missing or unreadable. A number is in Unix milliseconds."""
    time = parse_timestamp(value)
    return None if time is None else format_rfc3339(time)


def build_certificate_reference(certificate: Certificate | CertificateId) -> CertificateReference:
    """Return the reference to a certificate."""
    return CertificateReference(
        id=certificate.key,
        owner=certificate.owner,
        issuer=certificate.issuer,
        domain=certificate.domain,
        name=certificate.name,
    )


def build_optional_reference(certificate_key: str) -> CertificateReference | None:
    """Return the reference to the certificate with a key, or None if the key is empty."""
    return build_certificate_reference(CertificateId.from_key(certificate_key)) if certificate_key else None


def build_deployment_response(host: str, deployment: HostDeployment) -> DeploymentResponse:
    """Convert a certificate's state on a host to its API response."""
    installed = deployment.installed
    combined = _build_service_response(deployment)
    service_states = deployment.list_service_states() if installed.services else ()
    return DeploymentResponse(
        certificate=build_certificate_reference(deployment.id),
        host=host,
        status=combined.status,
        status_label=combined.status_label,
        severity=combined.severity,
        installed_serial=installed.serial,
        installed_at=format_optional_time(installed.installed_at),
        endpoint=combined.endpoint,
        served_serial=combined.served_serial,
        served_expires_at=combined.served_expires_at,
        error=combined.error,
        deadline=combined.deadline,
        revoked=deployment.revoked,
        services=[_build_service_response(state) for state in service_states],
    )


def _build_service_response(deployment: HostDeployment) -> ServiceDeploymentResponse:
    installed = deployment.installed
    served = installed.served
    return ServiceDeploymentResponse(
        name=deployment.service_name,
        status=deployment.display_state,
        status_label=deployment.label,
        severity=SEVERITY_LEVELS[deployment.severity],
        endpoint=installed.endpoint,
        served_serial=served.serial if served else "",
        served_expires_at=format_optional_time(served.not_after) if served else None,
        error=installed.unseen or (served.why if served else ""),
        deadline=format_optional_time(deployment.until),
    )
