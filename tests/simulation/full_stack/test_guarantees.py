"""The cluster's guarantees hold on three complete nodes, during every kind of fault and for every kind of record."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pytest
import trio

from tests.simulation.full_stack.cluster import Cluster, run_scenario
from tests.simulation.full_stack.faults import FAULTS
from tests.simulation.full_stack.network import GOSSIP_PORT
from tests.simulation.full_stack.records import (
    CERTIFICATE_PATH,
    RECORD_SCENARIOS,
    create_certificate,
    find_record_violations,
)
from tests.simulation.full_stack.run import choose_faults, format_replay_command, inject_faults, simulate

_DOWNLOAD_TIMEOUT_SECONDS = 5.0  # a node first waits for the crashed leader, and then asks storage
_CLUSTERS = 4  # the faults share a few clusters, because starting and checking a cluster costs as much as a fault
_RUNS_WITH_EVERY_FAULT = [pytest.param(seed, list(FAULTS)[seed::_CLUSTERS], id=str(seed)) for seed in range(_CLUSTERS)]
_RUNS_WITH_RANDOM_FAULTS = [
    pytest.param(seed, choose_faults(seed), id=str(seed), marks=pytest.mark.long)
    for seed in range(100, 100 + len(FAULTS))
]


@pytest.mark.parametrize(("seed", "faults"), [*_RUNS_WITH_EVERY_FAULT, *_RUNS_WITH_RANDOM_FAULTS])
def test_guarantees_hold_during_faults(seed: int, faults: Sequence[str]) -> None:
    violations = simulate(seed, faults).violations
    assert not violations, "\n".join([*map(str, violations), format_replay_command(seed, faults)])


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long), pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", RECORD_SCENARIOS)
def test_nodes_see_changes_of_sessions_install_commands_accounts_and_receivers(name: str, seed: int) -> None:
    violations = run_scenario(partial(find_record_violations, name), seed, print)
    assert not violations, "\n".join(violations)


def test_agents_download_private_keys_during_an_election() -> None:
    async def download_after_crash(cluster: Cluster) -> None:
        leader = await cluster.wait_for_leader()
        headers = await create_certificate(leader, "web")
        await trio.sleep(2)
        cluster.crash(leader)
        survivors = cluster.list_other_nodes(leader)
        with cluster.block(survivors[0], [GOSSIP_PORT]):  # so that the election can't end
            for _ in range(5):
                for node in survivors:
                    with trio.fail_after(_DOWNLOAD_TIMEOUT_SECONDS):
                        response = await node.client.get(CERTIFICATE_PATH, headers=headers)
                    assert "PRIVATE KEY" in response.raise_for_status().json()["private_key"]
                await trio.sleep(3)
            assert not any(node.is_leader for node in survivors)

    run_scenario(download_after_crash, 0, print)


def test_a_seed_determines_the_history() -> None:
    first, second = (run_scenario(partial(inject_faults, ["crash-at-random"]), 7).history for _ in range(2))
    assert first.operations
    assert first == second
