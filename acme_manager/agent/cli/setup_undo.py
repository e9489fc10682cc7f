"""`acme-manager-client setup --undo`: reverts recorded setups in the files of the web server and of the agent."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import trio

from acme_manager.agent.cli.setup_dialogue import print_lines
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_session import EXIT_NOT_SERVED
from acme_manager.agent.cli.web_server_undo import plan_web_server_undo
from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.agent_files import (
    AGENT_SERVICE,
    AgentInstallation,
    UndoableHostSetup,
    compute_reverted_agent_files,
    list_undoable_setups,
)
from acme_manager.agent.setup.certificate_route import describe_route_removal, undo_routes
from acme_manager.agent.setup.enroller import HostEnroller, UnfinishedSetup
from acme_manager.agent.setup.inventory.renewals import describe_manual_resumption
from acme_manager.agent.setup.migration.undo import (
    describe_migration,
    describe_migration_undo,
    undo_migrations,
)
from acme_manager.agent.setup.removed_entries import forget_removed_entry
from acme_manager.agent.setup.retirement import list_export_sections, plan_retirement, require_reinstallable
from acme_manager.agent.setup.route_needs import list_routes
from acme_manager.agent.setup.service_lookup import SERVICE_COMMAND, describe_next_verification
from acme_manager.agent.setup.service_permissions import ServicePermissions, restore_service_permissions
from acme_manager.agent.setup.targets.local import START_WAIT_SECONDS, deploy_and_verify
from acme_manager.agent.setup.targets.remote.existing import list_delivered_entries
from acme_manager.agent.setup.targets.remote.moves import follow_moved_destinations
from acme_manager.agent.setup.targets.trust import deploy_trust_export, describe_abandoned_trust_files
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
)
from acme_manager.agent.verification.evidence_store import forget_web_sites
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import find_executable, run_host_command

_UNDO_ALL_COMMAND = "acme-manager-client setup --undo --all"
_INSTALLED_MARKER_FILE = "installed"  # created if web/hosts/install.sh installed the package
_PACKAGE_MANAGER_FLAGS = {"apt-get": "-qy", "dnf": "-qy", "zypper": "-nq", "yum": "-qy"}


def undo_setups(places: AgentInstallation, dialogue: SettingPrompter, flags: SetupFlags) -> int:
    """Revert the most recent setup, or all setups, after the user confirms, and return the exit code.

    Raises AcmeManagerError.
    """
    setups = list_undoable_setups(places.undo_records)
    if not setups:
        raise Conflict(f"there is nothing to undo: no setup is recorded in {places.undo_records}")
    selected_setups = setups if flags.undo_all else _select_most_recent(setups)
    earlier_setups = setups[len(selected_setups) :]
    agent_files = compute_reverted_agent_files(selected_setups)
    if not flags.undo_all:
        _require_revertible_change(places, setups[0], agent_files, force=flags.force)
    retirement = plan_retirement(places, agent_files or {})
    web_server_undo = plan_web_server_undo(selected_setups, places, retirement.paths, force=flags.force)
    _require_earlier_certificates(web_server_undo.edits, earlier_setups)
    deletes_config = agent_files is not None and agent_files.get(places.config, "") is None
    keeps_config = places.config.exists() and not deletes_config
    uninstalls = not earlier_setups and not keeps_config and (places.undo_records / _INSTALLED_MARKER_FILE).exists()
    _print_undo_plan(places, selected_setups, agent_files, uninstalls=uninstalls)
    print_lines(_warn_about_restored_passwords(places, agent_files or {}))
    print_lines(web_server_undo.summary)
    print_lines(describe_migration_undo(places, selected_setups))
    print_lines(describe_route_removal(list_routes(selected_setups)))
    print_lines(retirement.require_no_readers(web_server_undo.edits, force=flags.force))
    if flags.dry_run:
        print("Nothing was changed.")
        return 0
    if not web_server_undo.confirm(dialogue, "Undo the setup", yes=flags.yes, force=flags.force):
        print("Nothing was changed.")
        return 1
    previous_config = _load_valid_config(places)
    with defer_interruption() as interruption:
        notes = web_server_undo.apply(interruption, force=flags.force, disables_modules=True)
        if previous_config is not None:
            _forget_reverted_sites(previous_config, web_server_undo.edits)
        _revert_agent(places, agent_files or {}, selected_setups)
        config = _load_valid_config(places)
        notes = [*notes, *undo_migrations(places, selected_setups, earlier_setups, config, interruption)]
        notes += undo_routes(places, selected_setups, earlier_setups, interruption)
        notes += retirement.release_access()  # last, as the server finds a migration's certificates by their grants
        undoes_install = not all(setup.metadata.description or setup.metadata.migration for setup in selected_setups)
        if undoes_install or _has_unfinished_service_changed(places, previous_config, config):
            places.unfinished_setup.unlink(missing_ok=True)
        for setup in selected_setups:
            setup.delete_undo_record()
    print_lines(notes)
    _print_removed_targets(previous_config, config)
    _print_undo_summary(places, earlier_setups, agent_files_restored=agent_files is not None)
    print_lines(f"\n{step}" for step in describe_manual_resumption(web_server_undo.renewal_files))
    if uninstalls:
        _uninstall_agent_package(places)
    if config is None or agent_files is None:
        return 0
    return _verify_restored_services(places, config, selected_setups)


def _require_revertible_change(
    places: AgentInstallation, setup: UndoableHostSetup, agent_files: Mapping[Path, str | None] | None, *, force: bool
) -> None:
    """Raise AcmeManagerError for a change other than an install command that can't be undone alone."""
    if agent_files is None and setup.metadata.description:
        raise Conflict(
            "the most recent change can't be undone, because the agent's files were edited at the same place "
            f"afterwards. Nothing was changed. Revert that edit, or use `{SERVICE_COMMAND} change SERVICE`"
        )
    if not force:
        require_reinstallable(places, _load_valid_config(places), setup.metadata.removed_identity)


def _forget_reverted_sites(config: AgentConfig, edits: Sequence[ConfigFileEdit]) -> None:
    """Keep the agent from reporting the sites whose TLS settings an undo has removed."""
    if config.common.certificate_dir is None:
        return
    for identity in config.certificates_by_identity:
        files = map(str, get_certificate_paths(config.common, identity).list_public_paths())
        if any(edit.after.count(file) < edit.before.count(file) for file in files for edit in edits):
            forget_web_sites(config.common, identity)


def _select_most_recent(setups: Sequence[UndoableHostSetup]) -> Sequence[UndoableHostSetup]:
    """Return the records of the most recent command. A migration and its retries have several records."""
    migration_id = setups[0].metadata.migration
    if not migration_id:
        return setups[:1]
    return list(takewhile(lambda setup: setup.metadata.migration == migration_id, setups))


def _has_unfinished_service_changed(
    places: AgentInstallation, before: AgentConfig | None, after: AgentConfig | None
) -> bool:
    """Return True if the service of the unfinished setup is gone, or has another certificate."""
    if before is None or after is None:
        return True
    changed = _list_service_certificates(before) - _list_service_certificates(after)
    return any(UnfinishedSetup.find_for_service(places, key) for key, _ in changed)


def _list_service_certificates(config: AgentConfig) -> set[tuple[str, str]]:
    """Return the key of each service and destination, with the identity of its certificate."""
    destinations = {
        (name, entry.identity) for name in config.destinations for entry in list_delivered_entries(config, name)
    }
    trust_exports = {(export.key, export.identity) for export in config.trust_exports}
    return destinations | trust_exports | {(service.key, service.identity) for service in list_local_services(config)}


def _verify_restored_services(
    places: AgentInstallation, config: AgentConfig, setups: Sequence[UndoableHostSetup]
) -> int:
    """Deploy and verify each local service whose change was undone, and return the exit code."""
    keys = {setup.metadata.changed_service for setup in setups}
    exit_code = 0
    for service in list_local_services(config):
        if service.key in keys:
            print(f"\nVerifying {service.name} with its previous settings:", flush=True)
            result = deploy_and_verify(
                HostEnroller.for_enrolled_host(places),
                service.key,
                service.settings,
                START_WAIT_SECONDS,
                force_hook=False,
            )
            print_lines(result.lines)
            if not result.is_complete:
                print(describe_next_verification(service.key))
                exit_code = EXIT_NOT_SERVED
    for export in config.trust_exports:
        if export.key in keys:
            print(f"\nUpdating {export.name} with its previous settings:", flush=True)
            result = deploy_trust_export(HostEnroller.for_enrolled_host(places), export, force_hook=False)
            print_lines(result.lines)
            if not result.is_complete:
                exit_code = EXIT_NOT_SERVED
    return exit_code


def _require_earlier_certificates(edits: Sequence[ConfigFileEdit], earlier_setups: Sequence[UndoableHostSetup]) -> None:
    """Raise Conflict if the edits would switch a site back to a certificate that was deleted from this host."""
    for setup in earlier_setups:
        for file in setup.metadata.uses:
            if not Path(file).exists() and any(edit.after.count(file) > edit.before.count(file) for edit in edits):
                raise Conflict(
                    f"the most recent setup can't be undone alone, because the web server would need the deleted file "
                    f"{file}. Nothing was changed. To undo every setup on this host, run `{_UNDO_ALL_COMMAND}`. "
                    f"To serve the certificate for {setup.metadata.name} again, restore it, and run its install command"
                )


def _revert_agent(
    places: AgentInstallation, files: Mapping[Path, str | None], setups: Sequence[UndoableHostSetup]
) -> None:
    before = _load_valid_config(places)
    for path, text in files.items():
        if text is None:
            path.unlink(missing_ok=True)
        else:
            write_config_file_atomically(path, text.encode("utf-8", "surrogateescape"))
    after = _load_valid_config(places)
    if before and after:
        permissions: ServicePermissions = {}
        for setup in setups:  # the oldest record wins
            permissions.update(setup.metadata.permissions)
        for notice in restore_service_permissions(before, after, permissions):
            print(notice)
        trio.run(follow_moved_destinations, before, after)
        _forget_migrated_entries(before, after, setups)
    if places.has_systemd_service:  # restart with the restored files, or stop if there are none
        if any(path.parent.name == f"{AGENT_SERVICE}.service.d" for path in files):
            run_host_command(["systemctl", "daemon-reload"])
        if not places.config.exists() and not setups[-1].metadata.was_enabled:
            run_host_command(["systemctl", "disable", "--quiet", AGENT_SERVICE])
        run_host_command(["systemctl", "restart" if places.config.exists() else "stop", AGENT_SERVICE])


def _forget_migrated_entries(before: AgentConfig, after: AgentConfig, setups: Sequence[UndoableHostSetup]) -> None:
    if any(setup.metadata.migration for setup in setups):
        for identity in before.certificates_by_identity.keys() - after.certificates_by_identity.keys():
            forget_removed_entry(before.common, identity)


def _print_undo_plan(
    places: AgentInstallation,
    setups: Sequence[UndoableHostSetup],
    agent_files: Mapping[Path, str | None] | None,
    *,
    uninstalls: bool,
) -> None:
    print()
    for description in dict.fromkeys(_describe_setup(places, setup) for setup in setups):
        print(f"This undoes {description}")
    print("Your own later edits to the files are kept.")
    if agent_files is None:
        print(
            "Because of such edits, the agent's files can't be reverted: only the web servers' files change, and the "
            f"agent keeps all its services. Remove each service with `{SERVICE_COMMAND} remove NAME`."
        )
        return
    for path, text in agent_files.items():
        print(f"{'Delete' if text is None else 'Restore'} {path}")
    if uninstalls:
        print(f"Uninstall the package {AGENT_SERVICE}")


def _warn_about_restored_passwords(places: AgentInstallation, agent_files: Mapping[Path, str | None]) -> Iterator[str]:
    """Yield a warning for each keystore that gets its previous password, which its service may no longer have."""
    restored_text = agent_files.get(places.config)
    config = _load_valid_config(places)
    if not (restored_text and config):
        return
    exports = list_export_sections(load_yaml_text(restored_text) or {})
    passwords = {str(Path(export["folder"])): str(export.get("format_password") or "") for export in exports}
    for service in list_local_services(config):
        if service.key in passwords and passwords[service.key] != service.settings.format_password:
            yield (
                f"Warning: the keystore of {service.name} gets its previous password, and the agent runs the service's "
                "reload command. Put that password into the service's configuration first, or the service can't "
                "open the keystore."
            )


def _describe_setup(places: AgentInstallation, setup: UndoableHostSetup) -> str:
    if setup.metadata.migration:
        return describe_migration(places, setup)
    return setup.metadata.description or f"the setup for {setup.metadata.name}"


def _load_valid_config(places: AgentInstallation) -> AgentConfig | None:
    """Return the agent's configuration; None if it is invalid, which must not prevent an undo."""
    with suppress(AcmeManagerError):
        return places.load_config(pull_only=True)
    return None


def _list_export_folders(config: AgentConfig) -> set[Path]:
    return {export.folder for entry in config.certificates for export in entry.exports}


def _print_removed_targets(before: AgentConfig | None, after: AgentConfig | None) -> None:
    if before is None or after is None:
        return
    for folder in sorted(_list_export_folders(before) - _list_export_folders(after)):
        print(f"\n{describe_abandoned_files(folder)}")
    for export in before.trust_exports:
        if export.key not in after.trust_exports_by_key:
            print(f"\n{describe_abandoned_trust_files(export)}")
    for name in sorted(before.destinations.keys() - after.destinations.keys()):
        print(f"\n{describe_abandoned_destination(name)}")


def describe_abandoned_files(location: Path) -> str:
    """Return the notice for the files of a removed service."""
    return f"The files in {location} remain, but are no longer renewed. Make sure that no service uses them."


def describe_abandoned_destination(name: str) -> str:
    """Return the notice for a removed destination."""
    return (
        f"The destination {name} keeps its certificate, but gets no renewals. The server lists the destination "
        f"until you run `acme-manager host remove {name}`, or click 'Remove from list' on the Hosts page."
    )


def _print_undo_summary(
    places: AgentInstallation, earlier_setups: Sequence[UndoableHostSetup], *, agent_files_restored: bool
) -> None:
    if not agent_files_restored:
        print(f"\nThe agent's files in {places.config.parent} were kept, because they changed after the setup.")
        if places.has_systemd_service and not earlier_setups:
            print(f"To stop the agent, run `systemctl disable --now {AGENT_SERVICE}`.")
    elif places.config.exists():
        print("\nThe agent continues with its previous configuration.")
    else:
        agent_status = "The agent is stopped." if places.has_systemd_service else "Stop the agent or its cron job."
        print(
            f"\n{agent_status} Its certificates and keys remain, but are no longer renewed: remove "
            f"{places.get_certificate_dir()} if nothing uses them.\n"
            "If the server still lists this host, its status and alerts are outdated. Remove the host on the Hosts "
            "page of the web UI, or with `acme-manager host remove HOST --revoke-tokens`."
        )
    if earlier_setups and (earlier_setups[0].metadata.description or earlier_setups[0].metadata.migration):
        print(f"Running this command again would undo {_describe_setup(places, earlier_setups[0])}")
        print(f"To undo every setup, run `{_UNDO_ALL_COMMAND}`.")
    elif earlier_setups:
        print(
            "Only the most recent setup was undone. This host is still set up for "
            f"{earlier_setups[0].metadata.name}. To undo that setup too, run this command again. "
            f"To undo every setup, run `{_UNDO_ALL_COMMAND}`."
        )


def _uninstall_agent_package(places: AgentInstallation) -> None:
    """Uninstall the agent with the system's package manager.

    The package manager replaces this process, because it deletes the files that this program runs from.
    """
    shutil.rmtree(places.undo_records)
    package_manager = next((name for name in _PACKAGE_MANAGER_FLAGS if find_executable(name)), None)
    if package_manager:
        sys.stdout.flush()
        arguments = [package_manager, _PACKAGE_MANAGER_FLAGS[package_manager], "remove", AGENT_SERVICE]
        os.execv(str(find_executable(package_manager)), arguments)  # noqa: S606
