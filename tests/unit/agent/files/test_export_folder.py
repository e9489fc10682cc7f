"""The files of an export keep the permissions with which the service works."""

from __future__ import annotations

import os

import pytest
from structlog.testing import capture_logs

from acme_manager.agent.files.permissions import read_file_permissions
from acme_manager.agent.run.runner import OK
from tests.unit.agent.files.helpers import GUEST, add_acl_entry
from tests.unit.agent.harness import host

__all__ = ["host"]

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")


async def run_agent(host, *, renew=False, **settings):
    """Run the agent with one export, and return the export's key file."""
    export = {"folder": str(host.folder / "app"), **settings}
    host.configure({"issuer": "ca", "domain": "www.example.com", "name": "www", "exports": [export]})
    if renew:
        host.server.renew_by_itself("www")
    assert (await host.run()).exit_code == OK
    return host.folder / "app/privkey.pem"


@pytest.mark.exhaustive
async def test_renewed_and_added_files_keep_manual_permissions_except_access_for_others(host):
    key = await run_agent(host)
    os.chown(key, 1000, 2000)
    key.chmod(0o644)
    add_acl_entry(key)
    expected = read_file_permissions(key).with_mode(0o640)
    with capture_logs() as logs:
        await run_agent(host)
    assert f"{key} has the mode 0644" in str(logs)
    await run_agent(host, renew=True, formats=["combined"])
    assert read_file_permissions(key) == read_file_permissions(key.with_name("combined.pem")) == expected
    assert read_file_permissions(key.with_name("fullchain.pem")).mode == 0o644


@pytest.mark.exhaustive
async def test_configured_owner_is_restored_after_a_warning(host):
    key = await run_agent(host, owner="root")
    os.chown(key, GUEST, -1)
    with capture_logs() as logs:
        await run_agent(host, owner="root")
    assert f"{key} has the owner {GUEST}" in str(logs)
    await run_agent(host, renew=True, owner="root")
    assert key.stat().st_uid == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("settings", [{}, {"owner": GUEST}])
async def test_accepting_the_real_owner_ends_the_warning_and_rewrites_no_file(host, settings):
    key = await run_agent(host, owner="root")
    for file in key.parent.iterdir():
        os.chown(file, GUEST, -1)
    inode = key.stat().st_ino
    with capture_logs() as logs:
        await run_agent(host, **settings)
    assert "has the owner" not in str(logs)
    assert key.stat().st_ino == inode


@pytest.mark.exhaustive
async def test_changed_settings_apply_at_once(host):
    key = await run_agent(host, group=GUEST)
    await run_agent(host, owner=GUEST, group=GUEST)
    assert (key.stat().st_uid, read_file_permissions(key).mode) == (GUEST, 0o640)
    await run_agent(host)
    assert (key.stat().st_uid, read_file_permissions(key).mode) == (GUEST, 0o600)


@pytest.mark.exhaustive
async def test_file_that_any_user_could_have_created_passes_on_no_owner(host):
    key = await run_agent(host)
    key.parent.chmod(0o777)
    os.chown(key, GUEST, GUEST)
    await run_agent(host, renew=True)
    assert key.stat().st_uid == 0
