"""Writes the agent's files for an undo or a removal, and lets go of the entries that are gone."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AGENT_SERVICE, AgentInstallation
from acme_manager.agent.setup.installation.service_permissions import ServicePermissions, restore_service_permissions
from acme_manager.agent.setup.journal.changes import CommandKind
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.agent.setup.targets.remote.existing import list_delivered_entries
from acme_manager.agent.setup.targets.remote.moves import follow_moved_destinations
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.agent.verification.evidence_store import forget_web_sites
from acme_manager.common.installation.host_commands import run_host_command


def write_agent_files(facts: HostFacts, plan: HostPlan) -> Sequence[str]:
    """Give the agent's files their desired content, and return notices. Raises AcmeManagerError and OSError."""
    places = facts.places
    desired = plan.desired
    if not (desired.agent_files or desired.undone):
        return []
    before = facts.config
    if before:
        forget_released_sites(before, plan.restoration.edits, desired.identity_without_sites)
    _forget_removed_entries(before, plan)
    for path, text in desired.agent_files.items():
        places.write_own_file(path, text)
    after = HostFacts(places).config
    notices: Sequence[str] = []
    if before and after:
        notices = restore_service_permissions(before, after, _merge_saved_permissions(desired))
        trio.run(follow_moved_destinations, before, after)
    _close_outdated_install_request(Journal(places), desired, before, after)
    if desired.undone:
        _restart_or_stop_agent(places, desired)
        _forget_removed_entries(before, plan)  # a run that began with the old files may have stored them again
    return notices


def _forget_removed_entries(before: AgentConfig | None, plan: HostPlan) -> None:
    if before is None:
        return
    for identity in plan.retirement.removed:
        forget_removed_entry(before.common, identity)


def forget_removed_entry(common: CommonSection, identity: str) -> None:
    """Keep the agent from deleting an entry's files, and from taking a site's older certificate for a use of them."""
    state_file = trio.run(open_state_file, common)
    trio.run(state_file.set_entry, identity, None)


def forget_released_sites(
    config: AgentConfig, edits: Sequence[ConfigFileEdit], identity_without_sites: str = ""
) -> None:
    """Keep the agent from missing the sites that no longer have a certificate on purpose."""
    if config.common.certificate_dir is None:
        return
    for identity in config.certificates_by_identity:
        files = map(str, get_certificate_paths(config.common, identity).list_public_paths())
        loses_sites = any(edit.after.count(file) < edit.before.count(file) for file in files for edit in edits)
        if loses_sites or identity == identity_without_sites:
            forget_web_sites(config.common, identity)


def _merge_saved_permissions(desired: DesiredState) -> ServicePermissions:
    permissions: ServicePermissions = {}
    for record in desired.undone:  # the oldest record wins
        permissions.update(record.metadata.permissions)
    return permissions


def _close_outdated_install_request(
    journal: Journal, desired: DesiredState, before: AgentConfig | None, after: AgentConfig | None
) -> None:
    """Keep `setup --retry` from repeating an undone command, or one whose service is gone or has changed."""
    request = journal.find_install_request()
    if request is None:
        return
    if before and after and not any(record.metadata.kind is CommandKind.INSTALL for record in desired.undone):
        changed = _list_service_certificates(before) - _list_service_certificates(after)
        if all(key != request.service_key for key, _ in changed):
            return
    journal.delete_install_request()


def _list_service_certificates(config: AgentConfig) -> set[tuple[str, str]]:
    """Return the key of each service and destination, with the identity of its certificate."""
    destinations = {
        (name, entry.identity) for name in config.destinations for entry in list_delivered_entries(config, name)
    }
    trust_exports = {(export.key, export.identity) for export in config.trust_exports}
    return destinations | trust_exports | {(service.key, service.identity) for service in list_local_services(config)}


def _restart_or_stop_agent(places: AgentInstallation, desired: DesiredState) -> None:
    """Restart the agent's service with the restored files, or stop the service if there are none."""
    if not places.has_systemd_service:
        return
    if any(path.parent.name == f"{AGENT_SERVICE}.service.d" for path in desired.agent_files):
        run_host_command(["systemctl", "daemon-reload"])
    if not places.config.exists() and not desired.undone[-1].metadata.was_enabled:
        run_host_command(["systemctl", "disable", "--quiet", AGENT_SERVICE])
    run_host_command(["systemctl", "restart" if places.config.exists() else "stop", AGENT_SERVICE])
