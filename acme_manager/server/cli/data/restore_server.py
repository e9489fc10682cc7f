"""`acme-manager-server restore FILE` on a machine without a configuration: restores the configuration and the data."""

from __future__ import annotations

import os
import shlex
from contextlib import chdir
from pathlib import Path

import attrs
import trio

from acme_manager.common.build import locate_manual_page
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.cli.server_user import STANDARD_STREAM, switch_to_server_user, use_invoker_privileges
from acme_manager.common.config import dotenv
from acme_manager.common.config.document import format_key_path
from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Config
from acme_manager.common.errors import BackupInvalid, ConfigInvalid, Conflict
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.util.service_manager import is_in_container
from acme_manager.server.cli.data.backup_keys import load_backup_keys, read_storage_secret
from acme_manager.server.cli.data.backup_source import VerifiedBackup, open_verified_backup
from acme_manager.server.cli.data.copy_mode import require_isolated_test_copy
from acme_manager.server.cli.data.restore import restore_data
from acme_manager.server.cli.data.storage_flags import RestoreFlags
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, describe_file_write
from acme_manager.server.cli.installation.init import offer_to_start_service
from acme_manager.server.setup.backup_folders import DROP_IN_FILE
from acme_manager.server.setup.restored_config import ConfigRestorer, RestorePlan

_RECOVERY_PAGE = "operations/backup.md"


async def restore_server(flags: RestoreFlags, file: Path) -> None:
    """Rebuild a server from a backup. Nothing is written before the storage secret has authenticated the whole file.

    Raises ConfigInvalid, BackupInvalid, Conflict, OSError and storage errors.
    """
    places = flags.installation_paths
    flags.reject_conflicts(file)
    places.require_writable()
    if file != STANDARD_STREAM and not await trio.Path(file).exists():  # before the prompt for the secret
        raise BackupInvalid(f"{file} does not exist: specify the backup's file")
    flags = attrs.evolve(flags, config_path=str(places.config), env_config_path=str(places.env))
    async with open_verified_backup(file, load_backup_keys(flags, None), is_dry_run=flags.dry_run) as backup:
        restorer = _authenticate_configuration(backup, flags)
        plan = restorer.plan()
        if flags.dry_run:
            print(f"The backup was made at {backup.header.made}; {backup.reader.totals}")
            print(*map(describe_file_write, plan.files), sep="\n")
            _print_what_is_missing(restorer, plan)
            print(f"Would restore {backup.footer.secrets} secrets into storage\n{DRY_RUN_SUMMARY}")
            return
        plan.write_files()
        print(f"Written: {', '.join(map(str, plan.files))}")
        _print_what_is_missing(restorer, plan)
        is_complete = not restorer.list_missing_files() and not restorer.list_missing_flags()
        config = _load_restored_config(places, plan)
        require_isolated_test_copy(config, flags)
        switch_to_server_user(config)
        await restore_data(config, flags, backup)
    _print_next_steps(config, places)
    _start_server(flags, is_complete=is_complete)


def _authenticate_configuration(backup: VerifiedBackup, flags: RestoreFlags) -> ConfigRestorer:
    places = flags.installation_paths
    if backup.header.configuration is None:
        raise BackupInvalid(
            f"{places.config} does not exist, and this backup contains only data. Nothing was changed. Copy the "
            "configuration back or set --config-path, and run the command again (see "
            f"{locate_manual_page(_RECOVERY_PAGE)})"
        )
    secret = backup.authenticate(backup.keys.secrets or [read_storage_secret("")])
    return ConfigRestorer(
        saved=backup.header.configuration, places=places, secret=secret, as_test_copy=flags.backup_test_copy
    )


def _print_what_is_missing(restorer: ConfigRestorer, plan: RestorePlan) -> None:
    """Print the settings, files and flags of the lost server that the restore leaves out."""
    if plan.removed_settings:
        names = ", ".join(map(format_key_path, plan.removed_settings))
        print(f"These settings applied only to the original cluster, and are left out: {names}")
    missing_files = restorer.list_missing_files()
    if missing_files:
        print(f"The server needs these files, which are not in the backup. Provide them: {', '.join(missing_files)}")
    missing_flags = restorer.list_missing_flags()
    if missing_flags:
        defaults_file = restorer.places.defaults_file
        location = f"FLAGS in {defaults_file}" if restorer.places.has_systemd_service else "the server's command line"
        print(f"The original server had these flags. Add them to {location}: {shlex.join(missing_flags)}")
    # The drop-in for backup folders has its own advice in `_print_next_steps`.
    service_files = [path for path in restorer.saved.service_files if Path(path) != DROP_IN_FILE]
    if service_files:
        print(
            "These files customized the original service, and are not in the backup. Repeat the settings that still "
            f"apply: {', '.join(service_files)}"
        )


def _load_restored_config(places: ServerInstallationPaths, plan: RestorePlan) -> Config:
    """Load the restored files. Raises Conflict with the remaining steps if the data can't be restored yet."""
    if not plan.is_config_adapted:
        raise Conflict(
            f"the data was not restored yet, because {places.config} was invalid when the backup was made. Correct "
            "the file, remove common.ring_members if the file has that setting, and run the command again"
        )
    try:
        environ = dotenv.merge_environment(os.environ, places.read_env_variables())
        with chdir(places.config_dir):  # relative paths start at the service's working directory
            return load_config(places.config, environ, allow_unverified_plugins=True)
    except ConfigInvalid as error:
        raise Conflict(
            "the data was not restored yet, because this machine can't load the restored configuration. Correct these "
            f"errors, and run the command again:\n{error.error_lines}"
        ) from None


def _print_next_steps(config: Config, places: ServerInstallationPaths) -> None:
    if config.common.test_copy:
        print("This server is a read-only test copy. Never give this machine production's address.")
        return
    print(
        "The API keys and the server's public key pin are those of the backup. At the original server's address, "
        "agents and ACME clients continue without changes. Log in, and review the restore (see "
        f"{locate_manual_page(_RECOVERY_PAGE)})."
    )
    if config.backup.folders:
        print(
            f"To resume the copies of backups in {', '.join(map(str, config.backup.folders))}, mount the folders, and "
            f"run: acme-manager-server backup-schedule{places.path_flags_suffix}"
        )


def _start_server(flags: RestoreFlags, *, is_complete: bool) -> None:
    """Start the service if the user agrees, or print how to start the server. Raises Conflict if --start must wait."""
    places = flags.installation_paths
    with use_invoker_privileges():
        if is_complete and offer_to_start_service(places, SettingPrompter(), "yes" if flags.start else ""):
            print("The server is running.")
            return
        step = f"start the server: {places.format_start_command()}"
    if is_in_container():
        step = "start the server's container with the same volumes."
    if not is_complete:
        step = f"provide the files and flags that are listed above, and {step}"
    if flags.start:
        raise Conflict(f"the backup was restored, but the server was not started. Next, {step}")
    print(f"Next, {step}")
