"""Plans the step for each certificate that this host should have: configured, imported or pulled from the server."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime

from msgspec.structs import replace

from acme_manager.agent.config.model import (
    CommonSection,
    ConfiguredCertificate,
    InstallEntry,
    KeyRenewal,
    ListedCertificate,
    get_certificate_names,
)
from acme_manager.agent.run.plan.deletions import (
    NO_LONGER_ON_SERVER_REASON,
    format_retirement_advice,
)
from acme_manager.agent.run.plan.diff import configured_key_type, find_differing_fields, find_fields_requiring_reissue
from acme_manager.agent.run.plan.model import (
    NO_FILES,
    CertificatePlanInput,
    FileState,
    OtherConfigStatus,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.agent.site_changes.certificates import RETIRE_SITES_ADVICE, is_retired_by_sync
from acme_manager.agent.state.matching import has_server_version_regressed
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.hosts.facts import ManualStepCode
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.text.name_lists import format_truncated_name_list

_OTHER_VERSION_REASON = "the server has a different version of the certificate"
_GRANT_ADVICE = (
    "To grant access, run the install command from `acme-manager host add CERTIFICATE` here, or, for a token that you "
    "created, `acme-manager token update TOKEN_ID --install CERTIFICATE` with each certificate of this host. For a "
    "key that this host has generated, use `acme-manager host add` without a certificate"
)


def plan_installation(subject: CertificatePlanInput) -> PlannedStep | None:
    """Return the step for a certificate that this host only installs, which changes nothing on the server.

    Certificates of ACME clients and devices get no files, because their keys never leave the client or device.
    """
    configured = subject.configured
    server_certificate = subject.server_certificate
    is_install_entry = isinstance(configured, InstallEntry)
    if configured and configured.device_key:
        return None
    if server_certificate is None and subject.entry:
        names = ",".join(filter(None, (subject.entry.domain, subject.entry.san))) or "NAMES"
        retirement = format_retirement_advice(subject.identity)
        replacement = f"the install command from `acme-manager host add --domain {shlex.quote(names)}` here"
        if is_retired_by_sync(configured):
            retirement = f"To retire the certificate on this host, {RETIRE_SITES_ADVICE}"
            replacement = f"`{SYNC_COMMAND}`"
        return subject.make_blocked_step(
            f"{NO_LONGER_ON_SERVER_REASON}. {retirement}. To resume renewals, restore a deleted certificate, or get a "
            f"new certificate with {replacement}",
            ManualStepCode.NOT_LISTED,
        )
    if server_certificate is None and is_install_entry:
        return subject.make_blocked_step(
            "the certificate is not on the server, this token can't read it, or several certificates have that "
            f"domain. {_GRANT_ADVICE}"
        )
    if server_certificate is None:
        return subject.make_keep_step(
            "the certificate is not requested, because the agent runs with --client.pull-only: see 'Let a host "
            "request certificates' in the manual. If the certificate is already on the server, this token can't "
            f"read it. {_GRANT_ADVICE}"
        )
    if server_certificate.renewer is Renewer.CLIENT:
        reason = "only the ACME client that ordered the certificate has its key: install another certificate"
        return subject.make_blocked_step(reason) if is_install_entry else None
    request = server_certificate.csr_request if isinstance(server_certificate, ListedCertificate) else None
    if request is not None and request.is_awaited:
        return subject.make_step(StepAction.SEND_CSR, "the server's order waits for a CSR from this host")
    if subject.disk.has_host_key and not server_certificate.key_token:
        return subject.make_blocked_step(
            "the certificate's key has been on this host, and the server's version has a key from elsewhere, which "
            "the agent doesn't install without your consent. If you have moved the key to the server, run: "
            f"sudo acme-manager-client accept-server-key {shlex.quote(subject.identity)}",
            ManualStepCode.SERVER_KEY,
        )
    step = plan_file_update(subject, server_certificate, backup_enabled=True)
    ignored = _describe_settings_ignored_in_pull_mode(configured, server_certificate) if configured else ""
    if ignored and step.action is StepAction.KEEP and not step.blocked:
        return replace(step, reason=f"{step.reason}, {ignored}")
    return step


def _describe_settings_ignored_in_pull_mode(configured: ConfiguredCertificate, server_certificate: Certificate) -> str:
    """Describe the configured settings that the server's certificate lacks; empty if there is no difference."""
    missing_names = sorted(get_certificate_names(configured) - get_certificate_names(server_certificate))
    if missing_names:
        advice = "with --client.pull-only, domains must be added on the server, not in the agent's configuration"
        return f"but the certificate lacks {format_truncated_name_list(missing_names)}: {advice}"
    different = [
        field
        for field in find_differing_fields(CommonSection(), configured, server_certificate)
        if getattr(configured, field)
    ]
    ignored = [field for field in different if field not in {"domain", "san", "issuer", "name", "bundle"}]
    if ignored:
        return (
            f"but {format_truncated_name_list(ignored)} in the configuration is ignored with --client.pull-only: edit "
            "the certificate on the server"
        )
    return ""


def requires_new_key(server_certificate: Certificate) -> bool:
    """Return whether the server's list asks for this certificate to be reissued with a new key."""
    return isinstance(server_certificate, ListedCertificate) and server_certificate.new_key_wanted


def plan_imported_certificate(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep | None:
    """Return `KEEP` or `REPAIR` for an imported certificate that is still as configured and not due for renewal."""
    disk = subject.disk
    entry = subject.entry
    configured = subject.configured
    if subject.server_certificate or configured is None or entry is None or entry.imported is None:
        return None
    imported = entry.imported
    as_configured = (
        disk.key_matches
        and disk.fingerprint == entry.fingerprint
        and disk.key_type == (configured.key_type.lower() or disk.key_type)
        and frozenset(imported.names) == get_certificate_names(configured)
    )
    if not as_configured or plan_input.order_now == subject.identity or plan_input.unix_now >= imported.order_from:
        return None
    defect = _describe_file_defect(subject)
    if defect:
        return subject.make_step(StepAction.REPAIR, defect)
    expiry_date = datetime.fromtimestamp(imported.not_after, UTC).date()
    order_date = datetime.fromtimestamp(imported.order_from, UTC).date()
    return subject.make_keep_step(
        f"imported from {imported.source}, valid until {expiry_date}; a new certificate will be ordered on {order_date}"
    )


def plan_restore_if_key_stored(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep | None:
    """Return `RESTORE` if the key file is missing, but the agent has a stored copy of the key; otherwise None.

    The restore precedes any change of settings, which would order a certificate for a new key.
    """
    common = plan_input.config.common
    server_certificate = subject.server_certificate
    if server_certificate is None or requires_new_key(server_certificate):
        return None
    if not (subject.disk.stored_key_matches and common.certificate_deploy):
        return None
    return plan_file_update(subject, server_certificate, backup_enabled=common.certificate_backup)


def plan_fetch_if_renewed(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep | None:
    """Return `FETCH` if the server has renewed the certificate, otherwise None.

    The fetch precedes any change of settings, which could keep failing until the installed version has expired.
    """
    if not (
        subject.server_certificate and subject.disk.renewed_on_server and plan_input.config.common.certificate_deploy
    ):
        return None
    rolled_back = subject.entry is not None and is_same_version(
        subject.entry.rolled_back_fingerprint, subject.server_certificate
    )
    return (
        None
        if rolled_back or requires_new_key(subject.server_certificate)
        else subject.make_step(StepAction.FETCH, _OTHER_VERSION_REASON)
    )


def plan_configured_certificate(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep:
    """Return the step that makes a certificate match its configuration."""
    common = plan_input.config.common
    configured = subject.configured
    server_certificate = subject.server_certificate
    disk = subject.disk
    assert configured is not None
    if (
        server_certificate
        and configured.device_key
        and has_server_version_regressed(server_certificate, subject.entry, plan_input.unix_now)
    ):
        # The server's version may have been revoked.
        return subject.make_step(StepAction.REISSUE, "the server has an older version than the device", new_key=True)
    if not (common.certificate_deploy or common.certificate_backup or configured.device_key):
        return subject.make_blocked_step(
            "the certificate is not requested, because its private key would be lost: set certificate_deploy and "
            "certificate_dir, or certificate_backup and storage.vault"
        )
    if disk.has_unreadable_file:
        return subject.make_blocked_step(f"the installed files can't be read: {disk.read_error}")
    if server_certificate is None:
        return _plan_creation(common, configured, subject)
    changed_fields = find_fields_requiring_reissue(common, configured, server_certificate)
    if changed_fields or requires_new_key(server_certificate):
        reason = (
            "the server requires a new key"
            if requires_new_key(server_certificate)
            else f"{format_truncated_name_list(changed_fields)} changed"
        )
        rotate_key = (
            requires_new_key(server_certificate)
            or "key_type" in changed_fields
            or configured.key_renewal is KeyRenewal.RENEW
        )
        # The existing key can be reused if it is on this host, or in the backup.
        key_available = disk.key is FileState.PRESENT or (common.certificate_backup and not common.certificate_deploy)
        return subject.make_step(StepAction.REISSUE, reason, new_key=rotate_key or not key_available)
    edited_fields = find_differing_fields(common, configured, server_certificate)
    if edited_fields:
        return subject.make_step(StepAction.CHANGE, f"{format_truncated_name_list(edited_fields)} changed")
    if configured.device_key:
        return subject.make_keep_step("up to date on the server; the private key is on the device")
    if common.certificate_deploy:
        return plan_file_update(subject, server_certificate, backup_enabled=common.certificate_backup)
    if disk.pending_key_matches:
        return subject.make_step(StepAction.FETCH, "the private key has not been backed up yet")
    return subject.make_keep_step(
        "up to date on the server; no files are installed, because certificate_deploy is false"
    )


def guard_against_config_mistakes(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Block, delay or soften a step that may stem from a configuration mistake.

    Such a step could drop a domain, revoke a certificate that is in use, or order a truncated name.
    """
    configured = step.configured
    server_certificate = step.server_certificate
    common = plan_input.config.common
    if step.action is StepAction.CREATE:  # a file that is still being written may end in a truncated name
        return replace(step, final=bool(plan_input.config_doubt))
    if step.action not in {StepAction.REISSUE, StepAction.RESTORE} or configured is None or server_certificate is None:
        return step
    other_config = plan_input.find_other_config_listing(step.identity)
    dropped_names = sorted(get_certificate_names(server_certificate) - get_certificate_names(configured))
    doubt = plan_input.config_doubt
    if other_config and other_config.state is not OtherConfigStatus.GONE:
        doubt = f"{other_config.path} lists the same certificate"
    if (
        doubt
        and (dropped_names or common.revoke_on_update)
        and find_fields_requiring_reissue(common, configured, server_certificate)
    ):
        cost = "the old certificate would be revoked"
        if dropped_names:
            cost = f"{format_truncated_name_list(dropped_names)} would be removed from the certificate"
        return step.to_blocked_step(f"{step.reason}, but the certificate is not reissued, because {cost} and {doubt}")
    entry = plan_input.record.get(step.identity)
    disk = plan_input.disk.get(step.identity, NO_FILES)
    was_installed = bool(entry and entry.fingerprint)
    takeover_loss = _describe_takeover_loss(step, server_certificate, dropped_names)
    if takeover_loss and not (is_same_version(disk.fingerprint, server_certificate) or was_installed):
        return step.to_blocked_step(
            f"{step.reason}, but the certificate is not reissued, because it was requested on the server, is not "
            f"installed on this host, and would lose {takeover_loss}. To get a separate certificate, give the entry "
            "a different 'name'. To use the existing certificate, make the entry match it, or edit it on the server"
        )
    revocation_skip_reason = doubt if common.revoke_on_update else ""
    if common.certificate_deploy and not (disk.fingerprint or was_installed):
        revocation_skip_reason = (
            "certificate_dir has no earlier version of the certificate, which may still be in use. Unless the "
            "certificate is new on this host, check that certificate_dir is the right directory and persists across "
            "restarts"
        )
    final = step.action is StepAction.REISSUE and bool(
        dropped_names or (common.revoke_on_update and not revocation_skip_reason)
    )
    return replace(step, revocation_skip_reason=revocation_skip_reason, final=final)


def _describe_takeover_loss(step: PlannedStep, server_certificate: Certificate, dropped_names: list[str]) -> str:
    """Describe what a step takes from a certificate whose key the server generated; empty if nothing."""
    if step.action is not StepAction.REISSUE or server_certificate.csr:
        return ""
    if dropped_names:
        return format_truncated_name_list(dropped_names)
    return "its pinned key" if server_certificate.reuse_key else ""


def _plan_creation(
    common: CommonSection, configured: ConfiguredCertificate, subject: CertificatePlanInput
) -> PlannedStep:
    has_key = subject.disk.key is FileState.PRESENT or bool(subject.disk.reusable_key_type)
    key_type = subject.disk.key_type or subject.disk.reusable_key_type
    must_keep_key = common.certificate_keyfile_no_generate
    if must_keep_key and not has_key and not configured.device_key:
        return subject.make_blocked_step(
            "there is no key file, and certificate_keyfile_no_generate is set: put the private key into "
            "certificate_dir, or remove that setting"
        )
    wants_other_key = key_type != configured_key_type(configured) or configured.key_renewal is KeyRenewal.RENEW
    needs_new_key = not has_key or (wants_other_key and not must_keep_key)
    return subject.make_step(
        StepAction.CREATE, "the certificate does not exist on the server yet", new_key=needs_new_key
    )


def plan_file_update(
    subject: CertificatePlanInput, server_certificate: Certificate, *, backup_enabled: bool
) -> PlannedStep:
    """Return the step that the installed files need, given that the certificate on the server needs no change."""
    disk = subject.disk
    if disk.has_unreadable_file:
        return subject.make_blocked_step(f"the installed files can't be read: {disk.read_error}")
    if disk.stored_key_matches:
        return subject.make_step(StepAction.RESTORE, "the key file is missing, but the agent has a stored copy")
    missing = disk.certificate is FileState.MISSING
    outdated = not missing and not is_same_version(disk.fingerprint, server_certificate)
    if disk.key is FileState.MISSING or not (outdated or disk.key_matches):
        key_problem = "is missing" if disk.key is FileState.MISSING else "does not match the certificate"
        if backup_enabled or not server_certificate.csr:  # without a CSR, the server created the key, and returns it
            return subject.make_step(StepAction.RESTORE, f"the key {key_problem}")
        key_usable = (
            disk.key is FileState.PRESENT
            and subject.configured is not None
            and disk.key_type == configured_key_type(subject.configured)
        )
        return subject.make_step(
            StepAction.REISSUE, f"the key {key_problem}, and there is no backup", new_key=not key_usable
        )
    if missing or outdated:
        return subject.make_step(
            StepAction.FETCH, "the certificate file is missing" if missing else _OTHER_VERSION_REASON
        )
    wants_bundle = subject.configured is not None and subject.configured.bundle
    if disk.chain is FileState.MISSING and not (wants_bundle and server_certificate.bundle):
        return subject.make_step(StepAction.FETCH, "the chain file is missing")
    if disk.has_outdated_chain:
        return subject.make_step(StepAction.FETCH, "the server has a renewed CA certificate")
    defect = _describe_file_defect(subject)
    return subject.make_step(StepAction.REPAIR, defect) if defect else subject.make_keep_step("up to date")


def _describe_file_defect(subject: CertificatePlanInput) -> str:
    """Describe damaged links, missing formats or wrong permissions of a current installation; empty if none."""
    if subject.disk.link_damage:
        return subject.disk.link_damage
    formats = subject.configured.formats if subject.configured else ()
    lacking = [file_format for file_format in formats if file_format not in subject.disk.formats]
    return (
        f"files in these formats must be created: {format_truncated_name_list(lacking)}"
        if lacking
        else subject.disk.permission_problem
    )
