"""`acme-manager-server backup-schedule`: turns on daily backups, and changes their folders and recipients."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import attrs

from acme_manager.common.cli.goflags import parse_flags_or_exit
from acme_manager.common.cli.prompts import parse_flag_value, run_and_print_errors
from acme_manager.common.config.backup import NEEDS_EMBEDDED_STORAGE, BackupConfig
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.model import Config, EmbeddedConfig
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import set_yaml_value
from acme_manager.common.errors import Conflict, make_flag_error
from acme_manager.common.installation.files import InstallationFlags
from acme_manager.common.installation.host_commands import run_host_command
from acme_manager.common.util.files import read_text_file
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, describe_file_write, print_config_changes
from acme_manager.server.ring.settings import list_remote_member_hosts
from acme_manager.server.services.backup.encryption import describe_recipients, parse_recipient_key
from acme_manager.server.services.backup.folders import choose_local_folder
from acme_manager.server.setup import backup_folders
from acme_manager.server.setup.installed_config import load_installed_config

_PROGRAM = "acme-manager-server backup-schedule"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BackupScheduleFlags(InstallationFlags):
    """The flags of `backup-schedule`."""

    folder: tuple[str, ...] = flag(
        "folder",
        (),
        "Also copy each backup to this mounted folder, such as a network share. Repeat the flag for several folders.",
    )
    remove_folder: tuple[str, ...] = flag("remove-folder", (), "Stop copying backups to this folder. Its files stay.")
    recipient: tuple[str, ...] = flag(
        "backup.recipient",
        (),
        "Encrypt backups only to this age or SSH public key, so that the storage secret can't decrypt them. Repeat "
        "the flag for several keys. Replaces the earlier keys.",
    )
    dry_run: bool = flag("dry-run", False, "Show which files and settings would change, and change nothing.")


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    flags = parse_flags_or_exit(BackupScheduleFlags, _PROGRAM, words)
    return run_and_print_errors(lambda: _change_schedule(flags))


def _change_schedule(flags: BackupScheduleFlags) -> int:
    places = flags.installation_paths
    places.require_writable()
    config = load_installed_config(places)
    has_service = places.has_systemd_service
    embedded = _require_schedulable_storage(config)
    settings = _apply_flags(config.backup, flags)
    state_folder = embedded.path.parent
    paths = [backup_folders.check_folder(folder, state_folder, is_sandboxed=has_service) for folder in settings.folders]
    drop_in = backup_folders.format_drop_in(paths)
    needs_restart = has_service and drop_in != _read_drop_in()
    old_text = read_text_file(places.config)
    new_text = _edit_config_text(old_text, config.backup, settings)
    if flags.dry_run:
        if new_text != old_text:
            print(describe_file_write(places.config))
            print_config_changes(old_text, new_text)
        if needs_restart:
            print(f"Would update {backup_folders.DROP_IN_FILE}, and restart the server")
        print(DRY_RUN_SUMMARY)
        return 0
    server_user = backup_folders.find_server_user(state_folder, has_service=has_service)
    for folder in settings.folders:
        backup_folders.create_folder(folder, server_user)
    if new_text != old_text:
        write_config_file_atomically(places.config, new_text.encode())
    if needs_restart:
        _install_drop_in(drop_in)
    if has_service:
        run_host_command(["systemctl", "try-restart" if needs_restart else "try-reload-or-restart", "acme-manager"])
    _print_schedule(config.backup, settings, choose_local_folder(embedded.path))
    other_nodes = list_remote_member_hosts(config.common.ring_members)
    if other_nodes:
        print(f"Run the same command on the other nodes, one at a time: {', '.join(other_nodes)}.")
    return 0


def _require_schedulable_storage(config: Config) -> EmbeddedConfig:
    """Return the storage to back up. Raises Conflict if this server must not make backups."""
    if config.embedded is None:
        raise Conflict(f"{_PROGRAM} {NEEDS_EMBEDDED_STORAGE}")
    if config.common.test_copy:
        raise Conflict("a test copy makes no backups: run the command on a production node")
    return config.embedded


def _apply_flags(current: BackupConfig, flags: BackupScheduleFlags) -> BackupConfig:
    """Return the new settings. Raises ConfigInvalid."""
    if not all(path.strip() for path in flags.folder):
        raise make_flag_error("--folder", "is empty: name a mounted folder, such as /mnt/nas")
    folders = list(current.folders)
    for path in flags.remove_folder:
        folder = Path(path) if Path(path) in folders else backup_folders.name_backup_folder(path)
        if folder not in folders:
            configured = ", ".join(map(str, folders)) or "none"
            raise make_flag_error("--remove-folder", f"'{path}' gets no backups. The folders are: {configured}")
        folders.remove(folder)
    folders += map(backup_folders.name_backup_folder, flags.folder)
    for recipient in flags.recipient:
        parse_flag_value("--backup.recipient", parse_recipient_key, recipient)
    recipients = tuple(map(str.strip, flags.recipient)) or current.recipients
    return attrs.evolve(current, daily=True, folders=tuple(dict.fromkeys(folders)), recipients=recipients)


def _edit_config_text(text: str, old: BackupConfig, new: BackupConfig) -> str:
    if not old.daily:
        text = set_yaml_value(text, ("backup", "daily"), True)
    if new.folders != old.folders:
        text = set_yaml_value(text, ("backup", "folders"), list(map(str, new.folders)))
    if new.recipients != old.recipients:
        text = set_yaml_value(text, ("backup", "recipients"), list(new.recipients))
    return text


def _read_drop_in() -> str:
    return read_text_file(backup_folders.DROP_IN_FILE) if backup_folders.DROP_IN_FILE.exists() else ""


def _install_drop_in(text: str) -> None:
    file = backup_folders.DROP_IN_FILE
    print(f"Updating {file}. A running server restarts.", flush=True)
    if text:
        file.parent.mkdir(exist_ok=True)
        write_config_file_atomically(file, text.encode())
        file.chmod(0o644)
    else:
        file.unlink()
    run_host_command(["systemctl", "daemon-reload"])


def _print_schedule(old: BackupConfig, new: BackupConfig, local_folder: Path) -> None:
    print(f"Daily backups are on, encrypted for {describe_recipients(new.recipients)}. The server writes them to:")
    for folder in (local_folder, *new.folders):
        print(f"  {folder}")
    if not new.folders:
        print("These backups are lost with the server's disk. To add a mounted folder, use --folder=/mnt/NAME.")
    if old.daily and new.recipients != old.recipients:
        print(f"Existing backups stay encrypted for {describe_recipients(old.recipients)}.")
    keys = "the storage secret and your backup key" if new.recipients else "the storage secret"
    print(f"A restore needs {keys}. Keep a copy away from this server and from the backups.")
    print("To verify the backups, open Settings > Backups in the web UI, or run: acme-manager backup show")
