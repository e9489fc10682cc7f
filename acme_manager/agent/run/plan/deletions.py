"""Plans the steps for certificates that the configuration does not list.

Such a certificate is deleted only if it was removed from a configuration that appears complete. If it may have vanished
by mistake, it is kept until an administrator decides.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from acme_manager.agent.config.model import (
    InstallEntry,
    get_certificate_names,
)
from acme_manager.agent.run.plan.model import (
    CertificatePlanInput,
    OtherConfigStatus,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.confusables import suggest_typo_correction
from acme_manager.domain.certificates.names import parse_san_leniently
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.report_phrases import NO_LONGER_LISTED_ERROR

UNCONFIGURED_REASON = "the certificate is no longer in the configuration"
NO_LONGER_ON_SERVER_REASON = (
    f"{NO_LONGER_LISTED_ERROR} for this agent: it was deleted or renamed, or the token lost access"
)
_MAX_EXTRA_DELETION_DELAY_SECONDS = 30 * 86400.0  # `delay_before_delete` may have been longer before


def plan_unconfigured_certificates(plan_input: PlanInput, read_only: Collection[str]) -> list[PlannedStep]:
    """Return the steps for certificates that are on the server or in the state file, but not in the configuration.

    The certificates in `read_only`, and those of removed `install` entries, can only lose their files on this host.
    """
    protected = {*read_only, *(identity for identity, entry in plan_input.record.items() if entry.from_install_entry)}
    server = {
        identity: certificate
        for identity, certificate in plan_input.listed_certificates.items()
        if identity not in protected
    }
    plan_input = replace(plan_input, server=server)
    configured = plan_input.config.certificates_by_identity
    moved_configs = (
        other_config for other_config in plan_input.other_configs if other_config.state is OtherConfigStatus.MOVED
    )
    moved_identities = {identity for other_config in moved_configs for identity in other_config.identities}
    owned_entries = {
        identity: entry
        for identity, entry in plan_input.record.items()
        if (entry.was_created_here or entry.from_install_entry)
        and identity not in moved_identities
        and not plan_input.config.only_installs(identity)
    }
    steps = [
        plan_input.for_certificate(identity).make_keep_step(
            "the certificate is not in the configuration, but is kept because this agent did not create it"
        )
        for identity in server
        if identity not in configured and identity not in owned_entries
    ]
    steps += [
        _plan_deletion(plan_input, plan_input.for_certificate(identity), entry)
        for identity, entry in owned_entries.items()
        if identity not in configured
    ]
    return _enforce_deletion_limit(plan_input, steps)


def plan_unused_file_removals(
    plan_input: PlanInput, server: Mapping[str, Certificate], steps: Sequence[PlannedStep]
) -> list[PlannedStep]:
    """Plan the removal of files that the agent wrote for certificates neither on the server nor configured."""
    planned = {*plan_input.config.certificates_by_identity, *server, *(step.identity for step in steps)}
    removals = list[PlannedStep]()
    empty_server_doubt = "the server lists no certificates at all, so the agent may be using the wrong server or token"
    for subject in [plan_input.for_certificate(identity) for identity in plan_input.record if identity not in planned]:
        doubt = _explain_uncertain_ownership(plan_input, subject.identity)
        if not doubt and not server:
            doubt = f"{empty_server_doubt}; {format_delete_advice(subject.identity)}"
        if doubt:
            removals.append(_make_held_deletion_step(plan_input, subject, doubt))
        else:
            removals.append(
                subject.make_step(
                    StepAction.REMOVE, "the certificate is neither on the server nor in the configuration", final=True
                )
            )
    return _enforce_deletion_limit(plan_input, removals)


def hold_back_planned_deletion(step: PlannedStep, reason: str) -> PlannedStep:
    """Return a blocked `KEEP` step to replace a deletion that the safety checks have ruled out."""
    return replace(
        step, action=StepAction.KEEP, reason=f"{step.reason}, but {reason}", blocked=True, held=True, final=False
    )


def _plan_deletion(plan_input: PlanInput, subject: CertificatePlanInput, entry: CertificateStateEntry) -> PlannedStep:
    replacement = (
        ""
        if plan_input.find_other_config_listing(subject.identity)
        else entry.replaced_by or _find_replacement_identity(plan_input, entry)
    )
    ownership_doubt = _explain_uncertain_ownership(plan_input, subject.identity)
    doubt = ownership_doubt or _explain_suspected_accidental_removal(plan_input, subject.identity, replacement)
    if doubt:
        step = replace(_make_held_deletion_step(plan_input, subject, doubt), replaced_by=replacement)
        if not ownership_doubt and _is_covered_by_install_entry(plan_input, entry, replacement):
            return replace(step, blocked=False)  # no mistake, unless the safety checks find the old files in use
        return step
    if entry.from_install_entry:
        return subject.make_step(StepAction.REMOVE, UNCONFIGURED_REASON, final=True)
    if subject.server_certificate is None:
        return subject.make_step(StepAction.REMOVE, f"{UNCONFIGURED_REASON}, and not on the server either", final=True)
    delete_at = max(plan_input.clock_readings) + plan_input.config.common.delay_before_delete
    # A later date was recorded while a clock was ahead.
    if 0 < entry.delete_from <= delete_at + _MAX_EXTRA_DELETION_DELAY_SECONDS:
        delete_at = entry.delete_from
    if min(plan_input.clock_readings) >= delete_at:  # by both clocks, this host's and the server's
        return subject.make_step(StepAction.DELETE, UNCONFIGURED_REASON, final=True)
    return subject.make_step(
        StepAction.SCHEDULE, f"{UNCONFIGURED_REASON}, and is deleted after delay_before_delete", at=delete_at
    )


def _is_covered_by_install_entry(plan_input: PlanInput, entry: CertificateStateEntry, replacement: str) -> bool:
    """Return whether the replacement is an `install` entry that is valid for all names of a removed certificate."""
    configured = plan_input.config.certificates_by_identity.get(replacement)
    if not isinstance(configured, InstallEntry):
        return False
    names = get_certificate_names(configured)
    return all(
        name in names or is_name_covered(names, name) for name in parse_san_leniently(f"{entry.domain},{entry.san}")
    )


def _explain_uncertain_ownership(plan_input: PlanInput, identity: str) -> str:
    """Return why this agent's configuration may not decide about a certificate's deletion; empty if it may."""
    other_config = plan_input.find_other_config_listing(identity)
    if plan_input.config_doubt:
        return f"the certificate is not in the configuration, but is kept because {plan_input.config_doubt}"
    if plan_input.may_lack_entries:
        return "the certificate is not in the configuration, but is kept while the configuration has an invalid setting"
    if other_config is None:
        return ""
    if other_config.state is OtherConfigStatus.PRESENT:
        return (
            f"the certificate belongs to {other_config.path}, which uses the same certificate_dir: list all "
            "certificates in one configuration file, and run one agent"
        )
    return (
        f"the certificate was requested by the configuration file {other_config.path}, which no longer exists; "
        f"{format_delete_advice(identity)}"
    )


def _explain_suspected_accidental_removal(plan_input: PlanInput, identity: str, replacement: str) -> str:
    """Return why a certificate may have left the configuration by mistake; empty for an ordinary removal."""
    if not plan_input.config.certificates:
        return (
            "not deleted automatically, because the configuration lists no certificates at all; "
            f"{format_delete_advice(identity)}"
        )
    if not replacement:
        return ""
    return (
        f"not deleted automatically, because the configuration lists '{replacement}' in its place, and services "
        f"may still use the old files; {format_delete_advice(identity)}"
    )


def format_delete_advice(identity: str, condition: str = "no service on any host uses the certificate any more") -> str:
    """Return advice with the command that deletes a certificate, and the condition under which that is safe."""
    return f"if {condition}, run: acme-manager-client delete {shlex.quote(identity)}"


def format_retirement_advice(identity: str) -> str:
    """Return advice with the command that removes the files and the entry of a certificate that the server lacks."""
    command = f"acme-manager-client delete {shlex.quote(identity)} --remove-entry"
    return f"To retire the certificate on this host, run `{command}`"


def _find_replacement_identity(plan_input: PlanInput, entry: CertificateStateEntry) -> str:
    """Return the newly configured certificate that seems to replace a removed one; empty for an ordinary removal.

    A new certificate for the same domain, under another name or issuer, is a replacement: services still use the old
    files. So is a certificate whose domain is spelled nearly the same, which may be a typo. If none of the previously
    configured certificates is left, any new one counts, because the file may be another host's.
    """
    previous_identities = plan_input.previously_configured or plan_input.record.keys()
    added = {
        identity: configured
        for identity, configured in plan_input.config.certificates_by_identity.items()
        if identity not in previous_identities
    }
    similar = [
        identity
        for identity, configured in added.items()
        if parse_san_leniently(entry.domain) <= get_certificate_names(configured)
    ]
    similar += [
        identity for identity, configured in added.items() if suggest_typo_correction(entry.domain, [configured.domain])
    ]
    if similar:
        return similar[0]
    if len(added) == len(plan_input.config.certificates_by_identity):
        return next(iter(added), "")
    return ""


def _make_held_deletion_step(plan_input: PlanInput, subject: CertificatePlanInput, reason: str) -> PlannedStep:
    """Return the `KEEP` step for a held-back deletion. With a deletion limit of 0, that is intended, not a problem."""
    needs_attention = plan_input.max_deletions != 0
    return subject.make_keep_step(reason, blocked=needs_attention, held=needs_attention)


def _enforce_deletion_limit(plan_input: PlanInput, steps: list[PlannedStep]) -> list[PlannedStep]:
    """Allow all deletions or none: a configuration emptied by mistake must not delete the certificates of a fleet."""
    max_deletions = plan_input.max_deletions
    deletion_count = sum(step.final for step in steps)
    if max_deletions is None or deletion_count <= max_deletions:
        return steps
    explanation = (
        f"{deletion_count} deletions are due at once, more than --client.max-deletions={max_deletions} allows. "
        "Raise that limit, or delete the certificate with `acme-manager-client delete`"
    )
    return [
        _make_held_deletion_step(
            plan_input, plan_input.for_certificate(step.identity), f"{step.reason}, but {explanation}"
        )
        if step.final
        else step
        for step in steps
    ]
