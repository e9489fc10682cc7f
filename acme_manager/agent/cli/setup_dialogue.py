"""The output and the questions that the install command and its undo share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.common.cli.prompts import SettingPrompter, parse_yes_or_no
from acme_manager.common.errors import make_flag_error


def describe_edits(edits: Sequence[ConfigFileEdit]) -> Sequence[str]:
    """Return the diff of each planned file edit."""
    return [f"\n{edit.path}\n{edit.diff}" for edit in edits]


def describe_comparison(result: ComparisonResult) -> Iterator[str]:
    """Yield what differs from the plan, and what is unknown."""
    if result.differences:
        yield "\n  - ".join(["\nOther differences after the change:", *result.differences])
    if result.not_compared:
        yield "\n  - ".join(["\nNot compared:", *result.not_compared])


def print_lines(lines: Iterable[str]) -> None:
    """Print lines at once, so that they precede any later output on stderr."""
    for line in lines:
        print(line, flush=True)


def confirm(dialogue: SettingPrompter, question: str, *, assume_yes: bool) -> bool:
    """Return True if the user agrees. Without a terminal, only `--yes` agrees."""
    if assume_yes:
        return True
    if not dialogue.is_interactive:
        raise make_flag_error("--yes", f"is missing: add --yes to confirm without a terminal: {question}")
    return dialogue.ask_setting("--yes", question, parse_yes_or_no, default="yes")
