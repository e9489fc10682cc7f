"""Logins in virtual time, with a stand-in for the transport."""

from __future__ import annotations

import json
from typing import Any

import attrs
import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import ConfigInvalid, StorageDenied
from acme_manager.common.storage.errors import VaultResponseError
from acme_manager.common.storage.login import VaultCredentialCache, VaultLoginManager
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.common.storage.transport import RequestBuilder, VaultTransport

INVALID_LOGIN = VaultConfig(url="https://v", role_id="r", secret_id="wrong", secret_engine="e", certificate_prefix="c")


class Vault(VaultTransport):
    """Accepts secret IDs that begin with "right", unless the role ID is locked; notes the time of each login.

    A login takes as many seconds as `takes` says.
    """

    def __init__(self) -> None:
        super().__init__(INVALID_LOGIN, io_timeout=5.0, max_connections=1)
        self.logins: list[float] = []
        self.locked = False
        self.takes = 0.0
        self.revoked: list[str | None] = []

    async def send_request(
        self, build_request: RequestBuilder, *, abandon_on_cancel: bool, is_read: bool = False
    ) -> dict[str, Any]:
        request = build_request()
        await trio.lowlevel.checkpoint()
        if request.url.path.endswith("/revoke-self"):
            self.revoked.append(request.headers["X-Vault-Token"])
        if not request.url.path.endswith("/login"):
            return {}
        self.logins.append(trio.current_time())
        await trio.sleep(self.takes)
        if self.locked:
            raise VaultResponseError(403, ["permission denied"], {})
        secret = json.loads(request.content)["secret_id"]
        if not secret.startswith("right"):
            raise VaultResponseError(400, ["invalid role or secret ID"], {})
        return {"auth": {"client_token": f"token for {secret}", "lease_duration": 3600}}


@pytest.mark.exhaustive
async def test_rejected_credentials_are_retried_rarely_until_they_change(autojump_clock: MockClock) -> None:
    vault = Vault()
    registry = CollectorRegistry()
    login = VaultLoginManager(INVALID_LOGIN, vault, StorageMetrics(registry), VaultCredentialCache())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(login.keep_logged_in)
        for _ in range(1000):
            await trio.sleep(10)
            with pytest.raises(StorageDenied, match="invalid role or secret ID"):
                await login.get_token()
        gaps = [after - before for before, after in zip(vault.logins, vault.logins[1:], strict=False)]
        assert gaps
        assert min(gaps) > 15 * 60
        failed = registry.get_sample_value("acme_manager_vault_login_failed_total") or 0
        assert failed > 150, "alerts need more than one failure an hour"

        vault.locked = True  # by other nodes
        right = attrs.evolve(INVALID_LOGIN, secret_id="right")
        with pytest.raises(ConfigInvalid, match="may have locked the role ID"):
            async with login.prepare_reconfiguration(right):
                pass
        vault.locked = False
        await trio.sleep(61)
        async with login.prepare_reconfiguration(right) as step:
            step()
        assert await login.get_token() == "token for right"
        nursery.cancel_scope.cancel()


async def test_old_credentials_work_while_reconfiguration_is_pending(autojump_clock: MockClock) -> None:
    vault = Vault()
    registry = CollectorRegistry()
    old, new = (attrs.evolve(INVALID_LOGIN, secret_id=secret) for secret in ("right, old", "right, new"))
    login = VaultLoginManager(old, vault, StorageMetrics(registry), VaultCredentialCache())
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery, login.prepare_reconfiguration(new) as step:
            assert await login.get_token() == "token for right, old"
            vault.takes = 5.0
            nursery.start_soon(login.replace_rejected_token, "token for right, old")
            await trio.sleep(1)  # a login with the old credentials is in progress
            step()
    assert await login.get_token() == "token for right, new"
    assert vault.revoked == ["token for right, old"] * 2
