"""Creates the reconciler, and schedules the tasks that keep storage and the shared map consistent."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.services.access.teams import Teams
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.bulk_operations.actions import Operations
from acme_manager.services.certificates.wiring import CertificateServices
from acme_manager.services.leader.differences import ResyncMetrics, StorageRollbacks
from acme_manager.services.leader.persisted_entries import KeptEntries
from acme_manager.services.leader.preload import StatePreload
from acme_manager.services.leader.reconciler import Reconciler
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.index_snapshot import SNAPSHOT_INTERVAL_SECONDS, Picture

_KEPT_INTERVAL = 30.0  # seconds; a run without a change writes nothing


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LeaderParts:
    """What a new leader begins with."""

    reconciler: Reconciler
    rollbacks: StorageRollbacks
    kept: KeptEntries


def make_leader_parts(
    base: Base,
    issuing: Issuing,
    lifecycle: CertificateServices,
    operations: Operations,
    tokens: Tokens,
    teams: Teams,
) -> LeaderParts:
    """Make what keeps storage and the shared map equal."""
    context, ring, duties = base.context, base.ring, base.duties
    rollbacks = StorageRollbacks(ring, context.clock)

    def has_active_jobs() -> bool:
        return any(not base.jobs.delayed(key) for key in base.jobs.running())

    picture = Picture(
        storage=base.storage,
        prefix=base.prefix,
        state=base.state,
        cluster=ring,
        has_active_jobs=has_active_jobs,
        notes=base.dirty_log,
    )
    reconciler = Reconciler(
        base=base,
        lifecycle=lifecycle,
        issuing=issuing,
        operations=operations,
        tokens=tokens,
        teams=teams,
        picture=picture,
        metrics=ResyncMetrics(context.registry),
        rollbacks=rollbacks,
    )
    kept = KeptEntries(base=base, prefixes=duties.kept)
    duties.always.run(StatePreload(base=base, picture=picture, teams=teams).run)
    duties.leading.run(picture.notes.run)
    duties.leading.run(partial(kept.lasting, duties.leading.worker(_KEPT_INTERVAL, "limits", kept.save)))
    duties.leading.every(SNAPSHOT_INTERVAL_SECONDS, "storage picture", picture.update)
    return LeaderParts(reconciler=reconciler, rollbacks=rollbacks, kept=kept)
