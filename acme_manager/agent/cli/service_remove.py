"""`acme-manager-client service remove`: removes one service or destination, and leaves the others as they are.

Certificates and keys stay on the disk, because a program may need them to start.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.setup_dialogue import print_lines
from acme_manager.agent.cli.setup_undo import describe_abandoned_destination, describe_abandoned_files
from acme_manager.agent.cli.web_server_undo import plan_web_server_undo
from acme_manager.agent.config.model import AgentConfig, CommonSection, Destination, TrustExport
from acme_manager.agent.config.services import LocalService, list_local_services
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.agent_files import (
    AgentInstallation,
    HostSetupMetadata,
    UndoableHostSetup,
    list_undoable_setups,
    record_changes_for_undo,
)
from acme_manager.agent.setup.agent_service import is_agent_service_enabled
from acme_manager.agent.setup.certificate_route import describe_route_removal, release_routes
from acme_manager.agent.setup.config_editor import ConfigEditor
from acme_manager.agent.setup.enroller import HostEnroller, UnfinishedSetup
from acme_manager.agent.setup.migration.removal import return_to_old_client
from acme_manager.agent.setup.old_clients import resume_needed_renewals
from acme_manager.agent.setup.removed_entries import forget_removed_entry
from acme_manager.agent.setup.retirement import plan_retirement
from acme_manager.agent.setup.route_needs import list_routes
from acme_manager.agent.setup.service_lookup import describe_unused_certificates, find_service, get_service_key
from acme_manager.agent.setup.sites.facts import select_setups_to_revert
from acme_manager.agent.setup.targets.remote.draft import list_login_files
from acme_manager.agent.setup.targets.remote.existing import list_delivered_entries
from acme_manager.agent.setup.targets.trust import describe_abandoned_trust_files
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.verification.evidence_store import forget_web_sites
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import Conflict


@attrs.frozen(kw_only=True)
class _Removal:
    """What a removal does, besides the edit of the configuration."""

    summary: Sequence[str]
    login_files: Collection[Path] = ()  # are deleted
    web_server_setups: Sequence[UndoableHostSetup] = ()  # whose edits are reverted


def remove_service(places: AgentInstallation, name: str, flags: ServiceRemoveFlags) -> int:
    """Remove a service or destination after the user confirms, and return the exit code. Raises AcmeManagerError."""
    config = places.load_config(pull_only=False)
    service = find_service(config, name)
    editor = ConfigEditor.load(places)
    if isinstance(service, Destination):
        removal = _remove_destination(service, config, editor, places)
    elif isinstance(service, TrustExport):
        removal = _remove_trust_export(service, config, editor, places)
    elif service.export:
        editor.remove_item(editor.locate_service(service))
        removal = _Removal(summary=[describe_abandoned_files(service.export.folder)])
    else:
        removal = _remove_entry_service(service, config, editor, places)
    retirement = plan_retirement(places, {places.config: editor.text})
    web_server_undo = plan_web_server_undo(removal.web_server_setups, places, retirement.paths, force=flags.force)
    print_lines([f"This removes {name} from {places.config}.", *removal.summary, *web_server_undo.summary])
    setups = list_undoable_setups(places.undo_records)
    routes = [route for route in list_routes(setups) if route.identity in retirement.removed]
    print_lines(describe_route_removal(routes))
    print_lines(retirement.require_no_readers(web_server_undo.edits, force=flags.force))
    action = f"Remove {name}"
    if flags.dry_run or not web_server_undo.confirm(SettingPrompter(), action, yes=flags.yes, force=flags.force):
        print("Nothing was changed.")
        return 0 if flags.dry_run else 1
    record = HostSetupMetadata(
        name=name,
        web_server=next(iter(web_server_undo.changes), ""),
        own=[str(path.absolute()) for path in (places.config, *removal.login_files)],
        edited=[str(edit.path) for edit in web_server_undo.edits],
        uses=(),
        was_enabled=is_agent_service_enabled(places),
        description=f"the removal of {name}",
        removed_identity=service.identity if isinstance(service, LocalService) else "",
    )
    with defer_interruption() as interruption:
        with record_changes_for_undo(places.undo_records, record):
            notes = list(web_server_undo.apply(interruption, force=flags.force, disables_modules=False))
            write_config_file_atomically(places.config, editor.text.encode())
            for file in removal.login_files:
                file.unlink(missing_ok=True)
        remaining = places.load_config(pull_only=False)
        # The routes change outside the record: an include line that an undo copies back would count as the user's.
        if isinstance(service, LocalService):
            _forget_service(service, remaining)
            if service.identity not in remaining.certificates_by_identity:
                notes += return_to_old_client(places, service.identity, interruption)
            notes += resume_needed_renewals(places)
        notes += release_routes(places, routes, setups, interruption)
        if UnfinishedSetup.find_for_service(places, get_service_key(service)):
            places.unfinished_setup.unlink()
        notes += retirement.release_access()
    print_lines([*notes, f"\n{name} was removed.", *describe_unused_certificates(config, remaining)])
    problems = HostEnroller.for_enrolled_host(places).run_agent_once().problems  # reports the removal to the server
    if problems:
        print("\nThe agent also reported these problems on this host:", *problems, sep="\n")
    return 0


def _remove_trust_export(
    export: TrustExport, config: AgentConfig, editor: ConfigEditor, places: AgentInstallation
) -> _Removal:
    editor.remove_item(editor.locate_trust_export(export))
    summary = [describe_abandoned_trust_files(export)]
    if config.trusted_issuers.count(export.issuer) == 1:
        own_copy = places.get_certificate_dir() / f"{export.identity}.crl"
        summary.append(f"Unless a program reads {own_copy}, delete that file, or each new CRL runs the agent's hooks.")
    return _Removal(summary=summary)


def _remove_destination(
    destination: Destination, config: AgentConfig, editor: ConfigEditor, places: AgentInstallation
) -> _Removal:
    for entry in list_delivered_entries(config, destination.name):
        if entry.device_key:
            raise Conflict(
                f"{destination.name} has the only key of its certificate. {_advise_deletion(entry.identity)}"
            )
        editor.detach_destination(entry.identity, destination.name)
    editor.remove_item(editor.locate_destination(destination.name))
    others = [other for other in config.destinations.values() if other != destination]
    folder = places.destination_logins
    files = sorted(list_login_files([destination], folder) - list_login_files(others, folder))
    summary = [*(f"Delete {file}" for file in files), describe_abandoned_destination(destination.name)]
    if files:
        summary.append(f"{places.undo_records} keeps a copy of the login for an undo: disable the login at its system.")
    return _Removal(summary=summary, login_files=files)


def _remove_entry_service(
    service: LocalService, config: AgentConfig, editor: ConfigEditor, places: AgentInstallation
) -> _Removal:
    """Remove the whole entry, unless the entry requests its certificate or supplies other services."""
    entry = service.certificate
    path = editor.locate_service(service)
    settings = {name: getattr(entry, name) for name in ("post_cmd_run", "check", "service") if getattr(entry, name)}
    installs_all = places.has_pull_only_flag()
    if entry.exports or entry.destinations:
        editor.update(path, settings, {})
        effect = f"The certificate {entry.identity} stays installed for its other services and destinations."
    elif installs_all:
        editor.remove_item(path)
        effect = f"With --client.pull-only, the agent keeps installing {entry.identity} while its token can read it."
    elif entry.install:
        editor.remove_item(path)
        effect = describe_abandoned_files(get_certificate_paths(config.common, entry.identity).key.with_suffix(".*"))
    else:
        effect = f"This host requests {entry.identity}, and keeps doing so. {_advise_deletion(entry.identity)}"
        if not settings:
            raise Conflict(effect)
        editor.update(path, settings, {})
    summary = [f"The agent will no longer run: {service.hook}", effect] if service.hook else [effect]
    return _Removal(summary=summary, web_server_setups=_select_web_server_setups(service, config, places))


def _advise_deletion(identity: str) -> str:
    command = f"sudo acme-manager-client delete {shlex.quote(identity)} --remove-entry"
    return f"To delete the certificate, also on the server, run `{command}`"


def _select_web_server_setups(
    service: LocalService, config: AgentConfig, places: AgentInstallation
) -> Sequence[UndoableHostSetup]:
    """Return the setups to revert, so that the service's sites go back to no certificate of a removed service."""
    if config.common.certificate_dir is None:
        return ()
    own_files = _list_entry_files(config.common, service.identity)
    other_files = {
        file
        for other in list_local_services(config)
        if not (other == service or other.export or other.is_source_only)
        for file in _list_entry_files(config.common, other.identity)
    }
    return select_setups_to_revert(list_undoable_setups(places.undo_records), own_files, other_files)


def _list_entry_files(common: CommonSection, identity: str) -> Collection[str]:
    return [str(path) for path in get_certificate_paths(common, identity).list_public_paths()]


def _forget_service(service: LocalService, remaining: AgentConfig) -> None:
    """Keep the agent from missing a web server's sites, and from deleting the files of a removed entry."""
    if not service.export:
        forget_web_sites(remaining.common, service.identity)
    if service.identity not in remaining.certificates_by_identity:
        forget_removed_entry(remaining.common, service.identity)
