"""Creates the preflight checks, and registers the background tasks."""

from __future__ import annotations

from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.hosts.name_lookup import HostNameLookup
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.preflight.check import PreflightChecker, SkippedChallengeMonitor
from acme_manager.server.services.preflight.results import RenewalTestResults
from acme_manager.server.services.runtime.dependencies import NodeDeps

_SKIPPED_CHALLENGE_INTERVAL_SECONDS = 6 * 3600.0  # a run looks up the names of some certificates in DNS


def build_preflight_checker(
    deps: NodeDeps,
    attempts: IssuanceAttemptLog,
    limits: LimitServices,
    authorization: CertificateAuthorizer,
    host_names: HostNameLookup,
    renewal_tests: RenewalTestResults,
) -> PreflightChecker:
    """Build the preflight checker, and register the periodic check of challenges that CAs have skipped."""
    dns = deps.solvers
    revoked = RevokedSerials(deps)
    monitor = SkippedChallengeMonitor(deps=deps, attempts=attempts, dns=dns, renewal_tests=renewal_tests)
    deps.tasks.on_leader.add_periodic_worker(
        _SKIPPED_CHALLENGE_INTERVAL_SECONDS, "challenges ahead", monitor.check_skipped_challenges
    )
    return PreflightChecker(
        deps=deps,
        dns=dns,
        limits=limits,
        revoked=revoked,
        authorization=authorization,
        host_names=host_names,
        probe_http01=deps.probe_http01,
    )
