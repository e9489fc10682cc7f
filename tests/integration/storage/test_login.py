"""Login and token renewal at a real OpenBao."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

import attrs
import httpx
import pytest
import trio
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.storage.login import SecretIdValidity, VaultCredentialCache
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.concurrency import map_concurrently
from tests.integration.storage.logins import KEY, count_logins, look_up_token, token_of
from tests.integration.storage.roles import make_role
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.openbao import OpenBao

pytestmark = pytest.mark.vault

DUE = 0.7 * 3600  # seconds after a login for an hour, when its token is to be renewed


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while not condition():  # noqa: ASYNC110  the condition is the server's
            await trio.sleep(0.05)


async def test_token_is_renewed_before_expiry(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry, forward_clock: MockClock
) -> None:
    async with open_vault(config, registry) as storage:
        await storage.get(KEY)
        token = token_of(storage)
        forward_clock.jump(DUE)
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            while (await look_up_token(bao, token)).get("last_renewal") is None:  # noqa: ASYNC110  the server's doing
                await trio.sleep(0.05)
        assert await storage.check_health() is None
        assert token_of(storage) == token
        assert count_logins(registry) == 1


async def test_token_near_max_ttl_is_replaced_without_errors(
    bao: OpenBao, registry: CollectorRegistry, forward_clock: MockClock
) -> None:
    role = await make_role(bao, "ending", token_max_ttl="1h")
    async with open_vault(role, registry, io_timeout=WAIT_TIMEOUT_SECONDS) as storage:
        await storage.get(KEY)
        first = token_of(storage)
        for number in (2, 3):
            await trio.sleep(1.1)  # from then on, a renewal gives less than a login
            forward_clock.jump(DUE)
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                while count_logins(registry) != number:
                    await storage.get(KEY)
        assert token_of(storage) != first
        assert registry.get_sample_value("acme_manager_vault_get_secret_failed_total") == 0
        assert registry.get_sample_value("acme_manager_vault_request_retries_total") == 0


async def test_a_token_that_can_not_be_renewed_is_replaced(
    bao: OpenBao, registry: CollectorRegistry, forward_clock: MockClock
) -> None:
    async with open_vault(await make_role(bao, "batch", token_type="batch"), registry) as storage:
        await storage.get(KEY)
        forward_clock.jump(DUE)
        await until(lambda: (count_logins(registry) or 0) >= 2)
        assert await storage.check_health() is None


async def test_revoked_token_causes_one_shared_login(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    async with open_vault(config, registry) as storage:
        await storage.put(KEY, {"n": 1}, expected=0)
        await bao.api("POST", "auth/token/revoke", {"token": token_of(storage)})
        values: list[VersionedValue] = []

        async def read() -> None:
            values.append(await storage.get(KEY))

        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(read)
        assert values == [VersionedValue({"n": 1}, 1)] * 20
        assert count_logins(registry) == 2


async def test_token_use_limit_is_diagnosed(bao: OpenBao, registry: CollectorRegistry) -> None:
    with capture_logs() as events:
        async with open_vault(await make_role(bao, token_num_uses=10), registry) as storage:
            await storage.get(KEY)
            await map_concurrently(storage.get, [f"{KEY}-{number}" for number in range(24)], max_concurrency=24)
    (warning,) = [event for event in events if "remedy" in event]
    assert warning["requests"] == 10
    assert "token_num_uses=0" in warning["remedy"]


async def test_tasks_share_one_login_that_times_out(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    bao.freeze()
    failed: list[StorageUnavailable] = []
    try:
        async with open_vault(config, registry, io_timeout=0.5) as storage:

            async def read() -> None:
                with pytest.raises(StorageUnavailable) as caught:
                    await storage.get(KEY)
                failed.append(caught.value)

            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                async with trio.open_nursery() as nursery:
                    for _ in range(20):
                        nursery.start_soon(read)
    finally:
        bao.thaw()
    assert len(failed) == 20
    assert count_logins(registry, "failed") == 1


async def test_wrong_secret_id_is_reported_and_not_retried_immediately(
    config: VaultConfig, registry: CollectorRegistry
) -> None:
    async with open_vault(attrs.evolve(config, secret_id="planted-wrong-secret"), registry) as storage:
        for _ in range(3):
            with pytest.raises(StorageDenied, match=r"invalid role or secret ID.*secret_id") as caught:
                await storage.get(KEY)
            assert "planted-wrong-secret" not in str(caught.value)
        assert "auth/approle/login" in (await storage.check_health() or "")
        assert count_logins(registry, "failed") == 1


async def test_locked_role_id_is_reported_and_recovers_after_unlock(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry, forward_clock: MockClock
) -> None:
    invalid_config = attrs.evolve(config, secret_id="wrong")
    for _ in range(5):  # five concurrent nodes
        async with open_vault(invalid_config, CollectorRegistry()) as storage:
            assert "invalid role or secret ID" in (await storage.check_health() or "")
    async with open_vault(config, registry) as storage:
        invalid_config = await storage.check_health() or ""
        assert "Vault may have locked the role ID" in invalid_config
        assert "vault write -f sys/locked-users/ACCESSOR/unlock/ROLE_ID" in invalid_config
        accessor = (await bao.api("GET", "sys/auth"))["data"]["approle/"]["accessor"]
        await bao.api("POST", f"sys/locked-users/{accessor}/unlock/{config.role_id}")
        forward_clock.jump(60)
        assert await storage.check_health() is None


async def test_a_wrapped_secret_id_is_unwrapped_once_and_used_from_then_on(
    bao: OpenBao, config: VaultConfig, registry: CollectorRegistry
) -> None:
    path, cache = "auth/approle/role/test/secret-id", VaultCredentialCache()
    async with httpx.AsyncClient(timeout=WAIT_TIMEOUT_SECONDS) as administrator:
        headers = {"X-Vault-Token": bao.root_token, "X-Vault-Wrap-TTL": "60s"}
        made = await administrator.post(f"{bao.url}/v1/{path}", headers=headers)
    wrapped = attrs.evolve(config, secret_id=made.json()["wrap_info"]["token"])
    async with open_vault(wrapped, CollectorRegistry()) as storage:
        assert "set secret_id_response_wrapping_path" in (await storage.check_health() or "")
    elsewhere = attrs.evolve(wrapped, secret_id_response_wrapping_path="auth/approle/role/other/secret-id")
    async with open_vault(elsewhere, CollectorRegistry()) as storage:
        assert f"was created at '{path}', not at" in (await storage.check_health() or "")

    wrapped = attrs.evolve(wrapped, secret_id_response_wrapping_path=path)
    async with open_vault(wrapped, registry, credential_cache=cache) as storage:
        assert await storage.check_health() is None
        await bao.api("POST", "auth/token/revoke", {"token": token_of(storage)})
        assert await storage.get(KEY) == VersionedValue(None, 0)
        assert count_logins(registry) == 2
    async with open_vault(wrapped, CollectorRegistry(), credential_cache=cache) as storage:
        assert await storage.check_health() is None
    async with open_vault(wrapped, CollectorRegistry()) as storage:
        assert "put a new one in secret_id" in (await storage.check_health() or "")


async def test_a_wrong_mount_path_is_named(config: VaultConfig, registry: CollectorRegistry) -> None:
    async with open_vault(attrs.evolve(config, mount_path="/elsewhere/"), registry) as storage:
        with pytest.raises(StorageDenied, match=r"auth/elsewhere/login.*mount_path"):
            await storage.get(KEY)


async def test_the_token_is_revoked_at_the_end(bao: OpenBao, config: VaultConfig, registry: CollectorRegistry) -> None:
    async with open_vault(config, registry) as storage:
        await storage.get(KEY)
        token = token_of(storage)
        await look_up_token(bao, token)
    with pytest.raises(httpx.HTTPStatusError):
        await look_up_token(bao, token)


async def test_secret_id_validity_is_fetched_if_the_policy_allows(bao: OpenBao, registry: CollectorRegistry) -> None:
    config = await make_role(bao, "acme-manager", secret_id_ttl="240h")
    async with open_vault(config, registry) as storage:
        await storage.get(KEY)
        validity = await storage.fetch_secret_id_validity()
        assert validity is not None
        assert validity.period is not None
        assert validity.period[1] - validity.period[0] == timedelta(days=10)
        await bao.api("POST", "auth/approle/role/acme-manager/secret-id/destroy", {"secret_id": config.secret_id})
        assert await storage.fetch_secret_id_validity() == SecretIdValidity(validity.period, 0)
    limited = await make_role(bao, "acme-manager", secret_id_ttl="0", secret_id_num_uses=2)
    unlimited, silent = await make_role(bao, "acme-manager", secret_id_num_uses=0), await make_role(bao, "another")
    for role, expected in (
        (limited, SecretIdValidity(logins_left=1)),
        (limited, SecretIdValidity(logins_left=0)),
        (unlimited, SecretIdValidity()),
        (silent, None),
    ):
        async with open_vault(role, CollectorRegistry()) as storage:
            await storage.get(KEY)
            assert await storage.fetch_secret_id_validity() == expected
