"""Removing a node from the storage cluster."""

from __future__ import annotations

import attrs
import msgspec
import pytest

from acme_manager.server.embedded_storage.administration import remove_storage_node
from tests.unit.server.embedded_storage.raft_servers import build_servers


@attrs.define
class RecordingAdminClient:
    """Reports a fixed cluster state, and records the requested membership changes."""

    server_letters: str  # as in `build_servers`
    changes: list[str] = attrs.field(factory=list)

    async def send_request(self, method, path, body=None):
        if method == "GET":
            servers = {server.id: msgspec.to_builtins(server) for server in build_servers(self.server_letters)}
            return {"data": {"healthy": False, "leader": "0", "servers": servers}}
        self.changes.append(f"{path.removeprefix('sys/storage/raft/')} {body['server_id']}")
        return {}


@pytest.mark.parametrize(
    ("server_letters", "changes"),
    [
        ("LvV", ["remove-peer 1", "demote 2"]),
        ("LvVN", ["remove-peer 1", "promote 3"]),
        ("LvVVv", ["remove-peer 1", "demote 4"]),
        ("LnVV", ["remove-peer 1"]),
        ("Ln", ["remove-peer 1"]),
    ],
)
async def test_removal_leaves_an_odd_number_of_voters(server_letters, changes):
    admin_client = RecordingAdminClient(server_letters)
    await remove_storage_node(admin_client, "1")
    assert admin_client.changes == changes
