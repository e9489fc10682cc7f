"""The cluster's guarantees hold on three complete nodes, during every kind of fault and for every kind of record."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pytest

from tests.simulation.full_stack.cluster import run_scenario
from tests.simulation.full_stack.faults import FAULTS
from tests.simulation.full_stack.records import RECORD_SCENARIOS, find_record_violations
from tests.simulation.full_stack.run import choose_faults, format_replay_command, simulate

_DEFAULT_RUNS = 4  # the faults share a few clusters, because starting a cluster costs as much as a fault
_RANDOM_FAULT_SEEDS = range(100, 100 + len(FAULTS))


def assert_guarantees_hold(seed: int, faults: Sequence[str]) -> None:
    violations = simulate(seed, faults).violations
    assert not violations, "\n".join([*map(str, violations), format_replay_command(seed, faults)])


@pytest.mark.parametrize("seed", range(_DEFAULT_RUNS))
def test_guarantees_hold_during_every_kind_of_fault(seed: int) -> None:
    assert_guarantees_hold(seed, list(FAULTS)[seed::_DEFAULT_RUNS])


@pytest.mark.parametrize(
    "seed",
    [_RANDOM_FAULT_SEEDS[0], *(pytest.param(seed, marks=pytest.mark.long) for seed in _RANDOM_FAULT_SEEDS[1:])],
)
def test_guarantees_hold_during_random_faults(seed: int) -> None:
    assert_guarantees_hold(seed, choose_faults(seed))


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long), pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize("name", RECORD_SCENARIOS)
def test_nodes_see_changes_of_sessions_install_commands_accounts_and_receivers(name: str, seed: int) -> None:
    violations = run_scenario(partial(find_record_violations, name), seed, print)
    assert not violations, "\n".join(violations)


def test_a_seed_determines_the_history() -> None:
    first, second = (simulate(7, ["crash-at-random"]).history for _ in range(2))
    assert first.operations
    assert first == second
