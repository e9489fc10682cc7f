"""Describes what a run would do, including the revocations that are not steps of its plan."""

from __future__ import annotations

from acme_manager.agent.context import RunContext
from acme_manager.agent.run.plan.model import FailedServerQuery, PlannedStep, StepAction
from acme_manager.agent.run.prepared_run import PreparedRun

_DEFERRED_REVOCATION_REASON = "the replaced version is revoked once the new version is served (revoke_on_update)"


async def list_planned_changes(prepared: PreparedRun) -> list[dict[str, str]]:
    """Return the rows that `--dry-run` prints, each with an action, a certificate and a reason."""
    common = prepared.context.common
    rows = [
        {
            "action": str(step.action),
            "certificate": step.identity,
            "reason": await _describe_step(step, prepared.context),
        }
        for step in prepared.steps
    ]
    if common.revoke_on_update and not isinstance(prepared.plan_input.server, FailedServerQuery):
        rows += [
            {"action": "revoke", "certificate": identity, "reason": _DEFERRED_REVOCATION_REASON}
            for identity, entry in prepared.plan_input.record.items()
            if entry.fingerprint_to_revoke
            and entry.fingerprint_to_revoke != entry.fingerprint
            and not prepared.context.config.only_installs(identity)
        ]
    return rows


async def _describe_step(step: PlannedStep, context: RunContext) -> str:
    """Return a step's reason, followed by the consequences that can't be undone."""
    parts = [step.reason]
    common = context.common
    deleted = step.server_certificate if step.action is StepAction.DELETE else None
    if deleted is not None and await context.deletion_revokes(deleted):
        cause = "revoke_on_delete" if common.revoke_on_delete else "it can log in as a client"
        parts.append(f"the certificate is also revoked ({cause})")
    if step.action is StepAction.REISSUE:
        if step.new_key and not common.certificate_keyfile_no_generate:
            parts.append("the key is replaced")
        if common.revoke_on_update and not step.revocation_skip_reason:
            parts.append("the old certificate is revoked (revoke_on_update)")
    return "; ".join(parts)
