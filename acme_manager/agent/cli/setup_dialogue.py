"""The output and the questions that all setup commands share."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.setup.apply.model import HostResult, Unlock
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.obtain.results import describe_port_80_conflict
from acme_manager.agent.setup.plan.description import describe_plan
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.common.cli.prompts import SettingPrompter, parse_yes_or_no
from acme_manager.common.errors import Conflict, make_flag_error
from acme_manager.domain.access.invitation_code import InvitationCode

if TYPE_CHECKING:
    from acme_manager.agent.cli.setup_flags import SetupFlags
EXIT_NOT_SERVED = 3
RETRY_COMMAND = "sudo acme-manager-client setup --retry"
NO_SERVICE_NOTICE = (
    "The agent has no service here. For renewals, run `acme-manager-client --client.once` hourly as root."
)
NOTHING_CHANGED = "Nothing was changed."
PLAN_NOT_APPLIED = "The plan was not applied."  # for a command that may have made changes before its question
_RELOCK_TIMEOUT_SECONDS = 1800.0  # outlasts the orders of another command
_AUTOMATIC_RUN_TIMEOUT_SECONDS = 300.0  # each reload of a web server starts a run, for which a command waits
_ENROLLMENT_TOKEN_VARIABLE = "ACME_MANAGER_CODE"  # noqa: S105 not a secret


@contextmanager
def lock_setup(places: AgentInstallation, *, is_dry_run: bool) -> Iterator[Unlock]:
    """Keep other commands out during the block. A dry run takes no lock, because the lock creates a folder."""
    journal = Journal(places)
    with ExitStack() as held:

        @contextmanager
        def unlock() -> Iterator[None]:
            held.close()
            yield
            held.enter_context(journal.lock(_RELOCK_TIMEOUT_SECONDS))

        if not is_dry_run:
            try:
                held.enter_context(journal.lock())
            except Conflict:
                if not places.has_automatic_sync:
                    raise
                print("Waiting for automatic sync, or for another command on this host...", file=sys.stderr)
                held.enter_context(journal.lock(_AUTOMATIC_RUN_TIMEOUT_SECONDS))
        yield unlock


def print_lines(lines: Iterable[str]) -> None:
    """Print lines at once, so that they precede any later output on stderr."""
    for line in lines:
        print(line, flush=True)


def print_plan(plan: HostPlan) -> None:
    """Print a plan, and raise its first refusal."""
    print_lines(describe_plan(plan))
    if plan.refusals:
        raise plan.refusals[0]


def print_agent_problems(problems: Sequence[str]) -> None:
    """Print what the agent's last run has found."""
    if problems:
        print_lines(["\nThe agent also reported these problems on this host:", *problems])


def print_port_80_conflict(result: HostResult) -> None:
    """Print a warning if the relay has left port 80 to another ACME client."""
    if result.port_80_competitors:
        print(f"Warning for each other migrated certificate: {describe_port_80_conflict(result.port_80_competitors)}")


def confirm(dialogue: SettingPrompter, question: str, *, assume_yes: bool) -> bool:
    """Return True if the user agrees. Without a terminal, only `--yes` agrees."""
    if assume_yes:
        return True
    if not dialogue.is_interactive:
        raise make_flag_error("--yes", f"is missing: add --yes to confirm without a terminal: {question}")
    return dialogue.ask_setting("--yes", question, parse_yes_or_no, default="yes")


def confirm_restoration(prompter: SettingPrompter, plan: HostPlan, action: str, *, assume_yes: bool) -> bool:
    """Return True if the user agrees. Raises Conflict if only `--yes` accepts certificates that clients reject."""
    if plan.desired.force or not plan.restoration.rejections:
        return confirm(prompter, f"{action}?", assume_yes=assume_yes)
    if assume_yes or not prompter.is_interactive:
        raise Conflict(
            "nothing was changed, because clients would reject the listed sites. Give these sites valid "
            "certificates, or add --force. To remove the agent's package, you don't need to restore the sites"
        )
    return prompter.ask_setting("--force", f"{action} anyway?", parse_yes_or_no, default="no")


def ask_for_server(dialogue: SettingPrompter, flags: SetupFlags) -> tuple[str, str]:
    """Return the server's URL and the enrollment token. Raises ConfigInvalid."""
    url = dialogue.ask_setting("--server", "URL of the ACME Manager server", str, answer=flags.server).rstrip("/")
    enrollment_token = dialogue.ask_setting(
        _ENROLLMENT_TOKEN_VARIABLE, "Enrollment token from the install command in the web UI", InvitationCode.parse
    )
    return url, enrollment_token.text


def build_agent_tls_flags(flags: SetupFlags, places: AgentInstallation) -> AgentFlags:
    """Return the agent's TLS flags. Without a client certificate in `flags`, use the service's client certificate."""
    certificate = flags.client_cert_file
    key = flags.client_key_file
    if not (certificate or key):
        certificate, key = places.read_client_certificate_paths()
    if certificate:
        certificate = str(Path(certificate).absolute())
    if key:
        key = str(Path(key).absolute())
    return AgentFlags(tls_pinned_key=flags.pinned_key, client_cert_file=certificate, client_key_file=key)
