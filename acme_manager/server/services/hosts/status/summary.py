"""Reduces a host's problems to the one status that people see."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.health import HEALTHY, NOT_VERIFIED
from acme_manager.domain.health.status import Status, describe_health
from acme_manager.domain.health.status_labels import HOST_USE_LABELS, NAME_NOT_COVERED_LABEL
from acme_manager.domain.hosts.host_report import HostDeploymentStatus
from acme_manager.server.services.hosts.status.evaluator import HostStatus

_REFUSED = Status(Severity.WARN, "Refused")
_OFFLINE = Status(Severity.WARN, "Offline")
_DISCONNECTED = Status(Severity.WARN, "Disconnected")
_UNVERIFIED_STATES = frozenset({HostDeploymentStatus.UNSEEN, HostDeploymentStatus.INSTALLED})


def describe_host(host: HostStatus) -> Status:
    """Return the host's worst problem. If the agent is gone too, that is given as the reason."""
    problems = list_host_problem_statuses(host)
    if problems:
        worst, *others = problems
        reason = next((problem.label for problem in others if problem in {_REFUSED, _OFFLINE, _DISCONNECTED}), "")
        return Status(worst.severity, worst.label, reason)
    if host.severity is Severity.BUSY:
        return Status(Severity.BUSY, HOST_USE_LABELS[HostDeploymentStatus.ARRIVING])
    is_unverified = any(deployment.use in _UNVERIFIED_STATES for deployment in host.certificates)
    return describe_health(NOT_VERIFIED if is_unverified else HEALTHY)


def list_host_problem_statuses(host: HostStatus) -> list[Status]:
    """Return a status for each kind of problem that a host has, the worst first."""
    return sorted(dict.fromkeys(_iter_problems(host)), key=lambda status: status.severity.rank)


def _iter_problems(host: HostStatus) -> Iterator[Status]:
    for crl in host.expiring_crls:
        yield Status(Severity.BAD, "CRL expired") if crl.expired else Status(Severity.WARN, "CRL expires soon")
    if host.refusal:
        yield _REFUSED
    elif host.is_offline:
        yield _OFFLINE
    elif host.disconnected_at:
        yield _DISCONNECTED
    elif host.unreported:
        yield Status(Severity.WARN, "Certificate not reported")
    for deployment in host.failed_verifications if host.is_offline else host.certificates:
        if deployment.severity.needs_attention:
            yield Status(deployment.severity, deployment.label)
    if host.serves_expired_unmanaged:
        yield Status(Severity.BAD, "Unmanaged certificate expired")
    if not host.is_offline:  # the rest of an offline host's last report may be outdated
        yield from _iter_agent_problems(host)


def _iter_agent_problems(host: HostStatus) -> Iterator[Status]:
    if host.deployments_with_uncovered_names:
        yield Status(Severity.BAD, NAME_NOT_COVERED_LABEL)
    if host.manual_step_messages:
        yield Status(Severity.WARN, "Won't survive a restart" if host.has_broken_web_server else "Manual step needed")
    if host.doubled:
        yield Status(Severity.WARN, "Duplicate host name")
    if host.cloned_token_id:
        yield Status(Severity.WARN, "Cloned")
    if host.unverifiable_certificates:
        yield Status(Severity.WARN, "Not verifiable")
