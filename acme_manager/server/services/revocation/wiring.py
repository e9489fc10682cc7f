"""Creates the revocation services, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.certificate_store.archive import (
    CertificateArchive,
)
from acme_manager.server.services.certificate_store.archiver import CertificateArchiver
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore, RevokedSerials
from acme_manager.server.services.revocation.copies import REVOCATION_COPIES
from acme_manager.server.services.revocation.pending import PendingRevocations
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.revocation.revoker import Revoker
from acme_manager.server.services.revocation.shared_keys import SharedKeyFinder
from acme_manager.server.services.revocation.signing import RevocationSigner
from acme_manager.server.services.revocation.status import RevocationStatuses
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.dependencies import NodeDeps

_RETRY_INTERVAL_SECONDS = 60.0  # a run with nothing to do reads nothing


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RevocationServices:
    """The services that revoke certificates, and remember their earlier, deleted and revoked versions."""

    actions: RevocationService
    revoker: Revoker
    pending: PendingRevocations
    statuses: RevocationStatuses
    revoked: RevokedSerials
    unrevoked: UnrevokedCertificates
    versions: CertificateVersionStore
    shared_keys: SharedKeyFinder
    archive: CertificateArchive
    archiver: CertificateArchiver


def build_revocation_services(
    deps: NodeDeps, progress: IssuanceStepPublisher, audit: CertificateAudit
) -> RevocationServices:
    """Create the revocation services, and schedule the retries of failed revocations."""
    revoked = RevokedSerials(deps)
    versions = CertificateVersionStore(deps=deps, revoked=revoked)
    shared_keys = SharedKeyFinder(deps=deps, versions=versions)
    signer = RevocationSigner(shared_keys=shared_keys, follow_ups=deps.follow_ups)
    archive = CertificateArchive(deps.collections)
    archiver = CertificateArchiver(deps=deps, archive=archive, versions=versions)
    revoker = Revoker(deps=deps, progress=progress, revoked=revoked, signer=signer, audit=audit, archive=archive)
    unrevoked = UnrevokedCertificates(deps=deps, copies=deps.collections.open(REVOCATION_COPIES))
    statuses = RevocationStatuses(deps)
    pending = PendingRevocations(deps=deps, revoker=revoker, copies=unrevoked, statuses=statuses)
    pending.register_metrics()
    revocations = RevocationService(
        deps=deps,
        revoker=revoker,
        pending=pending,
        versions=versions,
        unrevoked=unrevoked,
        archive=archive,
        revoked=revoked,
        audit=audit,
    )
    deps.tasks.on_leader.add_periodic_worker(
        _RETRY_INTERVAL_SECONDS, "revocations", revocations.run_once, pending.wakeup
    )
    return RevocationServices(
        actions=revocations,
        revoker=revoker,
        pending=pending,
        statuses=statuses,
        revoked=revoked,
        unrevoked=unrevoked,
        versions=versions,
        shared_keys=shared_keys,
        archive=archive,
        archiver=archiver,
    )
