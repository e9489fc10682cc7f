"""Creates the preflight checks."""

from __future__ import annotations

from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.hosts.name_lookup import HostNameLookup
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.dependencies import NodeDeps


def build_preflight_checker(
    deps: NodeDeps,
    limits: LimitServices,
    authorization: CertificateAuthorizer,
    host_names: HostNameLookup,
) -> PreflightChecker:
    """Build the preflight checker."""
    return PreflightChecker(
        deps=deps,
        dns=deps.solvers,
        limits=limits,
        revoked=RevokedSerials(deps),
        authorization=authorization,
        host_names=host_names,
        probe_http01=deps.probe_http01,
    )
