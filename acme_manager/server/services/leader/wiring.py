"""Creates the reconciler, and schedules the tasks that keep storage and the shared map consistent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import attrs

from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.certificates.wiring import CertificateServices
from acme_manager.server.services.leader.differences import ResyncMetrics, StorageRollbackTracker
from acme_manager.server.services.leader.preload import StatePreloader
from acme_manager.server.services.leader.reconciler import StorageReconciler
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.runtime.background_tasks import run_and_save_on_shutdown
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.index_snapshot import SNAPSHOT_INTERVAL_SECONDS, IndexSnapshot

_PERSIST_INTERVAL_SECONDS = 30.0  # a run without a change writes nothing


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LeaderServices:
    """The services that a new leader runs at the start of its term."""

    reconciler: StorageReconciler
    snapshot: IndexSnapshot
    rollbacks: StorageRollbackTracker


def build_leader_services(
    deps: NodeDeps,
    orders: OrderServices,
    lifecycle: CertificateServices,
    tokens: Tokens,
    restore_reviews: RestoreReviews,
    apply_issuer_settings: Callable[[], Awaitable[None]],
) -> LeaderServices:
    """Create the services that keep storage and the shared map consistent."""
    context = deps.context
    ring = deps.ring
    tasks = deps.tasks
    rollbacks = StorageRollbackTracker(ring, context.clock)

    def has_active_jobs() -> bool:
        return any(not deps.jobs.is_waiting_for_ca(key) for key in deps.jobs.running_keys())

    snapshot = IndexSnapshot(
        storage=deps.storage,
        prefix=deps.certificate_prefix,
        state=deps.state,
        cluster=ring,
        has_active_jobs=has_active_jobs,
        dirty_log=deps.dirty_log,
    )
    reconciler = StorageReconciler(
        deps=deps,
        lifecycle=lifecycle,
        take_over=orders.take_over,
        open_orders=orders.open_orders,
        attempts=orders.attempts,
        apply_issuer_settings=apply_issuer_settings,
        tokens=tokens,
        restore_reviews=restore_reviews,
        snapshot=snapshot,
        metrics=ResyncMetrics(context.registry),
        rollbacks=rollbacks,
    )
    tasks.on_every_node.add_loops(StatePreloader(deps=deps, snapshot=snapshot).run_until_loaded)
    tasks.on_leader.add_loops(
        deps.dirty_log.flush_continuously, deps.access_changes.save_continuously, in_test_copy=True
    )
    _schedule_collection_tasks(deps)
    # The worker of the index snapshot keeps its old name, which is a metric label.
    tasks.on_leader.add_periodic_worker(SNAPSHOT_INTERVAL_SECONDS, "storage picture", snapshot.update_if_worthwhile)
    return LeaderServices(reconciler=reconciler, snapshot=snapshot, rollbacks=rollbacks)


def _schedule_collection_tasks(deps: NodeDeps) -> None:
    tasks = deps.tasks
    collections = deps.collections
    catch_up = tasks.on_leader.make_periodic_loop(_PERSIST_INTERVAL_SECONDS, "record storage", collections.catch_up)
    tasks.on_leader.add_loops(
        partial(run_and_save_on_shutdown, deps.ring, collections.flush, catch_up),
        collections.retry_failed_writes,
        collections.run_early_flushes,
        in_test_copy=True,
    )
    tasks.on_every_node.add_loops(collections.refresh_continuously)
    tasks.map_cleanups.append(collections.clean_up)
