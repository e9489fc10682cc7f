from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any
from unittest import mock

import pytest

from acme_manager.common.errors import NotLeader
from acme_manager.server.ring.protocol.meta import ClusterOrigin
from tests.simulation.cluster.__main__ import main
from tests.simulation.cluster.broken_rules import (
    FIRST_SEEDS,
    LEASE_SETTING_RULES,
    LONG_FAULT_RULES,
    RULES,
    VOTER_CHANGES,
    vote_with_any_storage,
)
from tests.simulation.cluster.harness import Broken
from tests.simulation.cluster.leases import restart_voters_of_isolated_leader
from tests.simulation.cluster.run import simulate

CHUNK = 5
ENOUGH = 100  # seeds in which a broken rule must have shown itself


def seeds(usual: int, long: int) -> list[Any]:
    """Return the first seed of each chunk, for a default run and for a long run."""
    return [pytest.param(first, marks=[pytest.mark.long] * (first >= usual)) for first in range(0, long, CHUNK)]


@pytest.mark.parametrize("first", seeds(2 * CHUNK, 750))
def test_three_nodes_keep_all_invariants(first: int) -> None:
    check(first, nodes=3)


@pytest.mark.parametrize("first", seeds(CHUNK, 250))
def test_five_nodes_keep_all_invariants(first: int) -> None:
    check(first, nodes=5)


@pytest.mark.parametrize("first", seeds(CHUNK, 150))
def test_copies_become_equal_after_tombstones_have_expired(first: int) -> None:
    check(first, nodes=3, expire=True)


@pytest.mark.parametrize("first", seeds(CHUNK, 500))
def test_long_isolated_nodes_never_take_over_from_active_leader(first: int) -> None:
    check(first, nodes=3 if first % (2 * CHUNK) == 0 else 5, lasting=True)


@pytest.mark.parametrize("first", seeds(CHUNK, 200))
def test_nodes_with_another_storage_come_and_go_without_a_vote(first: int) -> None:
    check(first, nodes=3, strangers=3)


@pytest.mark.parametrize("first", seeds(CHUNK, 100))
def test_two_clusters_with_the_same_addresses_change_nothing_for_each_other(first: int) -> None:
    check(first, nodes=3, meets=True)


def check(first: int, *, nodes: int, lasting: bool = False, **how: Any) -> None:
    results = []
    for seed in range(first, first + CHUNK):
        try:
            results.append(simulate(seed, nodes=nodes, lasting=lasting, **how))
        except Broken as error:
            given = {"lasting": lasting, **how}.items()
            flags = "".join(f" --{name}" + f" {value}" * (value is not True) for name, value in given if value)
            pytest.fail(f"{error}\nreplay: scripts/simulate --seed {seed} --nodes {nodes} --trace{flags}")
    assert sum(result.terms for result in results) > 2 * CHUNK, "leaders hardly ever change: the storm is too mild"
    assert lasting or sum(result.acknowledged for result in results) > 20 * CHUNK, "hardly anything gets done"


@pytest.mark.parametrize(("rule", "patches"), RULES.items(), ids=RULES)
def test_simulation_detects_broken_rule(rule: str, patches: Mapping[str, Any]) -> None:
    with contextlib.ExitStack() as stack:
        for target, replacement in patches.items():
            stack.enter_context(mock.patch(target, replacement))
        with pytest.raises(Broken, match=r"^[1-6]: "):
            run_seeds(FIRST_SEEDS.get(rule, 0))


@pytest.mark.parametrize(("rule", "patches"), LONG_FAULT_RULES.items(), ids=LONG_FAULT_RULES)
def test_long_fault_simulation_detects_broken_rule(rule: str, patches: Mapping[str, Any]) -> None:
    with contextlib.ExitStack() as stack:
        for target, replacement in patches.items():
            stack.enter_context(mock.patch(target, replacement))
        with pytest.raises(Broken, match=r"^1: .* hold a lease at the same time"):
            run_seeds(FIRST_SEEDS[rule], lasting=True)


@pytest.mark.parametrize("downgrades", [False, True])
@pytest.mark.parametrize("rule", LEASE_SETTING_RULES)
def test_restart_with_a_shorter_lease_is_safe_unless_a_rule_is_broken(rule: str, downgrades: bool) -> None:
    restart_voters_of_isolated_leader(downgrades=downgrades)
    ((target, replacement),) = LEASE_SETTING_RULES[rule].items()
    with mock.patch(target, replacement), pytest.raises(Broken, match=r"^1: "):
        restart_voters_of_isolated_leader(downgrades=downgrades)


def test_the_simulation_notices_when_a_node_with_another_storage_gets_a_vote() -> None:
    with mock.patch(VOTER_CHANGES, vote_with_any_storage), pytest.raises(Broken, match=r"^9: "):
        simulate(0, strangers=1)


def test_the_simulation_notices_when_another_cluster_is_listened_to() -> None:
    with (
        mock.patch.object(ClusterOrigin, "is_different_cluster", return_value=False),
        pytest.raises((Broken, NotLeader)),
    ):
        simulate(0, meets=True)


def run_seeds(first: int, *, lasting: bool = False) -> None:
    for seed in range(first, first + ENOUGH):
        simulate(seed, nodes=3 if seed % 2 or lasting else 5, lasting=lasting, fixed_lease=True)


def test_a_seed_replays_event_by_event() -> None:
    first, second = list[str](), list[str]()
    assert simulate(7, lines=first) == simulate(7, lines=second)
    assert first == second
    assert len(first) > 100


def test_command_runs_seeds_and_prints_summary(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "2", "--nodes", "3"]) == 0
    assert "2 runs" in capsys.readouterr().out


def test_the_command_names_a_broken_seed_and_how_to_replay_it(capsys: pytest.CaptureFixture[str]) -> None:
    with mock.patch(
        "acme_manager.server.ring.election.term.LeaderTerm.get_leadership_expiry", return_value=float("inf")
    ):
        assert main(["--seeds", "5", "--nodes", "5"]) == 1
    output = capsys.readouterr().out
    assert "hold a lease at the same time" in output
    assert "scripts/simulate --seed " in output


def test_command_prints_full_trace_of_a_seed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seed", "3", "--nodes", "3", "--trace"]) == 0
    output = capsys.readouterr().out
    assert "LEADS term" in output
    assert "Result(seed=3" in output


def test_command_compares_leases(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "1", "--leases", "3", "6"]) == 0
    short, default = capsys.readouterr().out.splitlines()
    assert "3 s: 100%" in short
    assert "3 s: 0%" in default
