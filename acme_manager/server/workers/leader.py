"""Runs the leader's tasks for one term."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial

import attrs
import structlog
import trio

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.ports.cluster import Cluster
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.server.services.leader.reconciler import StorageReconciler
from acme_manager.server.services.leader.wiring import LeaderServices
from acme_manager.server.services.runtime.background_tasks import WorkerRunTracker
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import JobRunner
from acme_manager.server.services.state.index_snapshot import IndexSnapshot
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)
_WORKER_NAME = "storage comparison"
_RETRY_DELAY_SECONDS = 10.0  # after a failed comparison with storage
_MAX_LOGGED_KEYS = 20  # of certificates and tokens that differed from storage


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LeaderTermRunner:
    """Runs one term: takes over from the last leader, then accepts orders, renews, and reconciles with storage.

    The term is cancelled, with all its orders, as soon as the node stops being the leader.
    """

    cluster: Cluster
    state: ClusterState
    jobs: JobRunner
    reconciler: StorageReconciler
    snapshot: IndexSnapshot
    worker_runs: WorkerRunTracker
    on_reconciled: Callable[[int], None]  # called with the term when the shared map agrees with storage
    reconcile_interval: float  # seconds between two comparisons with storage
    # The loops start once the certificates are known, and never return.
    background_loops: Sequence[Callable[[], Awaitable[None]]] = ()
    _reconcile_now: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)

    async def __call__(self, term: int) -> None:
        """Lead for one term. Never returns."""
        _log.info("this node is the leader", term=term)
        with self.snapshot.track_changes(term):
            async with self.jobs.open():
                is_reconciled = await self.reconciler.take_over_as_leader()
                self.state.announce_load_complete(self.cluster.get_latest_stamp())
                if is_reconciled:
                    self.on_reconciled(term)
                    with self._track_worker_run() as counters:
                        counters |= {"certificates": len(self.state.certificates), "tokens": len(self.state.tokens)}
                else:
                    _log.info(
                        "comparing the cached certificates and tokens with storage; changes made directly in storage "
                        "appear in the web UI and the API afterwards",
                        certificates=len(self.state.certificates),
                    )
                async with run_in_background(
                    *self.background_loops, partial(self._reconcile_whenever_storage_is_behind, term)
                ):
                    if is_reconciled:
                        await self._wait_for_next_comparison()
                    while True:
                        await self._reconcile_with_storage(term, throttled=True)
                        await self._wait_for_next_comparison()

    async def _wait_for_next_comparison(self) -> None:
        with trio.move_on_after(self.reconcile_interval):
            await self._reconcile_now.wait()

    def _track_worker_run(self) -> AbstractContextManager[dict[str, int]]:
        progress = self.reconciler.get_resync_progress
        return self.worker_runs.record_run(
            _WORKER_NAME, self.reconcile_interval, leader_only=True, get_progress=progress
        )

    async def _reconcile_whenever_storage_is_behind(self, term: int) -> None:
        while True:
            await self.cluster.storage.wait_for_rollback()
            await self._reconcile_with_storage(term, throttled=False)

    async def _reconcile_with_storage(self, term: int, *, throttled: bool) -> None:
        try:
            with self._track_worker_run() as counters:
                result = await self.reconciler.resync(throttled=throttled)
                counters.update(result.figures)
            differing_keys = [key for _, _, changed, deleted in result.kinds for key in (*changed, *deleted)]
            if differing_keys:
                counts = {
                    f"{kind}s": f"{len(changed)} changed, {len(deleted)} gone"
                    for kind, _, changed, deleted in result.kinds
                }
                _log.info(
                    "storage differed from the nodes' cache, so the cache was updated "
                    "('first' lists the first entries that differed)",
                    **counts,
                    first=", ".join(differing_keys[:_MAX_LOGGED_KEYS]),
                )
            self.on_reconciled(term)
        except AcmeManagerError as error:
            _log.error(
                "comparison of the cluster state with storage failed, will retry",
                error=error,
                next_in=self.reconcile_interval,
                alerted_as="worker",
            )
            self.worker_runs.mark_as_interrupted(_WORKER_NAME, self._reconcile_now)
            await trio.sleep(_RETRY_DELAY_SECONDS)


def register_leader_term(deps: NodeDeps, leader: LeaderServices, on_reconciled: Callable[[int], None]) -> None:
    """Register the tasks that run whenever this node is elected leader.

    Call this last, because the term starts the leader tasks that all other components have registered.
    """
    tasks = deps.tasks
    term_runner = LeaderTermRunner(
        cluster=deps.ring,
        state=deps.state,
        jobs=deps.jobs,
        reconciler=leader.reconciler,
        snapshot=leader.snapshot,
        worker_runs=tasks.runs,
        on_reconciled=on_reconciled,
        reconcile_interval=deps.context.flags.check_renewal_interval,
        background_loops=tasks.on_leader.test_copy_loops if deps.is_test_copy else tasks.on_leader.loops,
    )
    tasks.term_tasks.append(term_runner)
