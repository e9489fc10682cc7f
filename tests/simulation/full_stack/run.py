"""Runs the workload of `tests/consistency` on the simulated cluster during faults, and checks the history."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from functools import partial

import attrs
import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.consistency.audit import check_requests, export_audit_log
from tests.consistency.checker import MAX_READ_STALENESS_SECONDS, Violation
from tests.consistency.history import History
from tests.consistency.workload import Workload
from tests.simulation.full_stack.cluster import API_KEY, ISSUER, Cluster, run_scenario
from tests.simulation.full_stack.faults import FAULTS

_FAULTS_PER_SEED = 3
_WRITERS = 2
_PAUSE_SECONDS = 5.0  # between the requests of a client; requests cause most of the CPU time
_CALM_SECONDS = 3.0  # after the last fault, so that leftover work of a former leader can do its damage


@attrs.frozen
class Result:
    """The history of a run, and its violations."""

    history: History
    violations: Sequence[Violation]


def choose_faults(seed: int) -> list[str]:
    """Return the names of the faults for a seed. Consecutive seeds start with different faults."""
    names = list(FAULTS)
    return [names[seed % len(names)], *random.Random(seed).choices(names, k=_FAULTS_PER_SEED - 1)]


def format_replay_command(seed: int, faults: Sequence[str]) -> str:
    """Return the command that repeats a run with a trace."""
    return f"scripts/simulate full-stack --seed {seed} --faults {' '.join(faults)} --trace"


def simulate(seed: int, faults: Sequence[str], write_trace: Callable[[str], None] | None = None) -> Result:
    """Inject the named faults one after the other. Raises ClusterStuckError if the cluster does not recover."""
    return run_scenario(partial(_inject_faults_and_check, faults), seed, write_trace)


async def inject_faults(faults: Sequence[str], cluster: Cluster) -> Workload:
    """Run a new workload during the named faults, and return the workload with its unchecked history."""
    workload = Workload(
        {node.name: node.client for node in cluster.nodes},
        cluster.create_rng("workload"),
        api_key=API_KEY,
        issuer=ISSUER,
        zone="example.com",
        writers=_WRITERS,
        pause=_PAUSE_SECONDS,
    )
    await workload.set_up()
    async with run_in_background(workload.run):
        for name in faults:
            cluster.trace(f"fault: {name} begins")
            await FAULTS[name](cluster, workload)
            await cluster.wait_until_healthy()
        await trio.sleep(_CALM_SECONDS)
    return workload


async def _inject_faults_and_check(faults: Sequence[str], cluster: Cluster) -> Result:
    workload = await inject_faults(faults, cluster)
    violations = await workload.check_when_converged(MAX_READ_STALENESS_SECONDS)
    if not violations:
        await cluster.restart_from_storage()
        violations = await workload.check_when_converged(MAX_READ_STALENESS_SECONDS)
    if not violations:
        await trio.sleep(MAX_READ_STALENESS_SECONDS)  # the entries that the new leader recovers reach followers later
        entries = await export_audit_log(workload.api, cluster.nodes[0].name)
        audit_violations = list(check_requests(entries, workload.api.acknowledged))
        assert not audit_violations, "\n".join(audit_violations)
    return Result(workload.history, violations)
