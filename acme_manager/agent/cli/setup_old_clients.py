"""`setup --stop-old-client`: stops the renewals of the certificates that the agent's certificates have replaced."""

from __future__ import annotations

from acme_manager.agent.cli.setup_dialogue import EXIT_NOT_SERVED, NOTHING_CHANGED, confirm, print_lines, print_plan
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.setup.apply.runner import apply_plan
from acme_manager.agent.setup.desired.old_clients import build_state_without_old_renewals
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.references import SEARCHED_PLACES
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.domain.hosts.migration import STOP_OLD_CLIENT_COMMAND


def stop_old_clients(places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags) -> int:
    """Stop the renewals after the user confirms, and return the exit code. Raises AcmeManagerError."""
    print("Searching for services that use the certificates of other ACME clients...", flush=True)
    facts = HostFacts(places)
    plan = plan_host(facts, build_state_without_old_renewals(facts))
    stops = plan.renewals.stops
    if not stops.stops:
        print("Nothing to stop: certbot, acme.sh and lego renew no certificate for a name of the agent's certificates.")
        if plan.is_empty:
            return 0
    print_plan(plan)
    print(f"\nSearched: the local ports, {', '.join(SEARCHED_PLACES)}. Copies on other machines can't be found.")
    if flags.dry_run or plan.is_empty:
        print(NOTHING_CHANGED)
    elif confirm(prompter, "Make the listed changes?", assume_yes=flags.yes):
        apply_plan(facts, plan, print_lines)
        if stops.automatic_stops:
            print("To resume the renewals, run `sudo acme-manager-client setup --undo`.")
        if not stops.is_applied:
            return EXIT_NOT_SERVED
    else:
        print(NOTHING_CHANGED)
        return 1
    if any(stop.needs_user for stop in stops.stops):
        print(f"Some renewals continue. Follow the advice above. Then run `{STOP_OLD_CLIENT_COMMAND}` again.")
        return EXIT_NOT_SERVED
    return 0
