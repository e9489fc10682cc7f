"""Owner, group, mode and ACL: manual changes are preserved, and configured values are enforced."""

from __future__ import annotations

import errno
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.files.permissions import read_file_permissions
from acme_manager.agent.run.runner import INCOMPLETE, OK
from tests.unit.agent.files.helpers import GUEST, add_acl_entry
from tests.unit.agent.files.shared_folder import open_folder
from tests.unit.agent.format_1_host import FOLDER, move_in
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host", "open_folder"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca", "formats": ["combined", "pkcs12", "der"]}
NAME = "ca/www.example.com"
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")


def public(host: Host, name: str = NAME) -> dict[str, Path]:
    folder, stem = (host.certificates / name).parent, name.rpartition("/")[2]
    return {path.name.removeprefix(stem): path for path in sorted(folder.iterdir()) if path.name.startswith(stem)}


def rights(host: Host) -> dict[str, Any]:
    return {end: read_file_permissions(path) for end, path in public(host).items()}


def changed_at(folder: Path) -> dict[Path, int]:
    """Return the change times of the certificate files and folders, ignoring the agent's state file."""
    return {path: path.lstat().st_ctime_ns for path in folder.rglob("*") if path.name != STATE_FILE_NAME}


def write_plain(host: Host) -> None:
    """Write regular files in place of the agent's links, as another program would."""
    for path in public(host).values():
        content = path.read_bytes()
        path.unlink()
        path.write_bytes(content)
    for left in sorted((host.certificates / ".acme-manager").rglob("*"), reverse=True):
        left.rmdir() if left.is_dir() and not left.is_symlink() else left.unlink()


@pytest.mark.parametrize("before", ["links", "plain files"])
async def test_manual_permissions_survive_renewals(host: Host, before: str) -> None:
    host.configure(WWW)
    await host.run()
    if before == "plain files":
        write_plain(host)
    for number, path in enumerate(public(host).values()):
        path.chmod(0o640 + number % 5)
        add_acl_entry(path)
        if os.geteuid() == 0:
            os.chown(path, 1000 + number, 2000 + number)
    folders = [host.certificates, host.certificates / "ca"]
    for folder in folders:
        folder.chmod(0o2751)
    seen = rights(host)
    assert len(seen) == 6
    for suffix in (".key", ".combined.pem", ".p12"):
        seen[suffix] = seen[suffix].with_mode(0o640)
    for _ in range(2):
        host.server.renew_by_itself(NAME)
        assert [result.step.action for result in (await host.run()).step_results] == ["fetch"]
        assert [result.step.action for result in (await host.run()).step_results] == ["keep"]
        assert rights(host) == seen
    assert {folder.stat().st_mode & 0o7777 for folder in folders} == {0o2751}


@pytest.mark.parametrize("plain_files", [False, True])
async def test_key_inherits_no_access_for_others(host: Host, plain_files: bool) -> None:
    host.configure({**WWW, "formats": []}, certificate_plain_files=plain_files)
    await host.run()
    for path in public(host).values():
        path.chmod(0o644)
    assert any("the next renewal" in warning.message for warning in host.runner().load_config().warnings)
    host.server.renew_by_itself(NAME)
    await host.run()
    assert (rights(host)[".key"].mode, rights(host)[".crt"].mode) == (0o640, 0o644)


@as_root
async def test_only_configured_permissions_are_enforced(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    key, certificate = public(host)[".key"], public(host)[".crt"]
    for path in (key, certificate):
        os.chown(path, GUEST, GUEST)
        path.chmod(0o660)
        add_acl_entry(path)
    host.configure({**WWW, "group": "1234"}, certificate_keyfile_perm=0o400)
    assert [result.step.action for result in (await host.run()).step_results] == ["repair"]
    assert [result.step.action for result in (await host.run()).step_results] == ["keep"]
    permissions = read_file_permissions(key)
    assert (permissions.uid, permissions.gid, permissions.mode) == (GUEST, 1234, 0o400)
    assert permissions.can_user_traverse(GUEST, ()) is False
    assert len(permissions.acl) == len(read_file_permissions(certificate).acl) > 0
    assert read_file_permissions(certificate).mode == 0o660


async def test_mode_does_not_restrict_users_named_in_an_acl(host: Host) -> None:
    host.configure(WWW, certificate_keyfile_perm=0o600)
    await host.run()
    key = public(host)[".key"]
    add_acl_entry(key)
    assert key.stat().st_mode & 0o777 == 0o640  # as `ls` shows it
    assert [result.step.action for result in (await host.run()).step_results] == ["keep"]


@as_root
async def test_new_file_inherits_the_group_of_a_setgid_folder(host: Host) -> None:
    host.configure()
    await host.run()
    (host.certificates / "ca").mkdir(parents=True)
    os.chown(host.certificates / "ca", 0, GUEST)
    (host.certificates / "ca").chmod(0o2750)
    host.configure(WWW)
    await host.run()
    assert {permissions.gid for permissions in rights(host).values()} == {GUEST}


async def test_format_version_1_folder_is_unchanged_and_keeps_working(host: Host) -> None:
    move_in(host)
    before = changed_at(host.certificates)
    outcome = await host.run()
    assert (outcome.exit_code, {result.step.action for result in outcome.step_results}) == (OK, {"keep"})
    assert changed_at(host.certificates) == before
    old = host.text(f"{NAME}.crt")
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    assert host.text(f"{NAME}.crt") == host.server.stored[NAME].cert != old
    assert host.text(f"{NAME}.key") == FOLDER["files"][f".acme-manager/{NAME}.d/2/www.example.com.key"]["text"]
    assert {end: permissions.mode for end, permissions in rights(host).items()} == {
        ".ca.crt": 0o644, ".crt": 0o644, ".key": 0o600, ".combined.pem": 0o600, ".jks": 0o600, ".p12": 0o600
    }  # fmt: skip


@pytest.mark.parametrize("mode", [0o600, 0o640])
async def test_a_configured_mode_holds_where_files_inherit_an_acl(host: Host, mode: int) -> None:
    host.certificates.mkdir(mode=0o700)
    add_acl_entry(host.certificates, kind="default")
    host.configure(WWW, certificate_keyfile_perm=mode)
    assert (await host.run()).exit_code == OK
    assert read_file_permissions(public(host)[".key"]).mode == mode
    assert [result.step.action for result in (await host.run()).step_results] == ["keep"]


@pytest.fixture
def as_anybody(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate an unprivileged user: only root can change the owner of a file."""

    def fchown(file: int, uid: int, gid: int) -> None:
        there = os.fstat(file)
        if uid not in {-1, there.st_uid} or gid not in {-1, there.st_gid}:
            raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "fchown", fchown)


def can_read(path: Path, *, user: int = 1, group: int = 1) -> bool:
    argv = ["setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups", "head", "-c1", str(path)]
    return not subprocess.run(argv, capture_output=True, check=False).returncode


@as_root
@pytest.mark.usefixtures("as_anybody")
@pytest.mark.parametrize(
    ("mode", "plain"),
    [
        (None, False),
        (0o640, True),
        pytest.param(None, True, marks=pytest.mark.long),
        pytest.param(0o640, False, marks=pytest.mark.long),
    ],
)
async def test_services_keep_read_access_when_the_agent_is_not_root(
    host: Host, open_folder: Path, mode: int | None, plain: bool
) -> None:
    host.folder = open_folder
    common = {"certificate_dir_perm": 0o711, "certificate_plain_files": plain, "certificate_keyfile_perm": mode}
    host.configure(WWW, **{key: value for key, value in common.items() if value is not None})
    await host.run()
    files = [path for path in public(host).values() if path.name != "www.example.com.der"]
    for path in files:
        os.chown(path, GUEST, GUEST)
        path.chmod(0o640)
    for _ in range(2):
        host.server.renew_by_itself(NAME)
        assert [result.step.action for result in (await host.run()).step_results] == ["fetch"]
        assert [result.step.action for result in (await host.run()).step_results] == ["keep"]
        for path in files:
            assert can_read(path, user=GUEST)
            assert can_read(path, group=GUEST)
            assert not can_read(path)


@as_root
@pytest.mark.usefixtures("as_anybody")
@pytest.mark.parametrize("plain", [False, True])
async def test_renewal_that_would_remove_read_access_is_reported_instead(
    host: Host, monkeypatch: pytest.MonkeyPatch, plain: bool
) -> None:
    host.configure(WWW, certificate_plain_files=plain)
    await host.run()
    key, before = public(host)[".key"], host.text(f"{NAME}.crt")
    os.chown(key, -1, GUEST)
    key.chmod(0o640)

    def setxattr(*_: object) -> None:
        raise OSError(errno.ENOTSUP, "Operation not supported")

    monkeypatch.setattr(os, "setxattr", setxattr)
    host.server.renew_by_itself(NAME)
    outcome = await host.run()
    if plain:  # the same file is written again
        assert (outcome.exit_code, key.stat().st_gid) == (OK, GUEST)
    else:
        assert outcome.exit_code == INCOMPLETE
        assert f"{key}: the file's owner or group would lose read access" in outcome.problems[0]
        assert host.text(f"{NAME}.crt") == before
