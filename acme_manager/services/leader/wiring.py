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

_KEPT_INTERVAL = 30.0  # a run without a change writes nothing


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LeaderParts:
    """The services that a new leader runs at the start of its term."""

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
    """Create the services that keep storage and the shared map consistent."""
    context = base.context
    ring = base.ring
    tasks = base.duties
    rollbacks = StorageRollbacks(ring, context.clock)

    def has_active_jobs() -> bool:
        return any(not base.jobs.delayed(key) for key in base.jobs.running())

    snapshot = Picture(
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
        picture=snapshot,
        metrics=ResyncMetrics(context.registry),
        rollbacks=rollbacks,
    )
    persisted_entries = KeptEntries(base=base, prefixes=tasks.kept)
    tasks.always.run(StatePreload(base=base, picture=snapshot, teams=teams).run)
    tasks.leading.run(snapshot.notes.run)
    tasks.leading.run(
        partial(persisted_entries.lasting, tasks.leading.worker(_KEPT_INTERVAL, "limits", persisted_entries.save))
    )
    tasks.leading.every(SNAPSHOT_INTERVAL_SECONDS, "storage picture", snapshot.update)
    return LeaderParts(reconciler=reconciler, rollbacks=rollbacks, kept=persisted_entries)
