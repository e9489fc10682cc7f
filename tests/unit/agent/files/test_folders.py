"""Folder modes: the configured mode applies to folders that the agent created, and blocked access is reported."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.run.runner import OK
from tests.unit.agent.files.helpers import add_acl_entry
from tests.unit.agent.files.shared_folder import open_folder
from tests.unit.agent.format_1_host import configure, move_in
from tests.unit.agent.harness import Host, host

__all__ = ["host", "open_folder"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}


def modes(host: Host) -> set[int]:
    return {folder.stat().st_mode & 0o777 for folder in (host.certificates, host.certificates / "ca")}


def warnings(host: Host) -> str:
    return "\n".join(map(str, load_agent_config(host.folder / "client-config.yml", {}).warnings))


async def actions(host: Host) -> set[str]:
    outcome = await host.run()
    assert outcome.exit_code == OK
    return {str(result.step.action) for result in outcome.step_results}


@pytest.mark.exhaustive
async def test_changed_folder_mode_applies_to_folders_created_by_the_agent(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    assert modes(host) == {0o700}
    for mode in (0o711, 0o750, 0o700):
        host.configure(WWW, certificate_dir_perm=mode)
        assert await actions(host) == {"repair"}
        assert modes(host) == {mode}
        assert await actions(host) == {"keep"}


@pytest.mark.exhaustive
async def test_permissions_of_format_version_1_folders_are_widened_but_never_narrowed(host: Host) -> None:
    move_in(host)
    configure(host, certificate_dir_perm=0o711)
    assert "repair" in await actions(host)
    assert modes(host) == {0o711}
    configure(host, certificate_dir_perm=0o700)  # the folders are now recorded as managed
    assert "repair" in await actions(host)
    assert modes(host) == {0o700}


@pytest.mark.exhaustive
async def test_manually_widened_folder_permissions_are_kept(host: Host) -> None:
    move_in(host)
    for folder in (host.certificates, host.certificates / "ca"):
        folder.chmod(0o755)
    configure(host, certificate_dir_perm=0o700)
    assert await actions(host) == {"keep"}
    assert modes(host) == {0o755}
    assert f"the mode of {host.certificates} is 0755 instead of 0700. The agent did not create" in warnings(host)


async def test_folder_with_unmanaged_files_is_left_unchanged(host: Host) -> None:
    host.certificates.mkdir(mode=0o700)
    (host.certificates / "dhparam.pem").touch()
    host.configure(WWW, certificate_dir_perm=0o755)
    assert await actions(host) == {"create"}
    assert host.certificates.stat().st_mode & 0o777 == 0o700
    assert (host.certificates / "ca").stat().st_mode & 0o777 == 0o755


@pytest.mark.exhaustive
@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
async def test_service_that_cannot_traverse_the_folders_is_reported(host: Host, open_folder: Path) -> None:
    host.folder = open_folder
    host.configure({**WWW, "owner": "4711"})
    message = "certificate[0].owner: can't read the certificate's files without access to the directory "
    message += f"{host.certificates}: set 'certificate_dir_perm: 0711'"
    assert message in warnings(host)  # before there is a folder, too
    await host.run()
    assert message in warnings(host)
    host.configure({**WWW, "owner": "4711"}, certificate_dir_perm=0o711)
    assert warnings(host) == ""  # the next run opens them
    await host.run()
    assert warnings(host) == ""
    host.configure({**WWW, "owner": "4711"})
    for folder in (host.certificates, host.certificates / "ca"):
        folder.chmod(0o700)
        add_acl_entry(folder, user=4711, may=1)
    assert warnings(host) == ""


def test_missing_parent_is_not_blamed_for_the_mode_of_the_certificate_folder(host: Host, open_folder: Path) -> None:
    folder = open_folder / "state/certificates"
    host.configure({**WWW, "group": "4711"}, certificate_dir=str(folder), certificate_dir_perm="0750")
    assert f"without access to the directory {folder}:" in warnings(host)
