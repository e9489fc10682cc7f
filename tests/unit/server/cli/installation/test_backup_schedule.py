"""Tests of `acme-manager-server backup-schedule`."""

from __future__ import annotations

import os
import pwd
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pyrage
import pytest

from acme_manager.common.config.backup import BackupConfig
from acme_manager.common.config.load import load_config
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.server.cli.installation import backup_schedule
from acme_manager.server.setup import backup_folders


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "config.yml"
    path.write_text(f"storage:\n  embedded:\n    path: {tmp_path}/storage\n")
    return path


@pytest.fixture
def systemctl_calls(tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(ServerInstallationPaths, "has_systemd_service", True)
    monkeypatch.setattr(backup_schedule, "run_host_command", lambda command: calls.append(command[1]))
    monkeypatch.setattr(backup_folders, "run_host_command", lambda _command: "\n")
    monkeypatch.setattr(backup_folders, "DROP_IN_FILE", tmp_path / "unit.d/folders.conf")
    monkeypatch.setattr(backup_folders, "_HIDDEN_FOLDERS", ())
    return calls


@pytest.fixture
def share(systemctl_calls, monkeypatch):
    """A mounted folder, on a node whose service runs as `nobody` and has never started."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    monkeypatch.setattr(backup_folders, "run_host_command", lambda _command: "nobody\n")
    monkeypatch.setattr(backup_folders, "require_mounted", lambda *_folders: None)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # other users can't enter tmp_path
        Path(directory).chmod(0o755)
        yield Path(directory)


def run(config, *flags):
    return backup_schedule.main([f"--config-path={config}", *flags])


def test_folder_is_added_once_and_removed_with_its_permission(config, systemctl_calls, tmp_path, monkeypatch):
    monkeypatch.setattr(backup_folders, "require_mounted", lambda *_folders: None)
    folder = tmp_path / "acme-manager-backups"
    recipient = str(pyrage.x25519.Identity.generate().to_public())
    assert run(config, f"--folder={tmp_path}", "--dry-run") == 0
    assert list(tmp_path.iterdir()) == [config]
    assert load_config(config, {}).backup == BackupConfig()

    assert run(config, f"--folder={tmp_path}", f"--backup.recipient={recipient}") == 0
    assert run(config, f"--folder={folder}/") == 0
    assert load_config(config, {}).backup == BackupConfig(daily=True, folders=(folder,), recipients=(recipient,))
    assert 'ReadWritePaths="-/' in backup_folders.DROP_IN_FILE.read_text()
    assert systemctl_calls == ["daemon-reload", "try-restart", "try-reload-or-restart"]

    assert run(config, f"--remove-folder={tmp_path}") == 0
    assert load_config(config, {}).backup.folders == ()
    assert folder.is_dir()
    assert not backup_folders.DROP_IN_FILE.exists()


@pytest.mark.parametrize(
    "flag",
    ["--folder={}", "--folder={}/missing", "--folder=", "--remove-folder={}", "--backup.recipient=AGE-SECRET-KEY-1X"],
)
def test_invalid_input_changes_nothing(config, tmp_path, capsys, flag):
    text = config.read_text()
    assert run(config, flag.format(tmp_path)) == 1
    assert config.read_text() == text
    assert list(tmp_path.iterdir()) == [config]
    assert "SECRET-KEY" not in capsys.readouterr().err


@pytest.mark.exhaustive
def test_folder_belongs_to_the_service_user_before_the_first_start(config, share):
    assert run(config, f"--folder={share}") == 0
    assert (share / "acme-manager-backups").owner() == "nobody"


def test_writable_folder_of_another_node_keeps_its_owner(config, share):
    folder = share / "acme-manager-backups"
    folder.mkdir()
    folder.chmod(0o770)
    os.chown(folder, 4711, pwd.getpwnam("nobody").pw_gid)
    assert run(config, f"--folder={share}") == 0
    assert folder.stat().st_uid == 4711


def test_folder_that_the_service_user_cannot_reach_is_refused(config, share, capsys):
    share.chmod(0o700)
    assert run(config, f"--folder={share}") == 1
    assert "nobody has no access" in capsys.readouterr().err
    assert load_config(config, {}).backup == BackupConfig()


@pytest.mark.exhaustive
@pytest.mark.parametrize(("owner", "mode"), [("nobody", 0o700), ("root", 0o777)])
def test_folder_is_created_on_a_share_that_squashes_root(config, share, monkeypatch, owner, mode):
    os.chown(share, pwd.getpwnam(owner).pw_uid, -1)
    share.chmod(mode)
    monkeypatch.setattr(os, "chown", Mock(side_effect=PermissionError))
    assert run(config, f"-folder={share}") == 0
    assert (share / "acme-manager-backups").owner() == "nobody"
