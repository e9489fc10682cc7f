"""Finishes or discards the removals and undos that the server has not confirmed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from acme_manager.agent.cli.setup_dialogue import EXIT_NOT_SERVED, NOTHING_CHANGED, RETRY_COMMAND, confirm, print_lines
from acme_manager.agent.setup.apply.confirmation import (
    confirm_pending_changes,
    describe_discarding,
    discard_pending_changes,
)
from acme_manager.agent.setup.apply.model import Confirmation, Unlock
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import Conflict

if TYPE_CHECKING:
    from acme_manager.agent.cli.setup_flags import SetupFlags
PENDING_ADVICE = (
    f"To finish, fix the cause, and run `{RETRY_COMMAND}`. If the server is gone or will never confirm, run "
    "`sudo acme-manager-client setup --discard-pending`."
)


def finish_pending_changes(places: AgentInstallation, *, is_dry_run: bool) -> Confirmation:
    """Have the server confirm the changes of earlier commands, and print the progress. Raises OSError."""
    changes = Journal(places).list_pending_changes()
    if is_dry_run:
        print_lines(f"The command would first finish {change.title} on the server." for change in changes)
        return Confirmation()
    print_lines(f"Finishing {change.title} on the server..." for change in changes)
    confirmation = confirm_pending_changes(places, print_lines)
    if changes and not confirmation.failures:
        print("\nNo change is pending any more.")
    return confirmation


def require_finished_changes(places: AgentInstallation, *, is_dry_run: bool) -> bool:
    """Finish the pending changes, and return True if there were any. Raises Conflict if a change stays pending.

    A command that gets certificates must not go on then, because the pending requests could later take them away.
    """
    has_pending_changes = bool(Journal(places).list_pending_changes())
    failures = finish_pending_changes(places, is_dry_run=is_dry_run).failures
    if failures:
        raise Conflict("\n".join([*failures, PENDING_ADVICE]))
    return has_pending_changes


@contextmanager
def waiting_for_person(places: AgentInstallation, unlock: Unlock) -> Iterator[None]:
    """Let other commands run during the block, and finish the changes that they leave pending. Raises Conflict."""
    with unlock():
        yield
    require_finished_changes(places, is_dry_run=False)


def report_confirmation(confirmation: Confirmation) -> int:
    """Print the changes that stay pending, and return the exit code."""
    if not confirmation.failures:
        return 0
    print_lines(["", *confirmation.failures, PENDING_ADVICE])
    return EXIT_NOT_SERVED


def discard_pending(places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags) -> int:
    """Run `setup --discard-pending`, and return the exit code. Raises AcmeManagerError."""
    changes = Journal(places).list_pending_changes()
    if not changes:
        print("No removal or undo is pending.")
        return 0
    print_lines(describe_discarding(HostFacts(places), changes))
    if flags.dry_run or not confirm(prompter, "Stop asking the server to confirm?", assume_yes=flags.yes):
        print(NOTHING_CHANGED)
        return 0 if flags.dry_run else 1
    discard_pending_changes(places)
    print("\nNo change is pending any more.")
    return 0
