"""What a node does for one term as the leader."""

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
_PAUSE = 10.0  # seconds after a comparison that has failed
_NAMED = 20  # certificates and tokens that a comparison names in the log


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LeaderTasks:
    """One term: take over from the last leader, then accept orders, renew, and regularly compare with storage.

    It is cancelled as soon as the node stops leading, and every order with it.
    """

    cluster: Cluster
    state: State
    jobs: Jobs
    reconciler: Reconciler
    worker_runs: WorkerRuns
    reconciled: Callable[[int], None]  # called with the term when the shared map agrees with storage
    interval: float  # seconds between two comparisons with storage
    beside: Sequence[Callable[[], Awaitable[None]]] = ()  # run once it is known which certificates exist; never return
    restore: Callable[[], Awaitable[None]] | None = None  # brings back what a new cluster's map should have

    async def __call__(self, term: int) -> None:
        """Lead for one term. Never returns."""
        _log.info("this node is the leader", term=term)
        with self.reconciler.picture.following(term):
            async with self.jobs.open():
                compared = await self.reconciler.take_over()
                if self.restore and self.state.is_new:
                    await self.restore()
                self.state.announce_complete(self.cluster.stamp())
                if compared:
                    self.reconciled(term)
                    with self._noted() as figures:
                        figures |= {"certificates": len(self.state.certificates), "tokens": len(self.state.tokens)}
                else:
                    _log.info(
                        "comparing the cached certificates and tokens with storage; changes made directly in storage "
                        "appear in the web UI and the API afterwards",
                        certificates=len(self.state.certificates),
                    )
                async with background(*self.beside, partial(self._when_behind, term)):
                    if compared:
                        await trio.sleep(self.interval)
                    while True:
                        await self._compare(term, gently=True)
                        await trio.sleep(self.interval)

    def _noted(self) -> AbstractContextManager[dict[str, int]]:
        so_far = self.reconciler.so_far
        return self.worker_runs.noted("storage comparison", self.interval, leader_only=True, so_far=so_far)

    async def _when_behind(self, term: int) -> None:
        while True:
            await self.cluster.storage.wait_until_behind()
            await self._compare(term, gently=False)

    async def _compare(self, term: int, *, gently: bool) -> None:
        try:
            with self._noted() as figures:
                found = await self.reconciler.run_once(gently=gently)
                figures.update(found.figures)
            if differing := [key for _, _, changed, gone in found.kinds for key in (*changed, *gone)]:
                told = {f"{kind}s": f"{len(new)} changed, {len(gone)} gone" for kind, _, new, gone in found.kinds}
                _log.info(
                    "storage differed from the nodes' cache, so the cache was updated "
                    "('first' lists the first entries that differed)",
                    **told,
                    first=", ".join(differing[:_NAMED]),
                )
            self.reconciled(term)
        except AcmeManagerError as error:
            _log.error(
                "comparison of the cluster state with storage failed, will retry", error=error, next_in=self.interval
            )
            await trio.sleep(_PAUSE)


def lead(base: Base, leader: LeaderParts, reconciled: Callable[[int], None]) -> None:
    """Lead whenever the others want it. This comes last, as it begins what all other parts do as the leader."""
    duties = base.duties
    tasks = LeaderTasks(
        cluster=base.ring,
        state=base.state,
        jobs=base.jobs,
        reconciler=leader.reconciler,
        worker_runs=duties.runs,
        reconciled=reconciled,
        interval=base.context.flags.check_renewal_interval,
        beside=duties.leading.loops,
        restore=leader.kept.restore,
    )
    duties.terms.append(tasks)
