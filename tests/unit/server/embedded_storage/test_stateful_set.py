"""Members that follow a StatefulSet: reading them, and removing the pods that were scaled away."""

from __future__ import annotations

from itertools import product
from pathlib import Path

import pytest

from acme_manager.common.config.embedded import EmbeddedConfig, KubernetesConfig, StorageSecret
from acme_manager.common.config.model import Flags
from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.embedded_storage.decisions import (
    STEP_DOWN,
    describe_remedy_for_down_servers,
    plan_membership_changes,
)
from acme_manager.server.embedded_storage.folder import open_storage_folder
from acme_manager.server.services.runtime.storage_node import build_storage_node, resolve_storage_node_address
from tests.support.servers.kubernetes_api import SERVICE, kubernetes_api
from tests.unit.server.embedded_storage.raft_servers import build_servers


def plan(letters: str, replicas: int) -> list[str]:
    departing_hosts = {str(index) for index in range(replicas, len(letters))}
    return [" ".join(change) for change in plan_membership_changes(build_servers(letters), departing_hosts)]


@pytest.mark.parametrize(
    ("letters", "replicas", "changes"),
    [
        ("LVv", 3, []),  # a restart or a partition
        ("LVVVV", 3, ["demote 3", "demote 4"]),
        ("LVVNN", 3, []),  # they still serve requests, and are not promoted again
        ("LVVnn", 3, ["remove-peer 3", "remove-peer 4"]),
        ("LVVVv", 3, ["demote 4", "demote 3"]),
        ("VLV", 1, ["demote 2", "step-down 1"]),
        ("NL", 1, ["promote 0"]),
        ("vLV", 1, []),  # the remaining node is down
        ("vvVLV", 3, []),
    ],
)
def test_departing_servers_lose_their_votes_and_are_then_removed(
    letters: str, replicas: int, changes: list[str]
) -> None:
    assert plan(letters, replicas) == changes


def test_no_departure_costs_the_quorum() -> None:
    for others, leader_index, replicas in product(product("VvNn", repeat=4), range(5), range(1, 5)):
        servers = build_servers("".join((*others[:leader_index], "L", *others[leader_index:])))
        voters = {server.id: server.healthy for server in servers if server.is_voter}
        departing_hosts = {server.host for server in servers[replicas:]}
        for change, server_id in plan_membership_changes(servers, departing_hosts):
            if change == "promote":
                voters[server_id] = True
            elif server_id in departing_hosts and voters.pop(server_id, None) is not None:
                assert 2 * sum(voters.values()) > len(voters), servers
            assert change != "remove-peer" or server_id in departing_hosts
            assert change != STEP_DOWN or not departing_hosts & voters.keys()


def test_forget_is_advised_only_without_a_stateful_set() -> None:
    assert describe_remedy_for_down_servers(build_servers("LVV"), follows_stateful_set=False) == ""
    assert describe_remedy_for_down_servers(build_servers("LVv"), follows_stateful_set=False).endswith("forget 2")
    assert "forget" not in describe_remedy_for_down_servers(build_servers("LVv"), follows_stateful_set=True)


@pytest.mark.exhaustive
async def test_members_change_only_on_a_valid_response(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flags = Flags(ring_instance_id="pod-2", ring_instance_addr="127.0.0.5")
    with kubernetes_api(tmp_path) as api:
        for name, value in api.environment.items():
            monkeypatch.setenv(name, value)
        kubernetes = KubernetesConfig(service=SERVICE, service_account_path=api.service_account_path)
        config = EmbeddedConfig(path=tmp_path / "storage", secret=StorageSecret(bytes(32)), kubernetes=kubernetes)
        async with open_storage_folder(config.path) as folder:
            node = await build_storage_node(config, flags, folder)
            address = node.address
            assert address is not None
            assert (address.host, address.listen_address) == (f"pod-2.{SERVICE}", "127.0.0.5")
            assert address.other_members == [f"pod-0.{SERVICE}", f"pod-1.{SERVICE}"]

            api.spec["replicas"] = 0
            assert not await node.refresh_members()
            api.spec |= {"replicas": 1, "serviceName": "other"}
            assert not await node.refresh_members()
            assert "its serviceName is 'other'" in node.stateful_set_error
            api.spec["serviceName"] = "ring"
            api.valid_token = "second-token"
            assert not await node.refresh_members()
            assert "Give the pod's service account a Role" in node.stateful_set_error
            assert node.address == address
            assert (await build_storage_node(config, flags, folder)).address == address  # the last known members

            api.rotate_token("second-token")
            assert await node.refresh_members()
            assert (node.is_scaled_away, node.stateful_set_error) == (True, "")
            assert not node.is_host_scaled_away("10.0.0.7")
            api.spec["ordinals"] = {"start": 2}
            assert await node.refresh_members()
            assert not node.is_scaled_away
            assert node.is_host_scaled_away(f"pod-0.{SERVICE}")
    with pytest.raises(ConfigInvalid, match="must be the name of a StatefulSet's pod"):
        await resolve_storage_node_address(config, Flags(ring_instance_id="job", ring_instance_addr="127.0.0.5"))
