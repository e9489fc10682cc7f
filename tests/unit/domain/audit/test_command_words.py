"""The words of a command find that command's entries in the audit log."""

from __future__ import annotations

from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.domain.audit.command_words import expand_action_filter
from tests.unit.admin_cli.cli import list_commands

COMMANDS_WITHOUT_OWN_ACTION = {
    # Read-only or local.
    "audit verify",
    "cluster preview-cleanup",
    "completion",
    "context delete",
    "context use",
    "diff",
    "export",
    "get-started",
    "health",
    "help",
    "host upgrade",
    "issuer download",
    "operation wait",
    "report compliance",
    "report inventory",
    "schema",
    "search",
    "status",
    "team review",
    "token review",
    "validate",
    "version",
    "whoami",
    # Recorded with the actions of other commands.
    "apply",
}


def test_words_of_every_audited_command_match_an_action():
    unmatched = {
        name
        for name, command in list_commands()
        if not command.name.startswith(("list", "show"))
        and not any(f"{action}.".startswith(expand_action_filter(name)) for action in AUDIT_ACTIONS)
    }
    assert unmatched == COMMANDS_WITHOUT_OWN_ACTION, (
        "add the command to domain/audit/command_words.py, or to COMMANDS_WITHOUT_OWN_ACTION if it changes nothing"
    )
