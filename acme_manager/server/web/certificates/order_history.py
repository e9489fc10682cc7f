"""Prepares the recent orders of a certificate, and their steps, for templates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import attempt_from_json
from acme_manager.domain.times import parse_timestamp
from acme_manager.server.services.activity.attempts import DELETED, FAILED, INTERRUPTED, ISSUED, REMOVED, RUNNING

_ISSUANCE_STEPS = (
    IssuanceStep.ORDERED,
    IssuanceStep.PRESENTED,
    IssuanceStep.VALIDATED,
    IssuanceStep.FINALIZED,
    IssuanceStep.ISSUED,
    IssuanceStep.STORED,
)
_CANCELLABLE_STEPS = {IssuanceStep.ORDERED, IssuanceStep.PRESENTED, IssuanceStep.VALIDATED}
_OUTCOME_BADGES = {
    RUNNING: (Severity.BUSY, "In progress"),
    ISSUED: (Severity.GOOD, "Issued"),
    DELETED: (Severity.GOOD, "Revoked and deleted"),
    FAILED: (Severity.BAD, "Failed"),
    INTERRUPTED: (Severity.WARN, "Interrupted"),
    REMOVED: (Severity.WARN, "Removed from storage"),
}


def format_attempt_for_template(record: Mapping[str, Any], now: datetime) -> dict[str, Any]:
    """Return a stored attempt (services/activity/attempts.py) with the derived fields that templates need."""
    outcome = str(record.get("outcome", ""))
    began = parse_timestamp(record.get("began"))
    if outcome == RUNNING and began is not None and not attempt_from_json(record).is_in_progress(now):
        outcome = INTERRUPTED
    severity, label = _OUTCOME_BADGES.get(outcome, (Severity.WARN, outcome))
    completed_at = {str(step.get("step")): parse_timestamp(step.get("at")) for step in record.get("steps", ())}
    steps = [] if record.get("csr_wait") else build_issuance_progress_steps(outcome, completed_at)
    return {
        **dict.fromkeys(("reason", "issuer", "error", "retry_error", "problem", "records"), ""),
        "dns_wait_seconds": 0,
        "csr_wait": None,
        **record,
        "severity": severity,
        "label": label,
        "running": outcome == RUNNING,
        "cancellable": record.get("outcome") == RUNNING and completed_at.keys() <= _CANCELLABLE_STEPS,
        "failed": outcome in {FAILED, INTERRUPTED},
        "began": began,
        "ended": parse_timestamp(record.get("ended")),
        "steps": _add_step_durations(steps, parse_timestamp(record.get("csr_received_at")) or began),
    }


def _add_step_durations(steps: Sequence[Mapping[str, Any]], began: datetime | None) -> list[dict[str, Any]]:
    """Return the steps with `seconds`, the time since the previous completed step; 0 if that is unknown."""
    timed_steps = []
    previous_at = began
    for step in steps:
        seconds = (step["at"] - previous_at).total_seconds() if step["at"] and previous_at else 0
        timed_steps.append({**step, "seconds": seconds})
        previous_at = step["at"] or previous_at
    return timed_steps


def build_issuance_progress_steps(outcome: str, completed_at: Mapping[str, datetime | None]) -> list[dict[str, Any]]:
    """Return an attempt's steps, each with its state: `done` (with the time), `now`, `failed` or empty.

    A step with an empty state is still to come, or was skipped because the CA had validated the names before.
    """
    expected_steps = [step for step in _ISSUANCE_STEPS if outcome not in {DELETED, REMOVED} or step in completed_at]
    next_index = max((number for number, step in enumerate(expected_steps, 1) if step in completed_at), default=0)
    next_state = {RUNNING: "now", FAILED: "failed", INTERRUPTED: "failed"}.get(outcome, "")
    rows: list[dict[str, Any]] = []
    for index, step in enumerate(expected_steps):
        state = ""
        if step in completed_at:
            state = "done"
        elif index == next_index:
            state = next_state
        label = "challenge presented" if step is IssuanceStep.PRESENTED else step.value
        rows.append({"label": label, "state": state, "at": completed_at.get(step)})
    if IssuanceStep.REVOKED in completed_at:
        label = "old certificate revoked" if expected_steps else "revoked"
        rows.append({"label": label, "state": "done", "at": completed_at[IssuanceStep.REVOKED]})
    return rows
