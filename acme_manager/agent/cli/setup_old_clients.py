"""`setup --stop-old-client`: stops the renewals of the certificates that the agent's certificates have replaced."""

from __future__ import annotations

from acme_manager.agent.cli.setup_dialogue import confirm, print_lines
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_session import EXIT_NOT_SERVED
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.inventory.references import SEARCHED_PLACES
from acme_manager.agent.setup.old_clients import plan_stop_of_replaced_certificates
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.domain.hosts.migration import STOP_OLD_CLIENT_COMMAND


def stop_old_clients(places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags) -> int:
    """Stop the renewals after the user confirms, and return the exit code. Raises AcmeManagerError."""
    print("Searching for services that use the certificates of other ACME clients...", flush=True)
    plan = plan_stop_of_replaced_certificates(places)
    if not plan.stops:
        print("Nothing to stop: certbot, acme.sh and lego renew no certificate for a name of the agent's certificates.")
        return 0
    print_lines(plan.describe())
    print(f"\nSearched: the local ports, {', '.join(SEARCHED_PLACES)}. Copies on other machines can't be found.")
    if flags.dry_run or not plan.automatic_stops:
        print("Nothing was changed.")
    elif confirm(prompter, "Stop certbot's renewals as listed?", assume_yes=flags.yes):
        print_lines(plan.apply(places))
        print("To resume the renewals, run `sudo acme-manager-client setup --undo`.", flush=True)
        HostEnroller.for_enrolled_host(places).run_agent_once()  # reports the change to the server
        if not plan.is_applied:
            return EXIT_NOT_SERVED
    else:
        print("Nothing was changed.")
        return 1
    if any(stop.needs_user for stop in plan.stops):
        print(f"Some renewals continue. Follow the advice above. Then run `{STOP_OLD_CLIENT_COMMAND}` again.")
        return EXIT_NOT_SERVED
    return 0
