"""Shows a plan and its outcomes, as text and as JSON."""

from __future__ import annotations

import sys
import textwrap
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from acme_manager.admin_cli.declarative.changes import Change, Plan
from acme_manager.admin_cli.declarative.execution import Outcome
from acme_manager.admin_cli.local_io.output import Color, print_json, print_line, print_note
from acme_manager.admin_cli.messages.errors import ExitCode
from acme_manager.admin_cli.messages.text import escape_control_characters, format_count, format_value
from acme_manager.admin_cli.resources.impact import describe_impact, is_noteworthy
from acme_manager.common.portable.object_ids import strip_default_owner

_SYMBOL_BY_ACTION = {"create": "+", "rename": ">", "update": "~", "replace": "!", "delete": "-"}
_COLOR_BY_ACTION: dict[str, Color] = {
    "create": "green",
    "rename": "yellow",
    "update": "yellow",
    "replace": "yellow",
    "delete": "red",
}
_PAST_TENSE_BY_ACTION = {
    "create": "Created",
    "rename": "Renamed",
    "update": "Updated",
    "replace": "Replaced",
    "delete": "Deleted",
}
_HEADING_BY_STATUS = {
    "failed": "Failed",
    "pending": "Waiting for approval",
    "waiting": "Waiting for its host",
    "skipped": "Skipped",
}
_MAX_LISTED_UNDECLARED = 10


def print_plan(plan: Plan, print_text: Callable[[str, Color | None], None] = print_line) -> None:
    """Print each change with its fields, and a summary."""
    for change in plan.changes:
        note = f" ({escape_control_characters(change.note)})" if change.note else ""
        print_text(f"{_SYMBOL_BY_ACTION[change.action]} {_describe(change)}{note}", _COLOR_BY_ACTION[change.action])
        for line in _format_field_changes(change):
            print_text(f"    {line}", None)
        if change.impact and (is_noteworthy(change.impact) or change.impact.get("usage_unknown")):
            for line in describe_impact(change.impact):
                print_text(f"    {escape_control_characters(line)}", "red")
    counts = Counter(change.action for change in plan.changes)
    summary = ", ".join(f"{count} to {action}" for action, count in sorted(counts.items(), key=_order_by_action))
    print_text(f"\nPlan: {summary}." if plan.changes else "No changes.", None)
    if plan.undeclared:
        names = [
            f"{kind.noun} {format_value(strip_default_owner(name))}"
            for kind, name in plan.undeclared[:_MAX_LISTED_UNDECLARED]
        ]
        if len(plan.undeclared) > len(names):
            names.append(f"and {len(plan.undeclared) - len(names)} more")
        print_note(f"Not declared, and left on the server: {', '.join(names)}.")


def _order_by_action(action_and_count: tuple[str, int]) -> int:
    return list(_SYMBOL_BY_ACTION).index(action_and_count[0])


def _describe(change: Change) -> str:
    names = " to ".join(strip_default_owner(name) for name in (change.old_name, change.name) if name)
    return f"{change.kind.noun} {escape_control_characters(names)}"


def _format_field_changes(change: Change) -> Iterator[str]:
    for key in change.changed_keys:
        new_value = _format_setting(change.settings[key])
        if change.existing is not None:
            yield f"{key}: {_format_setting(change.existing.settings[key])} -> {new_value}"
        elif key not in {"owner", "name"}:  # these are in the heading
            yield f"{key}: {new_value}"


def _format_setting(value: object) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return format_value(value) if value else "(none)"


def plan_to_json(plan: Plan, outcomes: Sequence[Outcome] | None = None) -> dict[str, Any]:
    """Return a plan as a JSON document. With `outcomes`, each change has its status."""
    outcome_by_change = {id(outcome.change): outcome for outcome in outcomes or ()}
    changes = []
    for change in plan.changes:
        document = change_to_json(change)
        if outcomes is not None:
            document |= _outcome_to_json(outcome_by_change.get(id(change)))
        changes.append(document)
    return {"changes": changes, "undeclared": [{"kind": kind.noun, "name": name} for kind, name in plan.undeclared]}


def change_to_json(change: Change) -> dict[str, Any]:
    """Return a change as a JSON object."""
    old_settings = change.existing.settings if change.existing else {}
    return {
        "action": change.action,
        "kind": change.kind.noun,
        "name": change.name,
        "old_name": change.old_name,
        "fields": {key: {"old": old_settings.get(key), "new": change.settings[key]} for key in change.changed_keys},
        "note": change.note,
        "impact": change.impact,
    }


def _outcome_to_json(outcome: Outcome | None) -> dict[str, Any]:
    if outcome is None:
        return {"status": "unknown", "message": "the command was interrupted", "token": "", "token_file": ""}
    return {
        "status": outcome.status,
        "message": outcome.message,
        "token": outcome.secret,
        "token_file": str(outcome.secret_file or ""),
    }


class OutcomeReport:
    """Collects the outcomes of a plan. Text is printed at once, and JSON at the end."""

    def __init__(self, plan: Plan, *, as_json: bool) -> None:
        self._plan = plan
        self._as_json = as_json
        self.outcomes: list[Outcome] = []

    def add_outcome(self, outcome: Outcome) -> None:
        """Record an outcome, and show it. Failures go to standard error."""
        self.outcomes.append(outcome)
        change = outcome.change
        if outcome.status != "applied":
            heading = f"{_HEADING_BY_STATUS[outcome.status]}: {change.action} {_describe(change)}"
            color: Color = "red" if outcome.status == "failed" else "yellow"
            print_note(f"{heading}\n{textwrap.indent(outcome.message, '    ')}", color)
            return
        if self._as_json:
            return
        line = f"{_PAST_TENSE_BY_ACTION[change.action]} {_describe(change)}."
        if outcome.secret_file:
            line += f" Its secret is in {outcome.secret_file}."
        if outcome.secret:
            line += f" Save its secret, which is shown only now:\n\n    {outcome.secret}\n"
        _print_without_losing_secrets(lambda: print_line(line), [outcome])

    def print_json_result(self) -> None:
        """Print the outcomes so far as one JSON document."""
        _print_without_losing_secrets(lambda: print_json(plan_to_json(self._plan, self.outcomes)), self.outcomes)

    def summarize(self) -> int:
        """Print how many changes are left, if any, and return the exit code."""
        remaining = [outcome for outcome in self.outcomes if outcome.status != "applied"]
        if not remaining:
            return ExitCode.SUCCESS
        print_note(
            f"{len(remaining)} of {format_count(len(self.outcomes), 'change')} not applied. Resolve the causes above, "
            "then run the command again."
        )
        exit_codes = {outcome.exit_code for outcome in remaining if outcome.status != "skipped"}
        if ExitCode.NO_ACCESS in exit_codes:
            return ExitCode.NO_ACCESS
        if exit_codes == {ExitCode.NEEDS_ATTENTION}:  # only edits that wait for their hosts
            return ExitCode.NEEDS_ATTENTION
        return ExitCode.APPROVAL_PENDING if exit_codes == {ExitCode.APPROVAL_PENDING} else ExitCode.FAILED


def _print_without_losing_secrets(print_result: Callable[[], None], outcomes: Sequence[Outcome]) -> None:
    """Print a result. If standard output is closed or full, print the secrets to standard error instead."""
    is_printed = False
    try:
        print_result()
        is_printed = sys.stdout is not None
    finally:
        for outcome in outcomes:
            if outcome.secret and not is_printed:
                print_note(f"The secret of the {_describe(outcome.change)} is: {outcome.secret}")
