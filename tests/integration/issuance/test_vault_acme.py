"""Accounts and directories at the ACME endpoint of a real OpenBao or Vault."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
import trio

from acme_manager.common.errors import AccountRefused, IssuerUnavailable
from tests.fakes.storage import MemoryStorage
from tests.integration.issuance.helpers import SystemClock, opened
from tests.support.servers.openbao import openbao


async def test_each_directory_of_a_mount_gets_its_own_account(tmp_path: Path) -> None:
    open_issuer = partial(opened, folder=tmp_path, storage=MemoryStorage(SystemClock()))
    account_urls: list[str] = []

    async def start_node(directory: str) -> None:
        async with open_issuer(directory) as issuer:
            await issuer.check_account()
            account_urls.append((await issuer.fetch_metadata()).account)

    async with openbao(tmp_path, pki_acme=True) as server:
        role_directory = server.directory.replace("/acme/", "/roles/acme/acme/")
        for directory in (server.directory, role_directory) * 2:
            await start_node(directory)
    assert account_urls[0] != account_urls[1]
    assert account_urls[2:] == account_urls[:2]


async def test_forbidden_role_is_reported_with_the_setting_to_change(tmp_path: Path) -> None:
    async with openbao(tmp_path, pki_acme=True) as server:
        await server.api("POST", "pki/roles/web", {"allow_any_name": True})
        async with opened(server.directory.replace("/acme/", "/roles/web/acme/"), None) as issuer:
            with pytest.raises(IssuerUnavailable, match="Add the role to 'allowed_roles'") as failure:
                await issuer.fetch_metadata()
    assert failure.value.runbook_key == "CA directory"


async def test_account_that_tidy_revoked_is_replaced_as_advised(tmp_path: Path) -> None:
    async with openbao(tmp_path, pki_acme=True) as server:
        open_issuer = partial(opened, server.directory, None, storage=MemoryStorage(SystemClock()))
        async with open_issuer() as issuer:
            await issuer.check_account()
            await trio.sleep(1.1)  # the account must be older than the safety buffer
            await server.api("POST", "pki/tidy", {"tidy_acme": True, "acme_account_safety_buffer": "1s"})
            with trio.fail_after(120):
                while (await server.api("GET", "pki/tidy-status"))["data"]["state"] != "Finished":  # noqa: ASYNC110
                    await trio.sleep(0.1)
            with pytest.raises(AccountRefused, match="unregister: true"):
                await issuer.check_account()
        for unregister in (True, False):
            async with open_issuer(unregister=unregister) as issuer:
                await issuer.check_account()
