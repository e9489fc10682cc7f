"""Computes the list of problems, from which pages, the API, notifications and silences get their alerts."""

from __future__ import annotations

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.problems.visibility import OwnerFilter
from acme_manager.services.alerts.node_state import NodeState, ProblemSources
from acme_manager.services.alerts.problem_list import ProblemList
from acme_manager.services.alerts.rules import find_problems

_MAX_PROBLEM_CERTIFICATES = 10_000


class AlertCollector(ProblemSources):
    """Runs the rules on the services of this node."""

    async def list_all_problems(self, has_receiver: OwnerFilter = lambda _owner: True) -> ProblemList:
        """Return the list that all receivers share. Raises StorageUnavailable."""
        overview = await self.catalogue.build_overview(ALL_CERTIFICATES, max_problems=_MAX_PROBLEM_CERTIFICATES)
        forecast = await self.forecasts.forecast_visible_certificates(ALL_CERTIFICATES)
        state = NodeState(
            sources=self,
            scope=ALL_CERTIFICATES,
            overview=overview,
            forecast=forecast,
            is_shared=True,
            has_receiver=has_receiver,
        )
        return await compute_problem_list(state)


async def compute_problem_list(state: NodeState) -> ProblemList:
    """Return the problems in the scope of a state."""
    is_complete = state.overview.problem_count <= len(state.overview.problems)
    return ProblemList(await find_problems(state), state.now, is_complete)
