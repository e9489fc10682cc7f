"""Blocks drafted steps that would undo a rollback, affect another host, or delete files that a service uses."""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.agent.config.model import (
    get_certificate_names,
)
from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.run.plan.certificates import (
    plan_file_update,
    requires_new_key,
)
from acme_manager.agent.run.plan.deletions import (
    UNCONFIGURED_REASON,
    format_delete_advice,
    hold_back_planned_deletion,
)
from acme_manager.agent.run.plan.diff import (
    digest_configured_settings,
    find_differing_fields,
)
from acme_manager.agent.run.plan.model import (
    FailedServerQuery,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.text.name_lists import format_truncated_name_list

ROLLBACK_RETRY_DELAY_SECONDS = 86400.0  # the command may have failed for a reason unrelated to the new version


def would_reinstall_rolled_back_version(plan_input: PlanInput, step: PlannedStep) -> bool:
    """Return whether a step would install a version that was rolled back recently."""
    entry = plan_input.record.get(step.identity)
    if (
        plan_input.forced
        or step.action not in {StepAction.FETCH, StepAction.RESTORE}
        or not (entry and entry.rolled_back_fingerprint)
    ):
        return False
    waiting = should_wait_until(
        entry.rolled_back_at + ROLLBACK_RETRY_DELAY_SECONDS, plan_input.unix_now, ROLLBACK_RETRY_DELAY_SECONDS
    )
    return (
        waiting
        and step.server_certificate is not None
        and is_same_version(entry.rolled_back_fingerprint, step.server_certificate)
    )


def block_if_rolled_back(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would install a rolled-back version while the previous one is usable."""
    if not would_reinstall_rolled_back_version(plan_input, step):
        return step
    unusable_reason = plan_input.rollback_unusable_reasons.get(step.identity)
    if unusable_reason:
        return replace(step, reason=f"the installed version {unusable_reason}")
    return step.to_blocked_step(
        "the new version of the certificate was rolled back because post_cmd_run failed with it. The agent retries "
        "after a day. To retry now, run: systemctl reload acme-manager-client"
    )


def may_affect_other_hosts(step: PlannedStep) -> bool:
    """Return whether a step changes or deletes a certificate on the server, which other hosts may list too."""
    server_changes = {StepAction.DELETE, StepAction.REISSUE, StepAction.CHANGE}
    return step.server_certificate is not None and (step.held or step.action in server_changes)


def block_if_other_host_affected(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would change or delete a certificate that another host lists."""
    other_hosts = plan_input.other_hosts.get(step.identity)
    server_certificate = step.server_certificate
    if other_hosts is None or server_certificate is None or not may_affect_other_hosts(step):
        return step
    if isinstance(other_hosts, FailedServerQuery):
        explanation = (
            f"the agent could not check whether another host uses it: {other_hosts.reason}; "
            f"{format_delete_advice(step.identity)}"
        )
        return hold_back_planned_deletion(step, explanation) if step.action is StepAction.DELETE else step
    other_host = next(iter(other_hosts), "")
    if step.configured is None:
        advice = format_delete_advice(step.identity, f"this host was renamed from {other_host}")
        explanation = (
            f"the host {other_host} still lists it: {advice}; otherwise, switch this host's services to other files, "
            f"then delete {STATE_FILE_NAME} in certificate_dir"
        )
        return (
            hold_back_planned_deletion(replace(step, reason=UNCONFIGURED_REASON), explanation) if other_host else step
        )
    common = plan_input.config.common
    entry = plan_input.record.get(step.identity)
    changed_fields = (
        []
        if requires_new_key(server_certificate)
        else find_differing_fields(common, step.configured, server_certificate)
    )
    # Only the server's copy changed.
    if (
        other_host
        and changed_fields
        and entry
        and entry.matched_settings_digest == digest_configured_settings(common, step.configured)
    ):
        subject = plan_input.for_certificate(step.identity)
        if (
            subject.disk.fingerprint
            and common.certificate_deploy
            and get_certificate_names(step.configured) <= get_certificate_names(server_certificate)
        ):
            file_step = plan_file_update(subject, server_certificate, backup_enabled=common.certificate_backup)
            if file_step.action is not StepAction.KEEP:
                return file_step
        return subject.make_keep_step(
            f"the host {other_host} lists the same certificate, and {format_truncated_name_list(changed_fields)} on "
            "the server now differs from this host's configuration. Use the same settings on both hosts, with "
            "certificate_backup and storage.vault, or give the certificate a different 'name' on one host, which "
            "also renames its files",
            blocked=step.action is StepAction.REISSUE,
        )
    host_with_old_version = next(
        (
            host
            for host, installed_fingerprint in other_hosts.items()
            if is_same_version(installed_fingerprint, server_certificate)
        ),
        "",
    )
    reason = step.reason
    if host_with_old_version and step.new_key and not plan_input.config.common.certificate_backup:
        reason += (
            f"; the host {host_with_old_version} uses the old certificate, and can only get the new key if "
            "certificate_backup is set on both hosts"
        )
    return replace(step, reason=reason)


def abandons_files(step: PlannedStep) -> bool:
    """Return whether a step deletes a certificate's files, or stops updating them without reporting a problem."""
    return step.action in {StepAction.DELETE, StepAction.REMOVE} or (step.held and not step.blocked)


def block_if_files_in_use(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would delete files that a service needs in order to start."""
    usage = plan_input.in_use.get(step.identity)
    if not (usage and abandons_files(step)):
        return step
    return hold_back_planned_deletion(replace(step, reason=UNCONFIGURED_REASON) if step.held else step, usage)
