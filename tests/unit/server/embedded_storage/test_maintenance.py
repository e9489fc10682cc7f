"""The maintenance loop makes no membership change that would cost the quorum or a node's data."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage.errors import VaultNoResponseError
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.server.embedded_storage import maintenance
from acme_manager.server.embedded_storage.administration import RaftState
from acme_manager.server.embedded_storage.decisions import UNREACHABLE, RaftMembership, StoragePeer
from acme_manager.server.embedded_storage.folder import DataMarker
from acme_manager.server.embedded_storage.supervisor import OpenBaoSupervisor
from tests.unit.server.embedded_storage.raft_servers import build_servers

ACTIVE = MagicMock(standby=False, sealed=False)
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


@pytest.mark.parametrize(
    ("letters", "may_have_peers", "health", "seconds"),
    [
        ("L", False, ACTIVE, 10),
        ("L", True, ACTIVE, 2),
        ("LN", False, ACTIVE, 2),
        ("L", False, MagicMock(standby=True, sealed=False), 2),
        ("L", False, MagicMock(standby=False, sealed=True), 2),
        ("L", False, VaultNoResponseError("silent"), 2),
    ],
)
async def test_only_a_healthy_single_node_is_checked_less_often(
    loop, autojump_clock, letters, may_have_peers, health, seconds
):
    loop.node.may_have_peers = may_have_peers
    loop.bao.found_inactive = WakeupEvent()
    loop.bao.admin_client.fetch_health = AsyncMock(side_effect=[ACTIVE, *[health] * 10])
    started_at = trio.current_time()
    async with run_in_background(partial(OpenBaoSupervisor(loop.node, MagicMock())._monitor_openbao, loop.bao)):
        await loop._wait_for_next_check(RaftState(servers={server.id: server for server in build_servers(letters)}))
    assert trio.current_time() - started_at == seconds


async def test_node_stops_being_the_only_member_before_another_member_can_be_promoted(loop, monkeypatch):
    supervisor = OpenBaoSupervisor(loop.node, MagicMock())
    loop.node.raft_hosts = None
    assert not supervisor.is_only_member()

    monkeypatch.setattr(loop, "_check_own_membership", AsyncMock(return_value=RaftMembership.MEMBER))
    monkeypatch.setattr(loop, "_check_for_foreign_members", AsyncMock(return_value=""))
    monkeypatch.setattr(loop, "_plan_membership_changes", AsyncMock(side_effect=VaultNoResponseError("silent")))
    for letters in ("L", "LN"):
        servers = build_servers(letters)
        loop.node.address.host = servers[0].host
        state = RaftState(leader=loop.marker.node_id, servers={server.id: server for server in servers})
        with pytest.raises(VaultNoResponseError):
            await loop._maintain_with_leader(state)
        assert supervisor.is_only_member() == (letters == "L")


async def test_raft_certificate_is_checked_again_only_after_a_write_or_a_failure(loop, monkeypatch):
    replace_certificate = AsyncMock(side_effect=[VaultNoResponseError("silent"), None, None])
    monkeypatch.setattr(maintenance, "replace_raft_certificate", replace_certificate)
    (server,) = build_servers("L")
    for last_index, expected_checks in ((5, 1), (5, 2), (5, 2), (6, 3), (6, 3)):
        with suppress(VaultNoResponseError):
            await loop._check_raft_certificate(RaftState(servers={server.id: replace(server, last_index=last_index)}))
        assert replace_certificate.await_count == expected_checks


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


@pytest.mark.parametrize(("may_have_peers", "initial_hosts"), [(True, None), (False, ())])
async def test_member_hosts_include_nodes_that_are_down(loop, may_have_peers, initial_hosts):
    servers = build_servers("VLvn")
    loop.node.configure_mock(raft_hosts=None, may_have_peers=may_have_peers, raft_address=servers[0].address)
    supervisor = OpenBaoSupervisor(loop.node, MagicMock())
    assert supervisor.get_member_hosts() == initial_hosts
    await loop._maintain_with_leader(RaftState(leader="1", servers={server.id: server for server in servers}))
    assert supervisor.get_member_hosts() == {"0", "1", "2", "3"}
