"""A real OpenBao that is sealed, killed, frozen, or cut off in the middle."""

from __future__ import annotations

import signal
from functools import partial

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import RecordTooLarge, StaleVersion, StorageUnavailable
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.storage.packing import PackingStorage
from acme_manager.common.storage.vault import VaultStorage, open_vault
from tests.integration.site import eventually
from tests.integration.storage.wire import relay_to
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.openbao import OpenBao, product

KEY = "certificates/o/le/example.com"
BRIEF = 0.5  # seconds that a transport waits where nothing answers; a busy server may also take longer


async def test_operations_fail_fast_while_sealed_and_recover(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    async with open_vault(config, registry) as storage:
        await storage.put(KEY, {"n": 1}, expected=0)
        await bao.seal()
        with capture_logs() as events:
            for _ in range(3):
                with pytest.raises(StorageUnavailable, match="sealed"):
                    await storage.get(KEY)
        assert [event["event"] for event in events if event["log_level"] == "warning"] == [
            "storage request will be retried"
        ]
        tried = registry.get_sample_value("acme_manager_vault_request_retries_total")
        assert tried == config.retry_max
        with pytest.raises(StorageUnavailable, match="sealed"):
            await storage.put(KEY, {"n": 2}, expected=1)
        assert "sealed" in (await storage.check_health() or "")
        assert registry.get_sample_value("acme_manager_vault_request_retries_total") == tried
        await bao.unseal()
        assert await storage.get(KEY) == VersionedValue({"n": 1}, 1)
        assert await storage.check_health() is None


async def test_failed_health_check_does_not_disable_retries(config: VaultConfig, registry: CollectorRegistry) -> None:
    async with relay_to(config.url) as relay, open_vault(attrs.evolve(config, url=relay.url), registry) as storage:
        await storage.get(KEY)
        relay.swallow = 2
        assert "closed the connection" in (await storage.check_health() or "")
        assert await storage.put(KEY, {"n": 1}, expected=0) == 1
        assert relay.swallow == 0


async def test_record_with_too_many_strings_is_rejected_unless_packed(
    config: VaultConfig, registry: CollectorRegistry
) -> None:
    if not product().counts_strings:
        pytest.skip("it has no such limit")
    record = {"names": [f"h{number}.example.com" for number in range(2000)]}
    async with open_vault(config, registry) as storage:
        with pytest.raises(RecordTooLarge, match="max_request_json_strings"):
            await storage.put(KEY, record, expected=0)
        assert registry.get_sample_value("acme_manager_vault_records_too_large_total") == 1
        for others in ("request_retries", "put_secret_failed"):
            assert registry.get_sample_value(f"acme_manager_vault_{others}_total") == 0
        packing = PackingStorage(storage)
        assert await packing.put(KEY, record, expected=0) == 1
        assert await storage.get(KEY) == VersionedValue(record, 1)


async def test_a_server_that_is_killed_and_started_again_loses_no_write(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    many_retries = attrs.evolve(config, retry_max=100)
    async with open_vault(many_retries, registry) as storage:
        done, halfway = 0, trio.Event()

        async def write() -> None:
            nonlocal done
            for n in range(60):
                done = await storage.put(KEY, {"n": n}, expected=n)
                if n == 5:
                    halfway.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                await halfway.wait()
            await bao.stop(signal.SIGKILL)
            await bao.start()
        assert done == 60
        assert await storage.get(KEY) == VersionedValue({"n": 59}, 60)
        assert (registry.get_sample_value("acme_manager_vault_request_retries_total") or 0) > 0


async def test_storage_opens_while_vault_is_down_and_recovers(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    await bao.stop(signal.SIGKILL)
    async with open_vault(config, registry) as storage:
        with trio.fail_after(WAIT_TIMEOUT_SECONDS), pytest.raises(StorageUnavailable, match="is unavailable"):
            await storage.get(KEY)
        assert "is unavailable" in (await storage.check_health() or "")
        await bao.start()
        assert await storage.put(KEY, {"n": 1}, expected=0) == 1


async def test_frozen_server_times_out_and_reads_can_be_cancelled(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    config = attrs.evolve(config, retry_max=0)
    async with (
        open_vault(config, registry, io_timeout=BRIEF) as storage,
        open_vault(config, CollectorRegistry(), io_timeout=10 * WAIT_TIMEOUT_SECONDS) as long_timeout_storage,
    ):
        await long_timeout_storage.put(KEY, {"n": 1}, expected=0)
        await eventually(partial(reads, storage))
        bao.freeze()
        try:
            with trio.fail_after(WAIT_TIMEOUT_SECONDS), pytest.raises(StorageUnavailable, match="does not respond"):
                await storage.get(KEY)
            with trio.fail_after(WAIT_TIMEOUT_SECONDS), trio.move_on_after(0.05) as scope:
                await long_timeout_storage.get(KEY)
            assert scope.cancelled_caught
        finally:
            bao.thaw()
        await eventually(partial(reads, storage))


async def test_cancelled_write_is_awaited(bao: OpenBao, config: VaultConfig, registry: CollectorRegistry) -> None:
    async with open_vault(attrs.evolve(config, retry_max=0), registry, io_timeout=BRIEF) as storage:
        await bao.write(KEY, {"n": 1})
        await eventually(partial(reads, storage))
        bao.freeze()
        try:
            started = trio.current_time()
            with trio.move_on_after(0.05), pytest.raises(StorageUnavailable):
                await storage.put(KEY, {"n": 2}, expected=1)
            assert trio.current_time() - started >= 0.8 * BRIEF
        finally:
            bao.thaw()


async def test_retry_backoff_is_cancellable_and_respects_the_callers_timeout(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    slow = attrs.evolve(config, retry_wait_min=300.0, retry_wait_max=300.0)
    async with open_vault(slow, registry) as storage:
        await storage.get(KEY)
        await bao.seal()
        with trio.fail_after(WAIT_TIMEOUT_SECONDS), pytest.raises(StorageUnavailable, match="sealed"):
            await storage.get(KEY)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(storage.put, KEY, {}, expected=0))
            await trio.sleep(0.2)
            nursery.cancel_scope.cancel()
        assert trio.current_time() - began < WAIT_TIMEOUT_SECONDS


async def test_a_write_whose_answer_got_lost_is_recognized_as_done(
    config: VaultConfig, registry: CollectorRegistry
) -> None:
    async with relay_to(config.url) as relay, open_vault(attrs.evolve(config, url=relay.url), registry) as storage:
        await storage.put(KEY, {"n": 1}, expected=0)
        relay.swallow = 1
        assert await storage.put(KEY, {"n": 2, "names": ("a", "b")}, expected=1) == 2
        assert relay.swallow == 0
        assert [version.version for version in await storage.list_versions(KEY)] == [1, 2]


async def test_a_lost_answer_does_not_make_a_conflict_a_success(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    async with relay_to(config.url) as relay, open_vault(attrs.evolve(config, url=relay.url), registry) as storage:
        await storage.get(KEY)
        await bao.write(KEY, {"n": "somebody else's"})
        relay.swallow = 1
        with pytest.raises(StaleVersion):
            await storage.put(KEY, {"n": "ours"}, expected=0)
        assert relay.swallow == 0


async def reads(storage: VaultStorage) -> bool:
    """Return True if the first version can be read within the timeout."""
    try:
        return await storage.get(KEY) == VersionedValue({"n": 1}, 1)
    except StorageUnavailable:
        return False
