"""The ACME account of a running node: its files, its record in storage, and key rollover."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.serialization import load_pem_private_key

from tests.integration.site import Site, open_site
from tests.support.fork_server import completed
from tests.support.node import COMMAND

ACCOUNT = "certificates/.acme-manager/accounts/pebble"


async def test_rollover_command_replaces_account_key_of_running_node(tmp_path: Path) -> None:
    folder = tmp_path / "accounts"
    async with open_site(tmp_path, common={"rootpath_account": str(folder)}) as site:
        await issue(site, "a.example.test")
        before = await read_stored_account(site)
        assert (folder / "pebble" / "private_key.pem").read_text() == before["private_key"]

        program = site.node.program
        arguments = [*program.argv[len(COMMAND) :], "--account.rollover=pebble"]
        done = await completed(arguments, folder=program.folder, env=program.env)
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == 0, output
        after = await read_stored_account(site)
        assert after["account"] == before["account"]
        assert "directory" in before
        assert set(after) == set(before)
        assert after["private_key"] != before["private_key"]
        load_pem_private_key(after["private_key"].encode(), None)
        assert "PRIVATE KEY" not in output

        await issue(site, "b.example.test")  # the node knew the old key only
        assert await read_stored_account(site) == after
        assert (folder / "pebble" / "private_key.pem").read_text() == after["private_key"]
        assert "PRIVATE KEY" not in program.log()


async def issue(site: Site, domain: str) -> None:
    async with site.node.client() as client:
        created = await client.post("/api/v1/certificate", json={"issuer": "pebble", "domain": domain})
    assert created.status_code == 201, created.text


async def read_stored_account(site: Site) -> dict[str, Any]:
    account = await site.bao.read(ACCOUNT)
    assert account is not None
    return account
