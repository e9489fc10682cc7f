"""Recognizes the hosts that have an expired, revoked or exposed version only because its successor is brand new."""

from __future__ import annotations

from datetime import timedelta

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.hosts.status.evaluator import HostStatus
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_MAX_DEPLOYMENT_TIME = timedelta(minutes=5)


def find_recovering_certificates(state: NodeState, host: HostStatus) -> set[str]:
    """Return the keys of the urgently replaced certificates that a working agent is about to fetch."""
    is_cut_off = host.is_offline or host.disconnected_at or host.refusal or host.unreported
    if is_cut_off or any(step.is_failed_fetch for step in host.manual_steps):
        return set()
    keys = set()
    for deployment in host.problem_deployments:
        if deployment.use is not HostDeploymentStatus.NOT_INSTALLED or deployment.severity is not Severity.BAD:
            continue
        certificate = state.cluster_state.certificates.get(deployment.id.key)
        if certificate is None:
            continue
        renewed_at = from_unix_milliseconds(certificate.issued_at)
        had_expired = deployment.until is not None and deployment.until <= renewed_at
        is_urgent_replacement = had_expired or deployment.is_rejected or deployment.has_leaked_key
        if is_urgent_replacement and abs(state.now - renewed_at) < _MAX_DEPLOYMENT_TIME:
            keys.add(deployment.id.key)
    return keys
