"""Builds alerts from the entries of the runbook."""

from __future__ import annotations

from typing import Any

from acme_manager.domain.alerts.advice import fill_argument
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles, get_runbook_entry, select_steps
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.text.sentences import append_error, format_as_sentence


def build_runbook_alert(
    key: str,
    runbook_key: str,
    *names: str,
    reason: object = "",
    severity: Severity = Severity.WARN,
    for_owner: bool = False,
    defining_files: DefiningFiles = NO_FILES,
    **alert_fields: Any,
) -> Alert:
    """Return an alert with the title and advice of a runbook entry.

    `names` go into the title, and `reason` precedes the advice. With `for_owner`, the entry's advice for users is used,
    if it has any.
    """
    entry = get_runbook_entry(runbook_key)
    cause = format_as_sentence(reason)
    if cause and entry.summary:
        cause = append_error(entry.summary, cause)
    steps = select_steps(runbook_key, is_admin=not for_owner, defining_files=defining_files)
    if entry.argument and names:
        steps = fill_argument(steps, entry.argument, names[0])
    title = entry.format_title(*names)
    alert = Alert(key=key, severity=severity, title=title, runbook_key=runbook_key, **alert_fields)
    return alert.with_advice(cause, steps)
