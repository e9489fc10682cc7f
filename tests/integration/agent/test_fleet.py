"""After the cluster's leader is killed, every host still serves renewed certificates."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.bench.agents import time_to_served
from tests.support.program import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.vault

AGENTS = 3


async def test_every_host_serves_renewals_after_the_leader_is_killed(tmp_path: Path) -> None:
    figures = await time_to_served(tmp_path, AGENTS, singles=0)
    assert len(figures.together) == AGENTS
    assert all(0 <= figure.installed <= figure.served < WAIT_TIMEOUT_SECONDS for figure in figures.together), figures
