"""Creates the preflight checks, and registers the background tasks."""

from __future__ import annotations

from acme_manager.services.access.authorization import Authorization
from acme_manager.services.activity.attempts import Attempts
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.limits.wiring import LimitServices
from acme_manager.services.preflight.check import ChallengesAhead, Preflight
from acme_manager.services.runtime.dependencies import Base

_AHEAD_INTERVAL = 6 * 3600.0  # a run looks up the names of some certificates in DNS


def make_preflight(base: Base, attempts: Attempts, limits: LimitServices, authorization: Authorization) -> Preflight:
    """Build the preflight checker, and register the periodic check of challenges that CAs have skipped."""
    dns = base.solvers
    revoked = RevokedSerials(base.ring, base.clock)
    monitor = ChallengesAhead(base=base, attempts=attempts, dns=dns)
    base.duties.leading.every(_AHEAD_INTERVAL, "challenges ahead", monitor.run_once)
    return Preflight(base=base, dns=dns, limits=limits, revoked=revoked, authorization=authorization)
