"""Combines the steps for all certificates into the plan of a run."""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.agent.planning.certificates import (
    guard_against_config_mistakes,
    plan_configured_certificate,
    plan_fetch_if_renewed,
    plan_imported_certificate,
    plan_pull_only_steps,
    plan_restore_if_key_stored,
)
from acme_manager.agent.planning.deletions import (
    NO_LONGER_ON_SERVER_REASON,
    plan_unconfigured_certificates,
    plan_unused_file_removals,
)
from acme_manager.agent.planning.model import (
    CertificatePlanInput,
    FailedServerQuery,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.agent.planning.safety_checks import (
    block_if_files_in_use,
    block_if_other_host_affected,
    block_if_rolled_back,
)

_ACTION_ORDER = list(StepAction)


def plan_steps(plan_input: PlanInput) -> list[PlannedStep]:
    """Return the steps of a run: creations before deletions, `KEEP` where there is nothing to do."""
    steps = [block_if_rolled_back(plan_input, step) for step in draft_steps(plan_input)]
    steps = [block_if_files_in_use(plan_input, block_if_other_host_affected(plan_input, step)) for step in steps]
    # In pull-only mode, unused files stay until the next cleanup.
    return [
        step for step in steps if step.action is not StepAction.REMOVE or plan_input.cleanup or not plan_input.pull_only
    ]


def draft_steps(plan_input: PlanInput) -> list[PlannedStep]:
    """Return the steps of a run before the checks for other hosts, services and rollbacks."""
    server = plan_input.server
    configured = plan_input.config.certificates_by_identity
    if isinstance(server, FailedServerQuery):
        identities = plan_input.disk if plan_input.pull_only else dict.fromkeys([*configured, *plan_input.record])
        reason = f"the server's certificates could not be fetched: {server.reason}"
        return [CertificatePlanInput(identity=identity).make_keep_step(reason) for identity in identities]
    if plan_input.pull_only:
        steps = plan_pull_only_steps(plan_input, server)
    else:
        steps = []
        for subject in map(plan_input.for_certificate, configured):
            drafted = (
                plan_imported_certificate(plan_input, subject)
                or plan_restore_if_key_stored(plan_input, subject)
                or plan_fetch_if_renewed(plan_input, subject)
                or plan_configured_certificate(plan_input, subject)
            )
            steps.append(guard_against_config_mistakes(plan_input, drafted))
        steps = sorted(
            [*steps, *plan_unconfigured_certificates(plan_input, server)],
            key=lambda step: _ACTION_ORDER.index(step.action),
        )
    if plan_input.cleanup and (plan_input.pull_only or configured):
        steps += plan_unused_file_removals(plan_input, server, steps)
    elif plan_input.pull_only:  # files of certificates that the server no longer has: warn if they are still in use
        orphaned = (
            identity
            for identity in plan_input.record
            if not (identity in configured or identity in server or plan_input.find_other_config_listing(identity))
        )
        steps += [
            plan_input.for_certificate(identity).make_step(StepAction.REMOVE, NO_LONGER_ON_SERVER_REASON)
            for identity in orphaned
        ]
    return [_retry_failed_backup(plan_input, step) for step in steps]


def _retry_failed_backup(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Return the step, or a `FETCH` step if the certificate is up to date but its backup is outstanding."""
    entry = plan_input.record.get(step.identity)
    up_to_date = step.action is StepAction.KEEP and not step.blocked
    if not (
        plan_input.backup_enabled
        and up_to_date
        and step.configured
        and step.server_certificate
        and entry
        and entry.unsaved
    ):
        return step
    return replace(step, action=StepAction.FETCH, reason="the certificate has not been backed up yet")
