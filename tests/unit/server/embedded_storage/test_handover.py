"""A stopping pod keeps its storage running until a scale-down no longer needs its vote."""

from __future__ import annotations

import math
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio

from acme_manager.common.storage.errors import VaultNoResponseError
from acme_manager.server.embedded_storage import handover
from acme_manager.server.embedded_storage.administration import RaftState
from tests.unit.server.embedded_storage.raft_servers import build_servers


@pytest.mark.parametrize(
    ("replicas", "demoted_at", "stops_at"),
    [(3, math.inf, 0), (1, 7, 7), (1, math.inf, handover._DEPARTURE_TIMEOUT_SECONDS)],
)
async def test_remaining_pod_waits_for_the_surplus_voters(monkeypatch, autojump_clock, replicas, demoted_at, stops_at):
    start = trio.current_time()

    async def fetch_raft_state(_admin_client):
        now = trio.current_time() - start
        if 2 < now < 4:
            raise VaultNoResponseError("an election is in progress")
        servers = build_servers("VLV" if now < demoted_at else "LNN")
        return RaftState(servers={server.id: server for server in servers})

    monkeypatch.setattr(handover, "fetch_raft_state", fetch_raft_state)
    node = MagicMock(
        refresh_members=AsyncMock(return_value=True),
        is_scaled_away=False,
        is_host_scaled_away=lambda host: int(host) >= replicas,
    )
    await handover.hand_over_storage(node)
    assert trio.current_time() - start == pytest.approx(stops_at, abs=0.2)
