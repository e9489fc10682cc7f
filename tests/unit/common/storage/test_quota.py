from __future__ import annotations

from typing import Any

import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.storage.login import VaultCredentialCache, VaultLoginManager
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.common.storage.transport import RequestBuilder, VaultTransport
from acme_manager.common.storage.vault import VaultStorage
from tests.fakes.clock import elapsed

CONFIG = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="e", certificate_prefix="c")
RESPONSE_DATA = {
    "type": "kv",
    "options": {"version": "2"},
    "data": {},
    "metadata": {"version": 4},
    "version": 5,
    "keys": [],
}


class LimitedVault(VaultTransport):
    """Answers `rate` requests in each second, as OpenBao counts them, and refuses all others."""

    def __init__(self, rate: int, retry_after: float | None = None) -> None:
        super().__init__(CONFIG, io_timeout=5, max_connections=4)
        self.rate = rate
        self.retry_after = retry_after
        self.answered: list[float] = []
        self.refused = 0
        self.silent = False

    async def send_request(
        self, build_request: RequestBuilder, *, abandon_on_cancel: bool, is_read: bool = False
    ) -> dict[str, Any]:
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
        return {"data": RESPONSE_DATA}


def storage_on(vault: LimitedVault) -> VaultStorage:
    metrics = StorageMetrics(CollectorRegistry())
    return VaultStorage(CONFIG, vault, VaultLoginManager(CONFIG, vault, metrics, VaultCredentialCache()), metrics)


async def test_quota_is_fully_used_and_fence_requests_have_priority(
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
    assert [event["event"] for event in events if event["log_level"] == "warning"] == [
        "requests to storage are delayed, because a Vault rate limit quota is exceeded. "
        "If this recurs, raise the quota in Vault"
    ]


@pytest.mark.parametrize(("retry_after", "waited"), [(None, 1), (0, 1), (3, 3), (86400, 30)])
async def test_retry_after_is_clamped(retry_after: float | None, waited: float, autojump_clock: MockClock) -> None:
    vault = LimitedVault(0, retry_after=retry_after)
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


async def test_request_fails_immediately_if_its_turn_is_after_its_deadline(autojump_clock: MockClock) -> None:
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
            await storage.get("c/three")  # a cancelled request does not block the queue
        vault.rate = 100
    assert elapsed() < 45
    assert (await storage.get("c/four")).version == 4


async def test_each_caller_gets_an_error_of_its_own(autojump_clock: MockClock) -> None:
    """An exception that is raised again while it is handled would become its own cause."""
    storage = storage_on(LimitedVault(0, retry_after=20))
    reasons = []
    for _ in range(2):
        with trio.fail_after(5), pytest.raises(StorageUnavailable, match="quota exceeded") as caught:
            await storage.get("c/one")
        reasons.append(caught.value.__cause__)
    assert reasons[0] is not reasons[1]


async def test_exhausted_quota_fails_after_three_minutes(autojump_clock: MockClock) -> None:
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


async def test_unresponsive_server_does_not_delay_fence_requests_or_errors(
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
        await trio.sleep(2)  # one request is in progress
        vault.silent = False
        vault.rate = 100
        with trio.fail_after(0.1):
            await storage.get("c/.acme-manager/fence")
        vault.silent = True
    assert elapsed() < 40


async def test_health_checks_use_little_of_the_quota(autojump_clock: MockClock) -> None:
    vault = LimitedVault(3)
    storage = storage_on(vault)
    for _ in range(300):
        assert await storage.check_health() is None
        await trio.sleep(0.2)
    assert len(vault.answered) + vault.refused < 40
