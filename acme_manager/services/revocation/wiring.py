"""Creates the revocation services, and registers the background tasks."""

from __future__ import annotations

from acme_manager.services.activity.attempts import IssuanceProgress
from acme_manager.services.certificate_store.versions import RevokedSerials, Versions
from acme_manager.services.revocation.revocation import Revocations, Revoker, Unrevoked
from acme_manager.services.runtime.dependencies import Base

_INTERVAL = 60.0  # a run with nothing to do reads one record or folder


def make_revocations(base: Base, progress: IssuanceProgress) -> Revocations:
    """Create the revocation service, and schedule the retries of failed revocations."""
    revoked = RevokedSerials(base.ring, base.clock)
    revoker = Revoker(base=base, progress=progress, revoked=revoked)
    unrevoked = Unrevoked(base=base, revoke=revoker.revoke)
    unrevoked.measure()
    revocations = Revocations(revoker=revoker, versions=Versions(base=base, revoked=revoked), unrevoked=unrevoked)
    base.duties.leading.every(_INTERVAL, "revocations", revocations.run_once)
    return revocations
