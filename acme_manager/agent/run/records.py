"""Records a run's configuration changes, problems and warnings in the state file."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import attrs

from acme_manager.agent.config.model import InstallEntry
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.monitoring.manual_steps import Topic, build_certificate_step, build_general_step
from acme_manager.agent.run.inspection import (
    absolute_config_path,
)
from acme_manager.agent.run.plan.model import (
    FailedServerQuery,
    OtherConfigStatus,
    PlanInput,
)
from acme_manager.agent.run.prepared_run import PreparedRun
from acme_manager.agent.state.matching import find_read_only_identities
from acme_manager.agent.state.model import AgentState, ConfigListing
from acme_manager.agent.verification.results import DeploymentVerificationResult
from acme_manager.common.observability.recent_warnings import recent_warnings
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode

CONFIGURATION_WARNING = "configuration warning"


def record_installed_certificates(plan_input: PlanInput, state: AgentState) -> AgentState:
    """Return the state with the current IDs of the certificates that the host only installs.

    The agent gives up deleting and revoking these certificates, even if this host once requested them.
    """
    config = plan_input.config
    read_only = find_read_only_identities(config, plan_input.listed_certificates)
    entries = dict(state.certificates)
    for identity, previous in state.certificates.items():
        if not (config.only_installs(identity) or identity in read_only):
            continue
        entry = attrs.evolve(previous, was_created_here=False, fingerprint_to_revoke="", delete_from=0.0)
        if isinstance(config.certificates_by_identity.get(identity), InstallEntry):
            entry = attrs.evolve(entry, from_install_entry=True, replaced_by="")
        elif not config.only_installs(identity):  # the files of an earlier entry for the same certificate
            entry = attrs.evolve(entry, from_install_entry=True)
        listed = plan_input.listed_certificates.get(identity)
        if listed and is_same_version(entry.fingerprint, listed):  # the entry describes the installed version
            entry = attrs.evolve(
                entry,
                uid=listed.ref.uid,
                issuer=listed.issuer,
                domain=listed.domain,
                name=listed.name,
                san=listed.san,
                missing_names=tuple(map(str, listed.missing_identifiers)),
            )
        entries[identity] = entry
    return attrs.evolve(state, certificates=entries)


async def record_config_changes(prepared: PreparedRun, flags: AgentFlags) -> None:
    """Update the state file for changes in the configuration.

    Certificates that were requested on this host earlier are marked as created here. Scheduled deletions of
    certificates that are configured again are cancelled. Without a backup, every certificate is marked for backup,
    in case one is configured later.
    """
    plan_input = prepared.plan_input
    steps = (step for step in prepared.steps if not plan_input.config.only_installs(step.identity))
    for step in steps:
        entry = plan_input.record.get(step.identity)
        disk = plan_input.disk.get(step.identity)
        if (
            disk
            and step.configured
            and step.server_certificate
            and disk.unrecorded
            and (entry is None or entry.imported)
        ):
            await prepared.context.state_file.mark_as_created_here(step.identity, step.server_certificate)
        elif entry is not None and step.configured:
            unsaved = not step.configured.device_key and (entry.lacks_backup or not plan_input.backup_enabled)
            await prepared.context.state_file.update_entry(
                step.identity, delete_from=0.0, replaced_by="", lacks_backup=unsaved, from_install_entry=False
            )
        elif entry is not None and step.replaced_by:
            await prepared.context.state_file.update_entry(step.identity, replaced_by=step.replaced_by)
    # Record the listing last, and only with a plan: a recorded certificate no longer counts as a replacement.
    if not isinstance(plan_input.server, FailedServerQuery):
        identities = frozenset(plan_input.wanted_identities)
        listing = ConfigListing(host=get_reported_host_name(), certificates=identities, ended=prepared.loaded.ended)
        deleted_paths = [
            other_config.path
            for other_config in plan_input.other_configs
            if other_config.state is OtherConfigStatus.GONE
        ]
        config_path = absolute_config_path(flags)
        await prepared.context.state_file.apply_change(
            lambda state: state.with_config_listing(config_path, listing, deleted_paths)
        )


def list_unreported_invalid_settings(prepared: PreparedRun, problems: Sequence[ManualStep]) -> list[ManualStep]:
    """Return a step for each invalid setting that is not the reason of one of these problems."""
    return [
        build_general_step(Topic.INVALID_SETTING, f"invalid setting {error}", error.where)
        for error in prepared.loaded.invalid_settings
        if not any(str(error) in problem.message for problem in problems)
    ]


async def record_problems_and_warnings(
    prepared: PreparedRun,
    verification: DeploymentVerificationResult,
    problems: Sequence[ManualStep],
    *,
    command_failed: bool,
) -> Sequence[ManualStep]:
    """Store the problems and warnings of this run for `status`, and return all manual steps for the report."""
    logged = [
        entry
        for entry in recent_warnings.list_newest_first()
        if not entry.known and entry.text != CONFIGURATION_WARNING
    ]
    recent_warnings.clear()
    warning_steps = list(verification.restart_risks)
    warning_steps += [
        build_general_step(Topic.SUBJECT_ONLY, f"{entry.text}: {entry.about}", entry.text) for entry in logged
    ]
    for warning in prepared.loaded.warnings:
        message = f"{CONFIGURATION_WARNING} about {warning.where}: {warning.message}"
        warning_steps.append(build_general_step(Topic.CONFIGURATION_WARNING, message, warning.where))
    warning_steps += [
        build_certificate_step(ManualStepCode.MISSING_CHAIN, identity, f"{identity}: {result.message}")
        for identity, result in verification.results.items()
        if result.lacks_chain
    ]
    actions = prepared.manual_actions

    def without_manual_actions(steps: Sequence[ManualStep]) -> list[ManualStep]:
        return [step for step in steps if not any(reason in step.message for _, reason in actions.values())]

    problem_steps = without_manual_actions(problems)
    warning_steps = without_manual_actions(warning_steps)
    record_last_run = partial(
        attrs.evolve,
        problems=tuple(step.message for step in problem_steps),
        warnings=tuple(step.message for step in warning_steps),
        command_failed=command_failed,
    )
    with suppress(OSError):  # a full disk is among the problems already
        await prepared.context.state_file.apply_change(record_last_run)
    action_steps = [
        build_certificate_step(code, identity, f"{identity}: {reason}") for identity, (code, reason) in actions.items()
    ]
    return *action_steps, *problem_steps, *warning_steps
