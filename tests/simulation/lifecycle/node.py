"""One node of a cluster in memory: the services of a real one, on a map and a storage that all nodes share."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import attrs

from acme_manager.common.config.model import CommonConfig, Flags
from acme_manager.common.ports.clock import Clock
from acme_manager.server.services.runtime.background_tasks import wrap_loop_in_context
from acme_manager.server.workers.leader import LeaderTermRunner
from tests.fakes.single_node import Seat, SingleNode
from tests.fakes.storage import MemoryStorage
from tests.simulation.lifecycle.ca import SimulatedCa
from tests.simulation.lifecycle.fleet import ARI, PLAIN
from tests.unit.server.services.harness import Harness, open_harness, with_limits

# Seconds. By default (--check-renewal-interval), both are half an hour, which would be most of the cost: rounds in
# which nothing is due. What is due rings a bell.
_INTERVAL = 4 * 3600.0
_RECONCILE_INTERVAL_SECONDS = 7 * 86400.0


@attrs.frozen(kw_only=True)
class Node:
    """A node that can become the leader."""

    seat: Seat
    harness: Harness
    run_term: LeaderTermRunner

    @property
    def failed_rounds(self) -> float:
        """Rounds of renewals that ended with an error."""
        return self.harness.registry.get_sample_value("acme_manager_worker_failures_total", {"worker": "renewal"}) or 0


@asynccontextmanager
async def open_node(
    name: str, shared: SingleNode, storage: MemoryStorage, clock: Clock, cas: Mapping[str, SimulatedCa]
) -> AsyncIterator[Node]:
    """Create a node that is not the leader yet."""
    seat = Seat(name, shared)
    common = CommonConfig(rate_limit_enabled=True, rate_limit_max_requests=20)
    async with open_harness(
        storage,
        cluster=seat,
        clock=clock,
        common=common,
        ca=cas[PLAIN],
        fallback={ARI: cas[ARI]},
        flags=Flags(check_renewal_interval=_INTERVAL),
        lead=False,
        load=False,
    ) as harness:
        settings, state = harness.base.context.settings, harness.state
        for issuer in cas:
            with_limits(settings, "letsencrypt", issuer)
        renewals = harness.services.renewal.scheduler
        snapshot = harness.reconciler.snapshot
        leading = harness.base.tasks.on_leader
        renew = leading.make_periodic_loop(_INTERVAL, "renewal", renewals.run_once, renewals.wakeup)
        run_term = LeaderTermRunner(
            cluster=seat,
            state=state,
            jobs=harness.jobs,
            reconciler=harness.reconciler,
            snapshot=harness.reconciler.snapshot,
            worker_runs=harness.base.tasks.runs,
            on_reconciled=lambda _term: None,
            reconcile_interval=_RECONCILE_INTERVAL_SECONDS,
            background_loops=(
                wrap_loop_in_context(renewals.leadership_term, renew),
                harness.issuing.attempts.publish_slow_steps_forever,
                snapshot.dirty_log.flush_continuously,
                leading.make_periodic_loop(_INTERVAL, "storage picture", snapshot.update_if_worthwhile),
            ),
        )
        yield Node(seat=seat, harness=harness, run_term=run_term)
