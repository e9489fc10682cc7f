"""Embedded storage, with a real OpenBao."""

from __future__ import annotations

import base64
import os
import re
import shutil
import signal
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import (
    ConfigInvalid,
    EmbeddedStorageFailed,
    EmbeddedStorageUnusable,
    IssuanceFailed,
)
from acme_manager.common.storage.errors import VaultNoResponseError, is_transient_error
from acme_manager.common.storage.transport import VaultTransport
from acme_manager.server.embedded_storage import certificates
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.certificates import NodeCertificate, issue_node_certificate
from acme_manager.server.embedded_storage.decisions import PeerDataState
from acme_manager.server.embedded_storage.folder import open_storage_folder
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.node import (
    AppRole,
    StorageKeys,
    StorageNode,
    StorageNodeAddress,
    StoragePeerClient,
)
from acme_manager.server.embedded_storage.step_down import step_down
from acme_manager.server.embedded_storage.supervisor import OpenBaoSupervisor, open_embedded_storage
from acme_manager.server.services.runtime.storage import must_start_embedded_storage, run_embedded_storage
from tests.integration.site import eventually
from tests.integration.storage.embedded_node import FLAGS, KEY, build_config, find_openbao_pid, open_test_storage
from tests.support.program import free_port

EARLIER = Path(__file__).parents[2] / "data" / "embedded-storage-10.zip"


async def assert_roles_need_no_default_policy(folder: Path) -> None:
    secret = StorageSecret(bytes(32))
    keeper, manager = (
        BaoAdminClient(VaultConfig.for_embedded_storage(folder / "api.sock", role, secret.secret_id(role)))
        for role in ("keeper", "manager")
    )
    async with keeper, manager:
        for role in ("keeper", "manager"):
            settings = (await keeper.send_request("GET", f"auth/approle/role/{role}"))["data"]
            assert settings["token_no_default_policy"]
            assert (settings["token_policies"], settings["token_ttl"]) == ([role], 3600)
        assert (await manager.send_request("POST", "auth/token/renew-self"))["auth"]["policies"] == ["manager"]
        response = await manager.send_request("POST", "sys/capabilities-self", {"paths": ["pki/issuers"]})
        assert "read" in response["data"]["pki/issuers"]


async def test_embedded_storage_needs_only_a_folder_and_a_secret(tmp_path: Path) -> None:
    folder = tmp_path / ("a long name that no socket's address could have " * 3)
    config = build_config(folder, StorageSecret(bytes(32)), free_port())
    async with open_test_storage(config) as storage:
        assert await storage.put(KEY, {"a": "b"}, expected=0) == 1
        async with open_test_storage(config) as beside:  # as a command does while the server runs
            assert (await beside.get(KEY)).value == {"a": "b"}
        os.kill(find_openbao_pid(), signal.SIGKILL)

        async def write_during_the_restart() -> None:
            assert await storage.put(f"{KEY}-other", {"a": "c"}, expected=0) == 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write_during_the_restart)
            async with open_test_storage(config) as command_storage:  # a command waits for the restart
                assert (await command_storage.get(KEY)).value == {"a": "b"}


async def test_a_command_reports_a_server_whose_openbao_stays_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = build_config(tmp_path, StorageSecret(bytes(32)), free_port())
    assert await must_start_embedded_storage(config)
    monkeypatch.setattr("acme_manager.server.embedded_storage.admin_client.RESTART_TIMEOUT_SECONDS", 0.3)
    async with open_storage_folder(tmp_path):
        with pytest.raises(EmbeddedStorageFailed, match="is down: see the server log"):
            await must_start_embedded_storage(config)


async def test_write_succeeds_although_no_member_takes_over_after_a_step_down(tmp_path: Path) -> None:
    config = build_config(tmp_path, StorageSecret(bytes(32)), free_port())
    async with (
        run_embedded_storage(config, FLAGS, CollectorRegistry()) as supervisor,
        open_test_storage(config) as storage,
        supervisor._node.make_admin_client(supervisor._node.keys) as admin_client,
    ):

        async def is_standby() -> bool:
            return (await admin_client.fetch_health()).standby

        await storage.put(KEY, {"a": "b"}, expected=0)
        sleeping_pid = find_openbao_pid()
        await step_down(supervisor._node, admin_client)
        await eventually(is_standby)
        assert await storage.put(KEY, {"a": "c"}, expected=1) == 2
        assert find_openbao_pid() != sleeping_pid


def everything_in(folder: Path) -> bytes:
    return b"".join(file.read_bytes() for file in folder.rglob("*") if file.is_file())


def read_process_info(pid: int) -> bytes:
    return b"".join(Path(f"/proc/{pid}/{name}").read_bytes() for name in ("cmdline", "environ", "limits"))


async def test_storage_folder_contains_no_key_material(tmp_path: Path) -> None:
    new, old = StorageSecret(bytes(range(32))), StorageSecret(bytes(range(32, 64)))
    config = build_config(tmp_path, new, free_port())
    assert config.embedded is not None
    config = attrs.evolve(config, embedded=attrs.evolve(config.embedded, previous_secret=old))
    async with open_test_storage(config):
        seen = everything_in(tmp_path) + read_process_info(find_openbao_pid())
        os.kill(find_openbao_pid(), signal.SIGKILL)
    seen += everything_in(tmp_path)
    assert b"raft" in seen
    for secret in (new, old):
        for key in (secret.value, *map(secret.derive_key, ("seal", "ca", "secret-id manager", "secret-id keeper"))):
            assert not [form for form in (key, key.hex().encode(), base64.b64encode(key)) if form in seen]
    assert b"PRIVATE KEY" not in seen
    assert re.search(rb"Max core file size +0 +0 ", seen)  # it would lie in the folder


async def has_settled_on_its_port(supervisor: OpenBaoSupervisor) -> bool:
    """Return True once Raft has this node's address. Data from another port makes OpenBao restart after two seconds."""
    return supervisor.is_only_member() and supervisor.usable.is_set()


async def test_an_upgrade_removes_the_keys_from_the_folder_and_warns_of_copies_that_have_them(tmp_path: Path) -> None:
    shutil.unpack_archive(EARLIER, tmp_path)
    folder = tmp_path / "storage"
    config = build_config(folder, StorageSecret(bytes(32)), free_port())
    for _ in range(2):
        async with (
            run_embedded_storage(config, FLAGS, CollectorRegistry()) as supervisor,
            open_test_storage(config) as storage,
        ):
            assert supervisor is not None
            await eventually(partial(has_settled_on_its_port, supervisor))
            assert (await storage.get(KEY)).value == {"a": "b"}
            with suppress(IssuanceFailed):  # the mount exists after the first start
                await storage.get_pki_engine("sys/mounts").send_request("POST", "pki", {"type": "pki"})
            await storage.get_pki_engine("pki").send_request("POST", "config/crl", {"expiry": "72h"})
            await assert_roles_need_no_default_policy(folder)
            assert f"remove {folder}/data/open-copies" in str((await supervisor.check_health())["storage copies"])
            assert not [*folder.glob("*.key"), *folder.glob("*.pem"), *folder.glob("*.json")]
            assert b"PRIVATE KEY" not in everything_in(folder)
    (folder / "data/open-copies").unlink()
    async with run_embedded_storage(config, FLAGS, CollectorRegistry()) as supervisor:
        assert supervisor is not None
        assert "storage copies" not in await supervisor.check_health()


async def test_peer_query_reports_why_a_certificate_was_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret, port = StorageSecret(bytes(32)), free_port()
    own, strange = (
        issue_node_certificate(secret.derive_key("ca"), "127.0.0.9"),
        issue_node_certificate(bytes(32), "127.0.0.9"),
    )
    monkeypatch.setattr(certificates, "NOT_AFTER", datetime(2001, 1, 1, tzinfo=UTC))
    expired = issue_node_certificate(secret.derive_key("ca"), "127.0.0.9")
    monkeypatch.undo()
    place = StorageNodeAddress(host="127.0.0.9", port=port, members=("127.0.0.1", "127.0.0.9"))
    async with open_test_storage(build_config(tmp_path, secret, port)):
        for presented, expected in (
            (own, PeerDataState.DATA),
            (strange, PeerDataState.OTHER_SECRET),
            (expired, PeerDataState.OTHER_TIME),
        ):
            certificate = NodeCertificate(authority=own.authority, certificate=presented.certificate)
            peers = await StoragePeerClient(place, AppRole("keeper", "x"), certificate).query_peers()
            assert peers["127.0.0.1"].data_state is expected
            assert abs(peers["127.0.0.1"].ahead) < 5


async def test_another_secret_leaves_the_data_as_it_is(tmp_path: Path) -> None:
    metrics = EmbeddedMetrics(CollectorRegistry())
    async with open_storage_folder(tmp_path) as folder:

        async def start(secret: bytes) -> None:
            node = StorageNode(folder=folder, keys=StorageKeys.from_secret(StorageSecret(secret)), address=None)
            async with open_embedded_storage(node, metrics) as supervisor:
                assert supervisor.usable.is_set()

        await start(bytes(32))
        with pytest.raises(EmbeddedStorageUnusable, match="can't decrypt the data"):
            await start(b"x" * 32)
        await start(bytes(32))


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 307 x\r\nLocation: https://127.0.0.9:1/v1/x\r\nContent-Length: 0\r\n\r\n",
        b'HTTP/1.1 500 x\r\nContent-Length: 46\r\n\r\n{"errors": ["active cluster node not found"]}\n',
    ],
)
async def test_standby_without_leader_is_a_transient_error(tmp_path: Path, answer: bytes) -> None:
    async def refer(stream: trio.SocketStream) -> None:
        await stream.receive_some()
        await stream.send_all(answer)

    server = trio.socket.socket(trio.socket.AF_UNIX)
    await server.bind(str(tmp_path / "sock"))
    server.listen()
    transport = VaultTransport(
        VaultConfig.for_embedded_storage(tmp_path / "sock", "r", "s"), io_timeout=5, max_connections=1
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.serve_listeners, refer, [trio.SocketListener(server)])
        with pytest.raises(VaultNoResponseError, match="has no active node") as refused:
            await transport.send_request(partial(transport.adapter.get, "/v1/x"), abandon_on_cancel=True)
        assert is_transient_error(refused.value)
        nursery.cancel_scope.cancel()
    await transport.close()


async def test_missing_secret_error_explains_how_to_create_one(tmp_path: Path) -> None:
    config = build_config(tmp_path, StorageSecret(bytes(32)), free_port())
    assert config.embedded is not None
    lacking = attrs.evolve(config, embedded=attrs.evolve(config.embedded, secret=None))
    with pytest.raises(ConfigInvalid, match="openssl rand"):
        async with open_test_storage(lacking):
            pass


async def test_storage_of_an_older_release_gets_its_policies(tmp_path: Path) -> None:
    config, path = build_config(tmp_path, StorageSecret(bytes(32)), free_port()), "sys/policies/acl/manager"
    secret_id = StorageSecret(bytes(32)).secret_id("keeper")
    for change in ({"policy": "# revision 1\n"}, None):
        keeper = BaoAdminClient(VaultConfig.for_embedded_storage(tmp_path / "api.sock", "keeper", secret_id))
        async with open_test_storage(config), keeper:
            assert "secret/data/certificates" in (await keeper.send_request("GET", path))["data"]["policy"]
            await assert_roles_need_no_default_policy(tmp_path)
            if change:
                await keeper.send_request("POST", path, change)
