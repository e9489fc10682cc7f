"""The text of an alert, which a rule writes. active_alert.py makes the alert from this text and the problems."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.advice import AdviceStep, Steps, fill_argument, fill_arguments, format_advice
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles, get_runbook_entry, select_steps
from acme_manager.domain.text.sentences import append_error, format_as_sentence


class AlertText(msgspec.Struct, frozen=True, kw_only=True):
    """What an alert says about a group of problems, and where it links. `Alert` explains the fields.

    The severity, the outage time and the owner are no part of the text: they follow from the problems.
    """

    title: str
    detail: str = ""
    reason: str = ""
    steps: Steps = ()
    fixes: str = ""
    runbook_key: str = ""
    page: str = ""
    action: str = ""
    deleted: str = ""
    since: datetime | None = None
    until: datetime | None = None

    alert_key: str = ""  # the source of the alert's ID, if that is not the problems' `group_key`
    supersedes: str = ""
    repeated_at: datetime | None = None  # like `Problem.escalated_at`, but a later time ends no silence

    def with_advice(self, reason: str, steps: Steps) -> AlertText:
        """Return the text with a reason and steps, and with both as its `detail`."""
        detail = f"{reason} {format_advice(steps)}".strip()
        return replace(self, detail=detail, reason=reason, steps=steps)

    def with_arguments(self, arguments: Mapping[str, str]) -> AlertText:
        """Return the text with values in place of the placeholders in its commands, such as `CERTIFICATE`."""
        steps = fill_arguments(self.steps, arguments)
        detail, fixes = self.detail, self.fixes
        for template, step in zip(self.steps, steps, strict=True):
            detail = detail.replace(f"`{template.command}`", f"`{step.command}`")
            fixes = fixes.replace(f"`{template.command}`", f"`{step.command}`")
        return replace(self, steps=steps, detail=detail, fixes=fixes)

    def with_fixes(self, effect: str, lines: str, further_steps: Steps = ()) -> AlertText:
        """Return the text with one line for each failing place instead of the runbook's general advice."""
        fixes = f"{lines}\n{format_advice(further_steps)}".strip()
        steps = (*map(AdviceStep, lines.splitlines()), *further_steps)
        return replace(self, detail=f"{effect}\n\n{fixes}", fixes=fixes, reason=effect, steps=steps)


def build_runbook_text(
    runbook_key: str,
    *names: str,
    reason: str = "",
    page: str = "",
    case: str = "",
    for_owner: bool = False,
    defining_files: DefiningFiles = NO_FILES,
) -> AlertText:
    """Return the title and the advice of a runbook entry.

    `names` go into the title, and `reason` precedes the advice. `case` selects the advice of one of the entry's
    cases. With `for_owner`, the entry's advice for users is used, if it has any.
    """
    entry = get_runbook_entry(runbook_key)
    cause = format_as_sentence(reason)
    if cause and entry.summary:
        cause = append_error(entry.summary, cause)
    steps = select_steps(runbook_key, is_admin=not for_owner, case=case, defining_files=defining_files)
    if entry.argument and names:
        steps = fill_argument(steps, entry.argument, names[0])
    return AlertText(title=entry.format_title(*names), runbook_key=runbook_key, page=page).with_advice(cause, steps)
