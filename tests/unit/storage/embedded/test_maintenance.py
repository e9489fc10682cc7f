"""The maintenance loop makes no membership change that would cost the quorum or a node's data."""

from __future__ import annotations

from unittest.mock import AsyncMock, MagicMock

import pytest

from acme_manager.errors import StorageUnavailable
from acme_manager.storage.embedded import maintenance
from acme_manager.storage.embedded.administration import RaftState
from acme_manager.storage.embedded.decisions import UNREACHABLE, RaftMembership, StoragePeer
from acme_manager.storage.embedded.folder import DataMarker
from tests.unit.storage.embedded.raft_servers import build_servers

JOINED = StoragePeer(cluster="cluster")


@pytest.fixture
def loop():
    node = MagicMock(refresh_members=AsyncMock(), is_host_scaled_away=lambda _host: False, stateful_set_error="")
    return maintenance._RaftMaintenance(node, MagicMock(), DataMarker(node_id="0"), MagicMock())


@pytest.mark.parametrize(
    ("peer", "promotions"), [(StoragePeer(cluster="cluster", is_joining=True), 0), (UNREACHABLE, 0), (JOINED, 2)]
)
async def test_new_nodes_vote_only_after_their_restart(loop, peer, promotions):
    loop.node.make_peer_client().query_peers = AsyncMock(return_value={"1": JOINED, "2": peer})
    assert len(await loop._plan_membership_changes(build_servers("LNN"))) == promotions


@pytest.mark.parametrize(
    ("addresses", "membership"), [([], RaftMembership.MEMBER), (["192.0.2.1"], RaftMembership.REMOVED)]
)
async def test_renamed_node_leaves_only_if_its_new_name_resolves(loop, monkeypatch, addresses, membership):
    monkeypatch.setattr(maintenance, "resolve_host_addresses", AsyncMock(return_value=addresses))
    loop.node.raft_address = "new-name:8201"
    client = AsyncMock()
    state = RaftState(servers={server.id: server for server in build_servers("VLV")})
    assert await loop._check_own_membership(client, state) is membership
    assert client.send_request.called == bool(addresses)


async def test_voters_are_recorded_after_each_change_or_failure(loop):
    update = loop.node.stateful_set.update_config_map = AsyncMock(side_effect=[StorageUnavailable("down"), None, None])
    for letters in ("LNN", "LNN", "LNN", "LVV"):
        await loop._record_voters(build_servers(letters))
    assert [call.args[1] for call in update.call_args_list] == ["0", "0", "0,1,2"]


def test_every_storage_election_is_logged_once(loop, monkeypatch):
    log = MagicMock()
    monkeypatch.setattr(maintenance, "_log", log)
    for leader in ("1", "1", None, None, "1", "2", "2"):
        loop._log_leader_change(RaftState(leader=leader) if leader else None)
    assert [call.kwargs.get("leader") for call in log.info.call_args_list] == [None, "1", "2"]
