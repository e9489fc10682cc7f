"""Registers the rules that find problems, and runs them."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.domain.problems.problem import Problem
from acme_manager.services.alerts.node_state import NodeState, Rule

RULES: Sequence[Rule] = ()


async def find_problems(state: NodeState) -> Sequence[Problem]:
    """Return the problems of all rules, each with its cause and the time of its outage."""
    problems = list[Problem]()
    for rule in RULES:
        problems += [_add_outage_time(problem, state) for problem in await rule(state)]
    return problems


def _add_outage_time(problem: Problem, state: NodeState) -> Problem:
    if problem.outage_at is not None or problem.key not in state.forecast.obstacles:
        return problem
    return replace(problem, outage_at=state.forecast.find_first_outage_time([problem.key]))
