"""Modes of folders: what is configured holds for those that the agent created, and who is kept out is told."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest

from acme_manager.agent.config.load import load_agent_config
from acme_manager.agent.run import OK
from tests.unit.agent.earlier import configure, move_in
from tests.unit.agent.files.openness import open_folder
from tests.unit.agent.files.test_permissions import let_in
from tests.unit.agent.world import Host, host

__all__ = ["host", "open_folder"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}


def modes(host: Host) -> set[int]:
    return {one.stat().st_mode & 0o777 for one in (host.certificates, host.certificates / "ca")}


def warnings(host: Host) -> str:
    return "\n".join(map(str, load_agent_config(host.folder / "client-config.yml", {}).warnings))


async def actions(host: Host) -> set[str]:
    outcome = await host.run()
    assert outcome.exit_code == OK
    return {str(one.step.action) for one in outcome.step_results}


async def test_folders_of_the_agent_get_the_mode_that_is_configured_later(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    assert modes(host) == {0o700}
    for mode in (0o711, 0o750, 0o700):
        host.configure(WWW, certificate_dir_perm=mode)
        assert await actions(host) == {"repair"}
        assert modes(host) == {mode}
        assert await actions(host) == {"keep"}


async def test_folders_of_format_version_1_are_opened_but_not_closed(host: Host) -> None:
    move_in(host)
    configure(host, certificate_dir_perm=0o711)
    assert "repair" in await actions(host)
    assert modes(host) == {0o711}
    configure(host, certificate_dir_perm=0o700)  # now it is known that the agent looks after them
    assert "repair" in await actions(host)
    assert modes(host) == {0o700}


async def test_a_folder_that_was_opened_by_hand_for_a_service_stays_open(host: Host) -> None:
    move_in(host)
    for folder in (host.certificates, host.certificates / "ca"):
        folder.chmod(0o755)
    configure(host, certificate_dir_perm=0o700)
    assert await actions(host) == {"keep"}
    assert modes(host) == {0o755}
    assert f"the mode of {host.certificates} is 0755 instead of 0700. The agent did not create" in warnings(host)


async def test_a_folder_with_the_files_of_others_is_theirs(host: Host) -> None:
    host.certificates.mkdir(mode=0o700)
    (host.certificates / "dhparam.pem").touch()
    host.configure(WWW, certificate_dir_perm=0o755)
    assert await actions(host) == {"create"}
    assert host.certificates.stat().st_mode & 0o777 == 0o700
    assert (host.certificates / "ca").stat().st_mode & 0o777 == 0o755


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
async def test_a_service_that_can_not_pass_through_the_folders_is_told_of(host: Host, open_folder: Path) -> None:
    host.folder = open_folder
    host.configure({**WWW, "owner": "4711"})
    said = "certificate[0].owner: can't read the certificate's files without access to the directory "
    said += f"{host.certificates}: set 'certificate_dir_perm: 0711'"
    assert said in warnings(host)  # before there is a folder, too
    await host.run()
    assert said in warnings(host)
    host.configure({**WWW, "owner": "4711"}, certificate_dir_perm=0o711)
    assert warnings(host) == ""  # the next run opens them
    await host.run()
    assert warnings(host) == ""
    host.configure({**WWW, "owner": "4711"})
    for folder in (host.certificates, host.certificates / "ca"):
        folder.chmod(0o700)
        let_in(folder, user=4711, may=1)
    assert warnings(host) == ""
