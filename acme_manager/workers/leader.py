"""Runs the leader's tasks for one term."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial

import attrs
import structlog
import trio

from acme_manager.errors import AcmeManagerError
from acme_manager.ports.cluster import Cluster
from acme_manager.services.leader.reconciler import Reconciler
from acme_manager.services.leader.wiring import LeaderParts
from acme_manager.services.runtime.background_tasks import WorkerRuns
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.jobs import Jobs
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import background

_log = structlog.get_logger(__name__)
_PAUSE = 10.0  # after a failed comparison with storage
_NAMED = 20  # of certificates and tokens that differed from storage


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LeaderTasks:
    """Runs one term: takes over from the last leader, then accepts orders, renews, and reconciles with storage.

    The term is cancelled, with all its orders, as soon as the node stops being the leader.
    """

    cluster: Cluster
    state: State
    jobs: Jobs
    reconciler: Reconciler
    worker_runs: WorkerRuns
    reconciled: Callable[[int], None]  # called with the term when the shared map agrees with storage
    interval: float  # seconds between two comparisons with storage
    beside: Sequence[Callable[[], Awaitable[None]]] = ()  # started once the certificates are known; never return
    restore: Callable[[], Awaitable[None]] | None = None  # restores persisted entries in a new cluster

    async def __call__(self, term: int) -> None:
        """Lead for one term. Never returns."""
        _log.info("this node is the leader", term=term)
        with self.reconciler.picture.following(term):
            async with self.jobs.open():
                is_reconciled = await self.reconciler.take_over()
                if self.restore and self.state.is_new:
                    await self.restore()
                self.state.announce_complete(self.cluster.stamp())
                if is_reconciled:
                    self.reconciled(term)
                    with self._noted() as counters:
                        counters |= {"certificates": len(self.state.certificates), "tokens": len(self.state.tokens)}
                else:
                    _log.info(
                        "comparing the cached certificates and tokens with storage; changes made directly in storage "
                        "appear in the web UI and the API afterwards",
                        certificates=len(self.state.certificates),
                    )
                async with background(*self.beside, partial(self._when_behind, term)):
                    if is_reconciled:
                        await trio.sleep(self.interval)
                    while True:
                        await self._compare(term, gently=True)
                        await trio.sleep(self.interval)

    def _noted(self) -> AbstractContextManager[dict[str, int]]:
        progress = self.reconciler.so_far
        return self.worker_runs.noted("storage comparison", self.interval, leader_only=True, so_far=progress)

    async def _when_behind(self, term: int) -> None:
        while True:
            await self.cluster.storage.wait_until_behind()
            await self._compare(term, gently=False)

    async def _compare(self, term: int, *, gently: bool) -> None:
        try:
            with self._noted() as counters:
                result = await self.reconciler.run_once(gently=gently)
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
                    first=", ".join(differing_keys[:_NAMED]),
                )
            self.reconciled(term)
        except AcmeManagerError as error:
            _log.error(
                "comparison of the cluster state with storage failed, will retry", error=error, next_in=self.interval
            )
            await trio.sleep(_PAUSE)


def lead(base: Base, leader: LeaderParts, reconciled: Callable[[int], None]) -> None:
    """Register the tasks that run whenever this node is elected leader.

    Call this last, because the term starts the leader tasks that all other components have registered.
    """
    tasks = base.duties
    term_runner = LeaderTasks(
        cluster=base.ring,
        state=base.state,
        jobs=base.jobs,
        reconciler=leader.reconciler,
        worker_runs=tasks.runs,
        reconciled=reconciled,
        interval=base.context.flags.check_renewal_interval,
        beside=tasks.leading.loops,
        restore=leader.kept.restore,
    )
    tasks.terms.append(term_runner)
