from __future__ import annotations

from itertools import islice
from typing import Any

import pytest
import trio
from prometheus_client import CollectorRegistry, generate_latest
from trio.testing import MockClock

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import StaleVersion, StorageUnavailable
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.storage.keys import FENCE
from acme_manager.common.storage.login import VaultCredentialCache, VaultLoginManager
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.common.storage.transport import RequestBuilder, VaultTransport
from acme_manager.common.storage.vault import VaultStorage

CONFIG = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="e", certificate_prefix="c")
FENCE = FENCE.build_path("c")


class FakeVault(VaultTransport):
    """Returns version 4 for every secret, and rejects writes that expect this version with a conflict."""

    writes = touches = lists = 0

    async def send_request(
        self, build_request: RequestBuilder, *, abandon_on_cancel: bool, is_read: bool = False
    ) -> dict[str, Any]:
        request = build_request()
        await trio.lowlevel.checkpoint()
        if request.url.path.endswith("/login"):
            return {"auth": {"client_token": "s.token", "lease_duration": 3600}}
        self.touches += "/destroy/" in request.url.path
        self.lists += request.url.path == "/v1/e/metadata/c"
        if request.url.path == "/v1/e/data/c/one" and request.method == "POST" and b'"cas":4' in request.content:
            self.writes += 1
            assert self.writes < 10, "it goes on forever"
            raise VaultResponseError(400, ["check-and-set parameter did not match the current version"], {})
        return {
            "data": {
                "type": "kv",
                "options": {"version": "2"},
                "data": {},
                "metadata": {"version": 4},
                "version": 5,
                "keys": [],
            }
        }


class SealedVault(FakeVault):
    """Rejects requests for the fence record while `sealed` is set, and records their times."""

    sealed = True

    async def send_request(
        self, build_request: RequestBuilder, *, abandon_on_cancel: bool, is_read: bool = False
    ) -> dict[str, Any]:
        if build_request().url.path.endswith(FENCE):
            self.request_times = [*getattr(self, "request_times", ()), trio.current_time()]
            if self.sealed:
                raise VaultResponseError(503, ["Vault is sealed"], {})
        return await super().send_request(build_request, abandon_on_cancel=abandon_on_cancel)


async def test_fence_request_is_retried_as_soon_as_vault_responds(autojump_clock: MockClock) -> None:
    vault = SealedVault(CONFIG, io_timeout=5, max_connections=1)
    metrics = StorageMetrics(CollectorRegistry())
    storage = VaultStorage(CONFIG, vault, VaultLoginManager(CONFIG, vault, metrics, VaultCredentialCache()), metrics)
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.get, FENCE)
        await trio.sleep(0.7)
        vault.sealed = False
        await storage.get("c/one")
    assert [round(at - began, 3) for at in vault.request_times] == [0, 0.5, 0.7]


async def test_embedded_storage_holds_a_request_through_an_election(autojump_clock: MockClock) -> None:
    config = VaultConfig.for_embedded_storage(None, "r", "s")
    vault = SealedVault(CONFIG, io_timeout=5, max_connections=1)
    metrics = StorageMetrics(CollectorRegistry())
    storage = VaultStorage(config, vault, VaultLoginManager(config, vault, metrics, VaultCredentialCache()), metrics)
    with pytest.raises(StorageUnavailable):
        await storage.get(FENCE)
    assert vault.request_times[-1] - vault.request_times[0] == pytest.approx(15)


@pytest.fixture
def vault() -> FakeVault:
    return FakeVault(CONFIG, io_timeout=5, max_connections=1)


@pytest.fixture
def storage(vault: FakeVault) -> VaultStorage:
    metrics = StorageMetrics(CollectorRegistry())
    return VaultStorage(CONFIG, vault, VaultLoginManager(CONFIG, vault, metrics, VaultCredentialCache()), metrics)


async def test_recent_write_replaces_write_probe(
    vault: FakeVault, storage: VaultStorage, autojump_clock: MockClock
) -> None:
    for _ in range(10):
        await storage.put("c/one", {}, expected=0)
        await trio.sleep(6)
        assert await storage.check_health() is None
    assert vault.touches == 0
    await trio.sleep(6)
    assert await storage.check_health() is None
    assert vault.touches == 1


async def test_full_disk_is_mentioned_in_later_outage_errors(
    vault: FakeVault, storage: VaultStorage, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    await storage.get("c/one")
    errors: list[VaultNoResponseError | VaultResponseError] = []

    async def refuse(_draft: RequestBuilder, *, abandon_on_cancel: bool, is_read: bool = False) -> dict[str, Any]:
        await trio.lowlevel.checkpoint()
        raise errors[-1]

    with monkeypatch.context() as full:
        full.setattr(vault, "send_request", refuse)
        errors.append(
            VaultResponseError(500, ['unable to store logs: "write /data/raft.db: no space left on device"'], {})
        )
        with pytest.raises(StorageUnavailable, match="the disk of the storage is full: nothing can be written"):
            await storage.put("c/one", {}, expected=5)
        assert "/data" not in str(await storage.check_health())
        errors.append(VaultNoResponseError("has no active node"))
        assert (
            await storage.check_health()
            == "Vault is unavailable: it has no active node. The storage disk was full earlier: check its free space"
        )
    await storage.get("c/one")
    monkeypatch.setattr(vault, "send_request", refuse)
    assert await storage.check_health() == "Vault is unavailable: it has no active node"


async def test_health_check_rarely_lists_secrets(
    vault: FakeVault, storage: VaultStorage, autojump_clock: MockClock
) -> None:
    for _ in range(60):
        assert await storage.check_health() is None
        await trio.sleep(15)
    assert vault.lists == 2


async def test_version_conflict_contradicted_by_reads_is_retried_once(vault: FakeVault, storage: VaultStorage) -> None:
    vault.consistency.index = "seen"
    with pytest.raises(StaleVersion):
        await storage.put("c/one", {}, expected=4)
    assert vault.writes == 2


def test_backoff_doubles_up_to_maximum() -> None:
    config = VaultConfig(
        url="http://127.0.0.1:8200",
        role_id="r",
        secret_id="s",
        secret_engine="secret",
        certificate_prefix="c",
        retry_max=6,
        retry_wait_min=1.0,
        retry_wait_max=10.0,
    )
    assert list(islice(config.backoff, config.retry_max)) == [1.0, 2.0, 4.0, 8.0, 10.0, 10.0]


def test_the_metrics_have_the_guides_names() -> None:
    registry = CollectorRegistry()
    StorageMetrics(registry)
    lines = generate_latest(registry).decode().splitlines()
    for operation in ("get", "put", "delete"):
        for outcome in ("success", "failed"):
            assert f"acme_manager_vault_{operation}_secret_{outcome}_total 0.0" in lines


def test_operations_are_counted_by_kind_and_secret_type() -> None:
    registry = CollectorRegistry()
    metrics = StorageMetrics(registry)
    with metrics.count_secret_operation("get", "token"):
        pass
    with pytest.raises(StorageUnavailable), metrics.count_secret_operation("get", "token"):
        raise StorageUnavailable("sealed")
    for status in ("success", "failed"):
        assert registry.get_sample_value(f"acme_manager_vault_get_secret_{status}_total") == 1
        labels = {"secret_type": "token", "operation": "get", "status": status}
        assert registry.get_sample_value("acme_manager_vault_secret_operations_total", labels) == 1
