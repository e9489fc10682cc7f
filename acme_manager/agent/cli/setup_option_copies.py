"""`setup --copy-tls-options`: switches the sites that already have the agent's certificates to copied TLS options."""

from __future__ import annotations

from acme_manager.agent.cli.setup_dialogue import EXIT_NOT_SERVED, NOTHING_CHANGED, confirm, print_lines
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.plan.description import describe_edits
from acme_manager.agent.setup.sites.tls_options import apply_tls_option_copies, plan_tls_option_copies
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.common.cli.prompts import SettingPrompter


def copy_tls_options(places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags) -> int:
    """Change the web servers after the user confirms, and return the exit code. Raises AcmeManagerError."""
    changes = plan_tls_option_copies(places)
    warnings = [warning for change in changes.values() for warning in change.warnings]
    changes = {name: change for name, change in changes.items() if change.edits}
    print_lines([*describe_edits([edit for change in changes.values() for edit in change.edits]), *warnings])
    if changes:
        server_names = " and ".join(WEB_SERVERS[name].kind.name for name in changes)
        question = f"Apply these changes and reload {server_names}?"
        if flags.dry_run or not confirm(prompter, question, assume_yes=flags.yes):
            print(NOTHING_CHANGED)
            return 0 if flags.dry_run else 1
        for name, change in changes.items():
            print_lines(apply_tls_option_copies(places, name, change))
        HostEnroller.for_enrolled_host(places).run_agent_once()  # ends the warning, also on the server
    if warnings:
        return EXIT_NOT_SERVED
    print("\nNo site with a certificate of the agent needs TLS options from another ACME client's folder.")
    return 0
