"""The labels that people see for the states of certificates and their deployments."""

from __future__ import annotations

from collections.abc import Mapping

from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus

DEPLOYED_LABEL = "Deployed"
DEPLOYING_LABEL = "Deploying"
NOT_DEPLOYED_LABEL = "Not deployed"
ISSUED_TO_CLIENT_LABEL = "Issued to client"
NOT_VERIFIED_LABEL = "Not verified"
OUTDATED_ON_HOST_LABEL = "Outdated on host"
EXPIRED_ON_HOST_LABEL = "Expired on host"
REVOKED_ON_HOST_LABEL = "Revoked on host"
UNTRUSTED_ON_HOST_LABEL = "Untrusted on host"
CHAIN_NOT_SERVED_LABEL = "Chain not served"
NAME_NOT_COVERED_LABEL = "Name not covered"
KEY_EXPOSED_ON_HOST_LABEL = "Key exposed on host"

HOST_USE_LABELS: Mapping[HostDeploymentStatus, str] = {
    **dict.fromkeys(
        (HostDeploymentStatus.REFUSED, HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.NOT_INSTALLED),
        OUTDATED_ON_HOST_LABEL,
    ),
    HostDeploymentStatus.NOT_SERVED: NOT_DEPLOYED_LABEL,
    HostDeploymentStatus.DELETED: "Deleted, still in use",
    **dict.fromkeys((HostDeploymentStatus.UNSEEN, HostDeploymentStatus.INSTALLED), NOT_VERIFIED_LABEL),
    HostDeploymentStatus.ARRIVING: DEPLOYING_LABEL,
    HostDeploymentStatus.GONE: "Deleted",
    HostDeploymentStatus.CURRENT: DEPLOYED_LABEL,
}
"""The label of a certificate's state on one host. It matches the certificate's label if all hosts agree."""
REVOCATION_UNKNOWN_LABEL = "Revocation unknown"
