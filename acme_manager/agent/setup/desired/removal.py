"""The desired state of `service remove`: the host without one service or destination.

Certificates and keys stay on the disk, because a program may need them to start.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.config.model import AgentConfig, CommonSection, Destination, TrustExport
from acme_manager.agent.config.services import LocalService, list_local_services
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.installation.service_lookup import (
    describe_abandoned_destination,
    describe_abandoned_files,
    find_service,
)
from acme_manager.agent.setup.journal.changes import ChangeMetadata, ChangeRecord, CommandKind
from acme_manager.agent.setup.sites.records import select_setups_to_revert
from acme_manager.agent.setup.targets.remote.draft import list_login_files
from acme_manager.agent.setup.targets.remote.existing import list_delivered_entries
from acme_manager.agent.setup.targets.trust import describe_abandoned_trust_files
from acme_manager.common.errors import Conflict


@attrs.frozen(kw_only=True)
class _Removal:
    """What a removal does, besides the edit of the configuration."""

    summary: Sequence[str]
    login_files: Collection[Path] = ()  # are deleted
    restored: Sequence[ChangeRecord] = ()


def describe_service_removal(name: str) -> str:
    """Return the journal's phrase for the removal of a service."""
    return f"the removal of {name}"


def build_state_without_service(facts: HostFacts, name: str, *, force: bool) -> DesiredState:
    """Return the state without a service or destination. Raises AcmeManagerError."""
    places = facts.places
    config = places.load_config(pull_only=False)
    service = find_service(config, name)
    editor = ConfigEditor.load(places)
    if isinstance(service, Destination):
        removal = _remove_destination(service, config, editor, facts)
    elif isinstance(service, TrustExport):
        removal = _remove_trust_export(service, config, editor, facts)
    elif service.export:
        editor.remove_item(editor.locate_service(service))
        removal = _Removal(summary=[describe_abandoned_files(service.export.folder)])
    else:
        removal = _remove_entry_service(service, config, editor, facts)
    return DesiredState(
        command=ChangeMetadata(
            kind=CommandKind.SERVICE_REMOVAL,
            name=name,
            description=describe_service_removal(name),
            removed_identity=service.identity if isinstance(service, LocalService) else "",
        ),
        summary=[f"This removes {name} from {places.config}.", *removal.summary],
        agent_files={places.config: editor.text, **dict.fromkeys(removal.login_files)},
        identity_without_sites=service.identity if isinstance(service, LocalService) and not service.export else "",
        restored=removal.restored,
        force=force,
    )


def _remove_trust_export(export: TrustExport, config: AgentConfig, editor: ConfigEditor, facts: HostFacts) -> _Removal:
    editor.remove_item(editor.locate_trust_export(export))
    summary = [describe_abandoned_trust_files(export)]
    if config.trusted_issuers.count(export.issuer) == 1:
        own_copy = facts.places.get_certificate_dir() / f"{export.identity}.crl"
        summary.append(f"Unless a program reads {own_copy}, delete that file, or each new CRL runs the agent's hooks.")
    return _Removal(summary=summary)


def _remove_destination(
    destination: Destination, config: AgentConfig, editor: ConfigEditor, facts: HostFacts
) -> _Removal:
    for entry in list_delivered_entries(config, destination.name):
        if entry.device_key:
            raise Conflict(
                f"{destination.name} has the only key of its certificate. {_advise_deletion(entry.identity)}"
            )
        editor.detach_destination(entry.identity, destination.name)
    editor.remove_item(editor.locate_destination(destination.name))
    others = [other for other in config.destinations.values() if other != destination]
    folder = facts.places.destination_logins
    files = sorted(list_login_files([destination], folder) - list_login_files(others, folder))
    summary = [*(f"Delete {file}" for file in files), describe_abandoned_destination(destination.name)]
    if files:
        summary.append(
            f"{facts.places.journal} keeps a copy of the login for an undo: disable the login at its system."
        )
    return _Removal(summary=summary, login_files=files)


def _remove_entry_service(
    service: LocalService, config: AgentConfig, editor: ConfigEditor, facts: HostFacts
) -> _Removal:
    """Remove the whole entry, unless the entry requests its certificate or supplies other services."""
    entry = service.certificate
    path = editor.locate_service(service)
    settings = {name: getattr(entry, name) for name in ("post_cmd_run", "check", "service") if getattr(entry, name)}
    installs_all = facts.installs_all_certificates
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
    return _Removal(summary=summary, restored=_select_records_to_restore(service, config, facts))


def _advise_deletion(identity: str) -> str:
    command = f"sudo acme-manager-client delete {shlex.quote(identity)} --remove-entry"
    return f"To delete the certificate, also on the server, run `{command}`"


def _select_records_to_restore(service: LocalService, config: AgentConfig, facts: HostFacts) -> Sequence[ChangeRecord]:
    """Return the changes to revert, so that the service's sites go back to no certificate of a removed service."""
    if config.common.certificate_dir is None:
        return ()
    own_files = _list_entry_files(config.common, service.identity)
    other_files = {
        file
        for other in list_local_services(config)
        if not (other == service or other.export or other.is_source_only)
        for file in _list_entry_files(config.common, other.identity)
    }
    return select_setups_to_revert(facts.changes, own_files, other_files)


def _list_entry_files(common: CommonSection, identity: str) -> Collection[str]:
    return [str(path) for path in get_certificate_paths(common, identity).list_public_paths()]
