from __future__ import annotations

from typing import Any

import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.config.model import VaultConfig
from acme_manager.errors import StorageUnavailable
from acme_manager.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.storage.login import VaultCredentialCache, VaultLoginManager
from acme_manager.storage.metrics import StorageMetrics
from acme_manager.storage.transport import RequestBuilder, VaultTransport
from acme_manager.storage.vault import VaultStorage
from tests.fakes.clock import elapsed

CONFIG = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="e", certificate_prefix="c")
ANSWER = {"type": "kv", "options": {"version": "2"}, "data": {}, "metadata": {"version": 4}, "version": 5, "keys": []}


class LimitedVault(VaultTransport):
    """Answers `rate` requests in each second, as OpenBao counts them, and refuses all others."""

    def __init__(self, rate: int, retry_after: float | None = None) -> None:
        super().__init__(CONFIG, io_timeout=5, max_connections=4)
        self.rate, self.retry_after = rate, retry_after
        self.answered: list[float] = []
        self.refused = 0
        self.silent = False

    async def send_request(self, build_request: RequestBuilder, *, abandon_on_cancel: bool) -> dict[str, Any]:
        request = build_request()
        if self.silent:
            await trio.sleep(5)
            raise VaultNoResponseError("does not respond")
        await trio.sleep(0.005)
        if request.url.path.endswith("/login"):
            return {"auth": {"client_token": "s.token", "lease_duration": 3600}}
        now = elapsed()
        if sum(int(at) == int(now) for at in self.answered) >= self.rate:
            self.refused += 1
            raise VaultResponseError(429, ["rate limit quota exceeded"], {}, self.retry_after)
        self.answered.append(now)
        return {"data": ANSWER}


def storage_on(vault: LimitedVault) -> VaultStorage:
    metrics = StorageMetrics(CollectorRegistry())
    return VaultStorage(CONFIG, vault, VaultLoginManager(CONFIG, vault, metrics, VaultCredentialCache()), metrics)


async def test_requests_share_a_quota_without_wasting_it_and_those_of_the_ring_go_first(
    autojump_clock: MockClock,
) -> None:
    vault = LimitedVault(3, retry_after=0)
    storage = storage_on(vault)
    with capture_logs() as events:
        async with trio.open_nursery() as nursery:
            for number in range(60):
                nursery.start_soon(storage.get, f"c/o/{number}")
            for _ in range(5):
                await trio.sleep(2.7)
                began = trio.current_time()
                await storage.get("c/.acme-manager/fence")
                assert trio.current_time() - began < 1.1
    assert elapsed() < 25
    assert vault.refused < 60 + 3 * 25  # all at first, then a few in each second
    assert [one["event"] for one in events if one["log_level"] == "warning"] == [
        "requests to storage are delayed, because a Vault rate limit quota is exceeded. "
        "If this recurs, raise the quota in Vault"
    ]


@pytest.mark.parametrize(("asked", "waited"), [(None, 1), (0, 1), (3, 3), (86400, 30)])
async def test_vault_says_how_long_to_wait_but_not_without_bound(
    asked: float | None, waited: float, autojump_clock: MockClock
) -> None:
    vault = LimitedVault(0, retry_after=asked)
    storage = storage_on(vault)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.get, "c/one")
        await trio.sleep(0.5)
        vault.rate = 100
    assert vault.answered[-1] == pytest.approx(waited, abs=0.1)


async def test_a_quota_for_a_longer_interval_is_used_as_soon_as_that_has_passed(autojump_clock: MockClock) -> None:
    vault = LimitedVault(0)
    storage = storage_on(vault)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.get, "c/one")
        await trio.sleep(59.5)
        vault.rate = 100
    assert vault.answered[-1] < 61


async def test_nobody_waits_for_a_turn_that_comes_too_late(autojump_clock: MockClock) -> None:
    vault = LimitedVault(0, retry_after=20)
    storage = storage_on(vault)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(storage.get, "c/one")
        await trio.sleep(1)
        for key in ("c/two", "c/.acme-manager/fence"):
            with trio.fail_after(5), pytest.raises(StorageUnavailable, match="quota exceeded"):
                await storage.get(key)
        assert elapsed() == 1
        with trio.move_on_after(25):
            await storage.get("c/three")  # and who has left the line keeps nobody up
        vault.rate = 100
    assert elapsed() < 45
    assert (await storage.get("c/four")).version == 4


async def test_each_caller_gets_an_error_of_its_own(autojump_clock: MockClock) -> None:
    """One that is raised again while it is handled would be among its own causes."""
    storage, reasons = storage_on(LimitedVault(0, retry_after=20)), []
    for _ in range(2):
        with trio.fail_after(5), pytest.raises(StorageUnavailable, match="quota exceeded") as caught:
            await storage.get("c/one")
        reasons.append(caught.value.__cause__)
    assert reasons[0] is not reasons[1]


async def test_a_quota_that_lets_nothing_through_is_told_after_three_minutes(autojump_clock: MockClock) -> None:
    storage = storage_on(LimitedVault(0))
    ended: list[float] = []

    async def read(key: str) -> None:
        with pytest.raises(StorageUnavailable, match="quota exceeded"):
            await storage.get(key)
        ended.append(elapsed())

    async with trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(read, f"c/{number}")
    assert len(ended) == 10
    assert 150 < min(ended) <= max(ended) < 190


async def test_a_server_that_falls_silent_holds_up_neither_the_ring_nor_the_news_of_it(
    autojump_clock: MockClock,
) -> None:
    vault = LimitedVault(1)
    storage = storage_on(vault)

    async def read(key: str) -> None:
        with pytest.raises(StorageUnavailable, match="does not respond"):
            await storage.get(key)

    await storage.get("c/first")
    async with trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(read, f"c/{number}")
        await trio.sleep(0.5)
        vault.silent = True
        await trio.sleep(2)  # one of them is trying
        vault.silent, vault.rate = False, 100
        with trio.fail_after(0.1):
            await storage.get("c/.acme-manager/fence")
        vault.silent = True
    assert elapsed() < 40


async def test_monitoring_leaves_a_quota_to_those_with_work_to_do(autojump_clock: MockClock) -> None:
    vault = LimitedVault(3)
    storage = storage_on(vault)
    for _ in range(300):
        assert await storage.check_health() is None
        await trio.sleep(0.2)
    assert len(vault.answered) + vault.refused < 40
