"""`acme-manager-client service remove`: removes one service or destination, and leaves the others as they are."""

from __future__ import annotations

from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.setup_dialogue import (
    NOTHING_CHANGED,
    confirm_restoration,
    lock_setup,
    print_agent_problems,
    print_lines,
    print_plan,
    print_port_80_conflict,
)
from acme_manager.agent.cli.setup_pending import finish_pending_changes, report_confirmation
from acme_manager.agent.setup.apply.runner import apply_plan
from acme_manager.agent.setup.desired.removal import build_state_without_service, describe_service_removal
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.service_lookup import describe_unused_certificates
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.common.cli.prompts import SettingPrompter


def remove_service(places: AgentInstallation, name: str, flags: ServiceRemoveFlags) -> int:
    """Remove a service or destination after the user confirms, and return the exit code. Raises AcmeManagerError."""
    with lock_setup(places, is_dry_run=flags.dry_run):
        if any(
            change.description == describe_service_removal(name) for change in Journal(places).list_pending_changes()
        ):
            return report_confirmation(finish_pending_changes(places, is_dry_run=flags.dry_run))
        return _remove_service(places, name, flags)


def _remove_service(places: AgentInstallation, name: str, flags: ServiceRemoveFlags) -> int:
    previous_config = places.load_config(pull_only=False)
    facts = HostFacts(places)
    plan = plan_host(facts, build_state_without_service(facts, name, force=flags.force))
    print_plan(plan)
    if flags.dry_run or not confirm_restoration(SettingPrompter(), plan, f"Remove {name}", assume_yes=flags.yes):
        print(NOTHING_CHANGED)
        return 0 if flags.dry_run else 1
    result = apply_plan(facts, plan, print_lines)
    print_port_80_conflict(result)
    print(f"\n{name} was removed from this host." if result.confirmation.failures else f"\n{name} was removed.")
    print_lines(describe_unused_certificates(previous_config, places.load_config(pull_only=False)))
    print_agent_problems(result.agent_problems)
    return report_confirmation(result.confirmation)
