"""`certificate_plain_files`: regular files that containers can mount, with the same features as links."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.files.install import roll_back_to_previous_version, validate_key_and_chain
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK
from tests.unit.agent.files.helpers import install_files
from tests.unit.agent.format_1_host import configure, move_in
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca", "formats": ["combined"]}
NAME = "ca/www.example.com"
ENDS = (".crt", ".key", ".ca.crt", ".combined.pem")


def names(host: Host) -> list[Path]:
    return [host.certificates / f"{NAME}{end}" for end in ENDS]


def inodes(host: Host) -> list[int]:
    """Return the inode of each file, which is what a bind mount refers to."""
    return [path.lstat().st_ino for path in names(host)]


def check(host: Host, *, plain: bool = True) -> None:
    """Assert that all files have the configured type and match the server's certificate."""
    assert {path.is_symlink() for path in names(host)} == {not plain}
    certificate, key, chain, combined = (path.read_text() for path in names(host))
    validate_key_and_chain(certificate, chain, key)
    assert certificate == host.server.stored[NAME].cert
    assert combined == key + certificate + chain


async def actions(host: Host) -> set[str]:
    outcome = await host.run()
    assert outcome.exit_code == OK, outcome
    return {str(result.step.action) for result in outcome.step_results}


async def test_renewal_rewrites_the_files_in_place(host: Host) -> None:
    host.configure(WWW, certificate_plain_files=True)
    await host.run()
    check(host)
    before = inodes(host)
    for _ in range(3):
        host.server.renew_by_itself(NAME)
        assert await actions(host) == {"fetch"}
        check(host)
        assert inodes(host) == before
    assert await actions(host) == {"keep"}


async def test_links_become_plain_files_and_plain_files_links(host: Host) -> None:
    move_in(host)
    assert await actions(host) == {"keep"}
    for plain in (True, False, True):
        configure(host, certificate_plain_files=plain)
        assert await actions(host) == {"repair"}
        check(host, plain=plain)
        assert await actions(host) == {"keep"}


async def test_version_is_rolled_back_when_the_command_fails(host: Host) -> None:
    host.configure({**WWW, "rollback": True}, certificate_plain_files=True)
    await host.run()
    before, old = inodes(host), host.text(f"{NAME}.crt")
    host.server.renew_by_itself(NAME)
    common = {"certificate_plain_files": True, "cmd_enabled": True, "post_cmd_run": host.only_with(NAME)}
    host.configure({**WWW, "rollback": True}, **common)
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert (host.text(f"{NAME}.crt"), inodes(host)) == (old, before)


async def test_preexisting_files_keep_their_inodes(host: Host) -> None:
    host.configure(WWW, certificate_plain_files=True)
    await host.run()
    for left in sorted((host.certificates / ".acme-manager").rglob("*"), reverse=True):
        left.rmdir() if left.is_dir() and not left.is_symlink() else left.unlink()
    before = inodes(host)
    host.server.renew_by_itself(NAME)
    await host.run()
    check(host)
    assert inodes(host) == before


async def test_manually_edited_file_is_replaced_and_kept_for_rollback(host: Host) -> None:
    common = CommonSection(certificate_dir=host.certificates, certificate_plain_files=True)
    at = get_certificate_paths(common, "ca/example.com")
    install_files(at, "one")
    at.certificate.write_text("by hand")
    install_files(at, "two")
    assert at.certificate.read_text() == "two .crt"
    assert roll_back_to_previous_version(at)
    assert (at.certificate.read_text(), at.key.read_text()) == ("by hand", "one .key")


@pytest.mark.parametrize("plain", [True, False])
async def test_empty_files_are_placeholders_for_mounts(host: Host, plain: bool) -> None:
    (host.certificates / "ca").mkdir(parents=True)
    for path in names(host):
        path.touch()
    before = inodes(host)
    host.configure({**WWW, "rollback": True}, certificate_plain_files=plain, cmd_enabled=True, post_cmd_run="false")
    outcome = await host.run()
    assert outcome.problems == ["'false' exited with code 1"]  # there is no version to go back to
    check(host, plain=plain)
    assert (inodes(host) == before) is plain


def no_links(target: object, link: object, *_: object) -> None:
    """Fail to create a link, as SMB, exFAT and FAT do."""
    raise OSError(errno.EPERM, "Operation not permitted", target, None, link)


async def test_plain_files_need_no_links(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "symlink", no_links)
    host.configure({**WWW, "rollback": True}, certificate_plain_files=True)
    assert await actions(host) == {"create"}
    for path in (host.certificates, *host.certificates.rglob("*")):
        path.chmod(0o700)  # a mount gives all files the same mode
    host.configure({**WWW, "rollback": True}, certificate_plain_files=True, certificate_keyfile_perm=0o640)
    assert await actions(host) == {"keep"}
    for _ in range(3):
        old = host.text(f"{NAME}.crt")
        host.server.renew_by_itself(NAME)
        assert await actions(host) == {"fetch"}
        check(host)
        assert await actions(host) == {"keep"}
    at = get_certificate_paths(CommonSection(certificate_dir=host.certificates, certificate_plain_files=True), NAME)
    assert roll_back_to_previous_version(at)
    assert host.text(f"{NAME}.crt") == old


async def test_folder_modes_are_restored_unless_the_mount_fixes_them(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.configure(WWW)
    assert await actions(host) == {"create"}
    for path in (host.certificates, *host.certificates.rglob("*")):
        if path.is_dir():
            path.chmod(0o700)
    with monkeypatch.context() as mount:
        mount.setattr(Path, "chmod", lambda *_: None)
        assert await actions(host) == {"keep"}
    assert await actions(host) == {"repair"}
    assert await actions(host) == {"keep"}


async def test_without_links_nothing_is_ordered_that_needs_them(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(os, "symlink", no_links)
        host.configure(WWW)
        outcome = await host.run()
        assert outcome.exit_code == INCOMPLETE
        assert "'certificate_plain_files: true'" in outcome.problems[0]
        assert host.server.calls == []
        host.configure(WWW, certificate_plain_files=True)
        assert await actions(host) == {"create"}
    host.configure(WWW)  # moved to where there are links
    assert await actions(host) == {"repair"}
    check(host, plain=False)
