"""`setup --undo`: gives the host the state from before the most recent command, or from before all commands."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.agent.cli.setup_dialogue import (
    EXIT_NOT_SERVED,
    NOTHING_CHANGED,
    confirm_restoration,
    print_lines,
    print_plan,
    print_port_80_conflict,
)
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_pending import finish_pending_changes, report_confirmation
from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.apply.runner import apply_plan
from acme_manager.agent.setup.automatic.switch import turn_off
from acme_manager.agent.setup.desired.undo import UNDO_ALL_COMMAND, Undo
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AGENT_SERVICE, AgentInstallation
from acme_manager.agent.setup.installation.package import uninstall_agent_package
from acme_manager.agent.setup.installation.service_lookup import (
    describe_abandoned_destination,
    describe_abandoned_files,
)
from acme_manager.agent.setup.journal.changes import CommandKind, list_bindings
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.left_out import leaving_out
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.agent.setup.targets.trust import describe_abandoned_trust_files
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.domain.hosts.sites import SYNC_COMMAND


def undo_setups(places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags) -> int:
    """Undo after the user confirms, and return the exit code. Raises AcmeManagerError."""
    facts = HostFacts(places)
    is_repeated = has_unfinished_undo(places) and not flags.undo_all
    if is_repeated or (Journal(places).list_pending_changes() and not facts.changes):
        return finish_undo(places, is_dry_run=flags.dry_run)
    undo = Undo(facts, undoes_all=flags.undo_all, force=flags.force)
    plan = plan_host(facts, undo.desired_state)
    print_plan(plan)
    if flags.dry_run or not confirm_restoration(prompter, plan, "Undo the setup", assume_yes=flags.yes):
        print(NOTHING_CHANGED)
        return 0 if flags.dry_run else 1
    previous_config = facts.config
    folder = facts.common.certificate_dir or places.get_certificate_dir()
    undone_names = [name for binding in list_bindings(plan.desired.undone) for name in binding.names]
    with leaving_out(places, undone_names if places.has_automatic_sync else ()):
        result = apply_plan(facts, plan, print_lines)
    if not places.config.exists():
        turn_off(places, folder)
        Journal(places).save_undone_names(())
    elif undone_names and places.has_automatic_sync:
        print(f"\nAutomatic sync leaves the undone names out. To add such a name again, run `{SYNC_COMMAND} NAME`.")
    config = HostFacts(places).config
    print_port_80_conflict(result)
    if previous_config and config:
        print_lines(f"\n{notice}" for notice in _describe_abandoned_targets(previous_config, config))
    _print_agent_state(places, undo)
    if not result.confirmation.failures:
        _print_remaining_commands(undo)
    print_lines(f"\n{step}" for step in plan.renewals.manual_steps)
    if result.confirmation.failures:
        return report_confirmation(result.confirmation)
    if undo.uninstalls_package:
        uninstall_agent_package(places)
    return 0 if result.are_restored_services_verified else EXIT_NOT_SERVED


def has_unfinished_undo(places: AgentInstallation) -> bool:
    """Return True if an undo has changed the host, and still needs the server's confirmation."""
    return any(change.holds_back_undo for change in Journal(places).list_pending_changes())


def finish_undo(places: AgentInstallation, *, is_dry_run: bool) -> int:
    """Finish an undo that the server has not confirmed, and undo nothing else. Return the exit code."""
    confirmation = finish_pending_changes(places, is_dry_run=is_dry_run)
    if is_dry_run or confirmation.failures:
        return report_confirmation(confirmation)
    facts = HostFacts(places)
    if facts.changes:
        print("Nothing else was undone. Another `setup --undo` would undo the previous command.")
    elif facts.config_text is None and facts.was_package_installed_by_script:
        uninstall_agent_package(places)
    return 0


def _describe_abandoned_targets(before: AgentConfig, after: AgentConfig) -> Iterator[str]:
    folders = {export.folder for entry in before.certificates for export in entry.exports}
    folders -= {export.folder for entry in after.certificates for export in entry.exports}
    yield from map(describe_abandoned_files, sorted(folders))
    if after.common.certificate_dir:
        for identity in sorted(before.certificates_by_identity.keys() - after.certificates_by_identity.keys()):
            yield describe_abandoned_files(get_certificate_paths(after.common, identity).key.with_suffix(".*"))
    for export in before.trust_exports:
        if export.key not in after.trust_exports_by_key:
            yield describe_abandoned_trust_files(export)
    yield from map(describe_abandoned_destination, sorted(before.destinations.keys() - after.destinations.keys()))


def _print_agent_state(places: AgentInstallation, undo: Undo) -> None:
    if not undo.reverts_agent_files:
        print(f"\nThe agent's files in {places.config.parent} were kept, because they changed after the setup.")
        if places.has_systemd_service and not undo.remaining:
            print(f"To stop the agent, run `systemctl disable --now {AGENT_SERVICE}`.")
    elif places.config.exists():
        print("\nThe agent continues with its previous configuration.")
    else:
        agent_status = "The agent is stopped." if places.has_systemd_service else "Stop the agent or its cron job."
        print(
            f"\n{agent_status} Its certificates and keys remain, but are no longer renewed: remove "
            f"{places.get_certificate_dir()} if nothing uses them.\n"
            "If the server still lists this host, its status and alerts are outdated. Remove the host on the Hosts "
            "page of the web UI, or with `acme-manager host remove HOST`."
        )


def _print_remaining_commands(undo: Undo) -> None:
    if not undo.remaining:
        return
    record = undo.remaining[0]
    if record.metadata.kind is CommandKind.INSTALL:
        print(
            f"Only the most recent setup was undone. This host is still set up for {record.metadata.name}. To undo "
            f"that setup too, run this command again. To undo every setup, run `{UNDO_ALL_COMMAND}`."
        )
    else:
        print(f"Running this command again would undo {undo.describe(record)}")
        print(f"To undo every setup, run `{UNDO_ALL_COMMAND}`.")
