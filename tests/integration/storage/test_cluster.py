"""Storage on an OpenBao Raft cluster, whose standbys serve reads themselves, possibly stale."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import attrs
import httpx
import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import StaleVersion
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.storage import keys
from acme_manager.common.storage.vault import VaultStorage, open_vault
from tests.contracts.conftest import folder, held
from tests.contracts.storage_contract import *  # noqa: F403 the contract also holds through a standby
from tests.integration.site import eventually
from tests.integration.storage.roles import make_role
from tests.support.faults import balancer
from tests.support.servers.openbao import CERTIFICATES, OpenBao, call, product
from tests.support.servers.openbao_cluster import OpenBaoCluster, openbao_cluster

pytestmark = pytest.mark.vault

__all__ = ["folder"]
del test_ambiguous_paths_are_rejected  # noqa: F821 no server is asked
del test_200_concurrent_writers_all_succeed  # noqa: F821 that is about volume


@attrs.frozen
class Setting:
    """A cluster, and a role that every server knows."""

    cluster: OpenBaoCluster
    role: VaultConfig


@asynccontextmanager
async def _setting(folder: Path) -> AsyncIterator[Setting]:
    async with openbao_cluster(folder) as cluster:
        active = await cluster.active()
        await active.write(keys.FENCE.build_path(CERTIFICATES), {"as": "in every storage that is in use"})
        role = await make_role(active)
        for server in cluster.servers:
            await eventually(partial(accepts_login, server, role))
        yield Setting(cluster, role)


async def accepts_login(server: OpenBao, role: VaultConfig) -> bool:
    """Return True if a server accepts the role's login. Standbys learn of the role a little later."""
    try:
        await call(server.url, "POST", "auth/approle/login", {"role_id": role.role_id, "secret_id": role.secret_id})
    except httpx.HTTPError:
        return False
    return True


@pytest.fixture(scope="module")
def setting(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Setting]:
    with held(_setting(tmp_path_factory.mktemp("cluster"))) as started:
        yield started


@pytest.fixture
async def cluster(setting: Setting) -> OpenBaoCluster:
    """A healthy cluster, repaired after whatever the previous test did to it."""
    await setting.cluster.mend()
    return setting.cluster


@pytest.fixture
async def config(cluster: OpenBaoCluster, setting: Setting) -> VaultConfig:
    """A configuration that points to the standby that is furthest behind."""
    return attrs.evolve(setting.role, url=(await cluster.standby()).url)


@pytest.fixture
async def storage(config: VaultConfig) -> AsyncIterator[VaultStorage]:
    async with open_vault(config, CollectorRegistry()) as opened:
        yield opened


@pytest.mark.parametrize("redirecting", [False, True])
async def test_reads_are_consistent_behind_a_load_balancer(
    cluster: OpenBaoCluster, config: VaultConfig, folder: str, *, redirecting: bool
) -> None:
    urls = [server.url for server in cluster.servers]
    headers = ((b"X-Vault-No-Request-Forwarding", b"true"),) if redirecting else ()
    async with (
        balancer(urls, headers=headers) as proxy,
        open_vault(attrs.evolve(config, url=proxy.url), CollectorRegistry()) as storage,
    ):
        for n in range(4):
            key = f"{folder}/{n}"
            assert await storage.put(key, {"n": n}, expected=0) == 1
            assert await storage.get(key) == VersionedValue({"n": n}, 1)
            assert await storage.put(key, {"n": -n}, expected=1) == 2
            assert key in await storage.list(folder)
            await storage.delete(key)
            assert await storage.get(key) == VersionedValue(None, 2)
            await storage.purge(key)
            assert await storage.list(folder) == []


async def test_standby_sees_and_replaces_writes_of_another_node(
    cluster: OpenBaoCluster, config: VaultConfig, storage: VaultStorage, folder: str
) -> None:
    active = await cluster.active()
    async with open_vault(attrs.evolve(config, url=active.url), CollectorRegistry()) as other:
        for n in range(4):
            key = f"{folder}/{n}"
            await other.put(key, {"n": n}, expected=0)
            assert await storage.put(key, {"n": -n}, expected=1) == 2
            assert await other.get_consistent(key) == VersionedValue({"n": -n}, 2)
            await other.put(key, {"n": n}, expected=2)
            assert await storage.get_consistent(key) == VersionedValue({"n": n}, 3)
            with pytest.raises(StaleVersion):
                await storage.put(key, {}, expected=2)


async def test_frozen_active_server_allows_reads_and_fails_the_write_check(
    cluster: OpenBaoCluster, config: VaultConfig, folder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not product().standbys_read:
        pytest.skip("the standbys of this storage program hang with the active node")
    monkeypatch.setattr("acme_manager.common.storage.vault._WRITE_CHECK_INTERVAL_SECONDS", 0.0)
    active, standby = await cluster.active(), await cluster.standby()
    [other] = [server for server in cluster.servers if server.url not in {active.url, standby.url}]
    async with open_vault(config, CollectorRegistry(), io_timeout=0.5) as storage:
        await storage.put(f"{folder}/a", {"n": 1}, expected=0)
        assert await storage.check_health() is None
        await storage.put(f"{folder}/b", {}, expected=0)
        while await standby.read(f"{folder}/b") is None:  # noqa: ASYNC110 it copies in its own time
            await trio.sleep(0.05)
        other.freeze()  # or the standby and it would choose another active one
        active.freeze()
        assert await storage.get(f"{folder}/a") == VersionedValue({"n": 1}, 1)
        assert "answers reads, but not writes" in (await storage.check_health() or "")
        with pytest.raises(trio.TooSlowError), trio.fail_after(0.3):
            await storage.get_consistent(f"{folder}/a")
        other.thaw()
        await cluster.active()
        assert await storage.put(f"{folder}/a", {"n": 2}, expected=1) == 2
        active.thaw()
        await cluster.standby()
        assert await storage.check_health() is None


@pytest.mark.parametrize("how", ["killed", "sealed"])
async def test_writes_outlive_the_active_server(
    cluster: OpenBaoCluster, config: VaultConfig, folder: str, how: str
) -> None:
    active = await cluster.active()
    async with open_vault(attrs.evolve(config, retry_max=100), CollectorRegistry()) as storage:
        for n in range(30):
            assert await storage.put(f"{folder}/a", {"n": n}, expected=n) == n + 1
            if n == 10 and how == "killed":
                active.program.kill()
            elif n == 10:
                await active.seal()
            assert await storage.get(f"{folder}/a") == VersionedValue({"n": n}, n + 1)


async def test_restored_snapshot_is_immediately_readable_and_writable(
    cluster: OpenBaoCluster, storage: VaultStorage, folder: str, tmp_path: Path
) -> None:
    active = await cluster.active()
    snapshot = [product().binary, "operator", "raft", "snapshot"]  # as in docs/reference/backup-rules.md
    environ = {"VAULT_ADDR": active.url, "VAULT_TOKEN": active.root_token, "HOME": str(tmp_path)}
    await storage.put(f"{folder}/a", {"n": 1}, expected=0)
    with trio.fail_after(60):
        await trio.run_process([*snapshot, "save", str(tmp_path / "all")], env=environ)
        await storage.put(f"{folder}/a", {"n": 2}, expected=1)
        await storage.put(f"{folder}/b", {"n": 2}, expected=0)
        await trio.run_process([*snapshot, "restore", str(tmp_path / "all")], env=environ)
    await cluster.mend()  # one that stops being active meanwhile, as on a busy machine, may have sealed itself
    assert await storage.get_consistent(f"{folder}/a") == VersionedValue({"n": 1}, 1)
    assert await storage.get(f"{folder}/b") == VersionedValue(None, 0)
    assert await storage.put(f"{folder}/a", {"n": 3}, expected=1) == 2
    assert await storage.get(f"{folder}/a") == VersionedValue({"n": 3}, 2)
