"""After the cluster's leader is killed, every host still serves renewed certificates."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.bench.agents import time_to_served
from tests.support.program import WAIT_TIMEOUT_SECONDS


# Each of the three nodes is the first choice of an agent.
@pytest.mark.parametrize("agents", [3, pytest.param(6, marks=[pytest.mark.long, pytest.mark.vault])])
async def test_every_host_serves_renewals_after_the_leader_is_killed(tmp_path: Path, agents: int) -> None:
    figures = await time_to_served(tmp_path, agents, singles=0)
    assert len(figures.together) == agents
    assert all(0 <= figure.installed <= figure.served < WAIT_TIMEOUT_SECONDS for figure in figures.together), figures
