"""The output and the questions that the install command and its undo share."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.common.cli.prompts import SettingPrompter, parse_yes_or_no
from acme_manager.common.errors import make_flag_error


def print_edit_diffs(edits: Sequence[ConfigFileEdit]) -> None:
    """Print the diff of each planned file edit."""
    for edit in edits:
        print(f"\n{edit.path}\n{edit.diff}", flush=True)  # flush before any output on stderr


def print_comparison(result: ComparisonResult) -> None:
    """Print what differs from the plan, and what is unknown."""
    if result.differences:
        print("\nOther differences after the change:", *result.differences, sep="\n  - ")
    if result.not_compared:
        print("\nNot compared:", *result.not_compared, sep="\n  - ")


def confirm(dialogue: SettingPrompter, question: str, *, assume_yes: bool) -> bool:
    """Return True if the user agrees. Without a terminal, only `-yes` agrees."""
    if assume_yes:
        return True
    if not dialogue.is_interactive:
        raise make_flag_error("-yes", f"is missing: add -yes to confirm without a terminal: {question}")
    return dialogue.ask_setting("-yes", question, parse_yes_or_no, default="yes")
