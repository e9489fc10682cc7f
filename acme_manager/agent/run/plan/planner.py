"""Combines the steps for all certificates into the plan of a run."""

from __future__ import annotations

from itertools import filterfalse

from msgspec.structs import replace

from acme_manager.agent.run.plan.certificates import (
    guard_against_config_mistakes,
    plan_configured_certificate,
    plan_fetch_if_renewed,
    plan_imported_certificate,
    plan_installation,
    plan_restore_if_key_stored,
)
from acme_manager.agent.run.plan.deletions import (
    NO_LONGER_ON_SERVER_REASON,
    plan_unconfigured_certificates,
    plan_unused_file_removals,
)
from acme_manager.agent.run.plan.model import (
    CertificatePlanInput,
    FailedServerQuery,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.agent.run.plan.safety_checks import (
    block_if_files_in_use,
    block_if_other_host_affected,
    block_if_rolled_back,
)
from acme_manager.agent.state.matching import find_read_only_identities
from acme_manager.domain.hosts.facts import ManualStepCode

_ACTION_ORDER = list(StepAction)


def plan_steps(plan_input: PlanInput) -> list[PlannedStep]:
    """Return the steps of a run: creations before deletions, `KEEP` where there is nothing to do."""
    steps = [block_if_rolled_back(plan_input, step) for step in draft_steps(plan_input)]
    steps = [block_if_files_in_use(plan_input, block_if_other_host_affected(plan_input, step)) for step in steps]
    # Files that were installed without an entry stay until the next cleanup.
    return [
        step
        for step in steps
        if step.action is not StepAction.REMOVE
        or plan_input.cleanup
        or not plan_input.config.only_installs(step.identity)
    ]


def draft_steps(plan_input: PlanInput) -> list[PlannedStep]:
    """Return the steps of a run before the checks for other hosts, services and rollbacks."""
    server = plan_input.server
    config = plan_input.config
    configured = config.certificates_by_identity
    if isinstance(server, FailedServerQuery):
        identities = dict.fromkeys(
            [
                *filterfalse(config.only_installs, [*configured, *plan_input.record]),
                *filter(config.only_installs, plan_input.disk),
            ]
        )
        reason = f"the server's certificates could not be fetched: {server.reason}"
        return [CertificatePlanInput(identity=identity).make_keep_step(reason) for identity in identities]
    read_only = find_read_only_identities(config, server)
    steps = []
    for subject in map(plan_input.for_certificate, plan_input.wanted_identities):
        refusal = config.refused.get_certificate_reason(subject.identity)
        step: PlannedStep | None
        if refusal:
            step = subject.make_blocked_step(refusal)
        elif config.only_installs(subject.identity):
            step = plan_installation(subject)
        elif subject.identity in read_only:
            step = subject.make_blocked_step("an 'install' entry lists the same certificate: remove one of the entries")
        else:
            step = _plan_request(plan_input, subject)
        if step:
            steps.append(step)
    steps += plan_unconfigured_certificates(plan_input, read_only)
    steps.sort(key=lambda step: _ACTION_ORDER.index(step.action))
    if plan_input.cleanup and (configured or config.installs_any):
        steps += plan_unused_file_removals(plan_input, server, steps)
    else:  # files of certificates that the server no longer has: warn if they are still in use
        orphaned = (
            identity
            for identity in filter(config.only_installs, plan_input.record)
            if not (identity in configured or identity in server or plan_input.find_other_config_listing(identity))
        )
        steps += [
            plan_input.for_certificate(identity).make_step(
                StepAction.REMOVE, NO_LONGER_ON_SERVER_REASON, reason_code=ManualStepCode.NOT_LISTED
            )
            for identity in orphaned
        ]
    return [_retry_failed_backup(plan_input, step) for step in steps]


def _plan_request(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep:
    drafted = (
        plan_imported_certificate(plan_input, subject)
        or plan_restore_if_key_stored(plan_input, subject)
        or plan_fetch_if_renewed(plan_input, subject)
        or plan_configured_certificate(plan_input, subject)
    )
    return guard_against_config_mistakes(plan_input, drafted)


def _retry_failed_backup(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Return the step, or a `FETCH` step if the certificate is up to date but its backup is outstanding."""
    entry = plan_input.record.get(step.identity)
    up_to_date = step.action is StepAction.KEEP and not step.blocked
    if not (
        plan_input.backup_enabled
        and up_to_date
        and step.configured
        and not step.configured.install
        and step.server_certificate
        and entry
        and entry.lacks_backup
    ):
        return step
    return replace(step, action=StepAction.FETCH, reason="the certificate has not been backed up yet")
