"""Plans the steps of a run from the configuration, the server's list and the files on disk. Has no side effects.

Anything uncertain (a server that does not respond, a file that can't be read) leads to `KEEP`. Only certificates that
this agent created, according to its state file, are ever planned for deletion.
"""

from __future__ import annotations

import enum
import shlex
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.agent.config.model import (
    AgentConfig,
    CertificateFileFormat,
    CommonSection,
    ConfiguredCertificate,
    KeyRenewal,
    ListedCertificate,
    get_certificate_names,
)
from acme_manager.agent.diff import (
    configured_key_type,
    digest_configured_settings,
    find_differing_fields,
    find_fields_requiring_reissue,
    has_server_version_regressed,
)
from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.state.model import CertificateStateEntry, EntriesByIdentity
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS, should_wait_until
from acme_manager.domain.confusables import suggest_typo_correction
from acme_manager.domain.names import parse_san_leniently
from acme_manager.domain.request import format_truncated_name_list


class StepAction(enum.StrEnum):
    """The action that a planned step performs on a certificate."""

    KEEP = "keep"
    CREATE = "create"  # create a certificate on the server, then install its files
    REISSUE = "remake"  # reissue on the server, because settings changed or the key is lost, then install the files
    CHANGE = "change"  # update renewal_days or labels on the server
    FETCH = "fetch"  # fetch the server's version, then install its files
    RESTORE = "restore"  # restore the key from the backup, then install the files
    REPAIR = "repair"  # reinstall the version that is on disk
    SCHEDULE = "schedule"  # record when to delete the certificate
    DELETE = "delete"  # delete the certificate on the server, then its files
    REMOVE = "remove"  # delete the files of a certificate that the server no longer has


class PlannedStep(msgspec.Struct, frozen=True, kw_only=True):
    """One action on one certificate, and its reason. With `new_key`, an existing key is not reused.

    `blocked` is for `KEEP`: the certificate needs a change that the agent must not make automatically. With `held`,
    that change is a deletion which may be a mistake.

    `final` steps can't be undone. They wait until the configuration file has stopped changing.
    """

    action: StepAction
    identity: str
    reason: str
    configured: ConfiguredCertificate | None = None
    server_certificate: Certificate | None = None
    new_key: bool = False
    blocked: bool = False
    held: bool = False
    final: bool = False
    at: float = 0.0  # Unix time, for SCHEDULE
    replaced_by: str = ""  # for a held deletion: the identity that the configuration lists in the certificate's place
    revocation_skip_reason: str = ""  # for REISSUE: why the old certificate is not revoked, despite `revoke_on_update`
    refused_csr: str = ""  # with `new_key`: a CSR whose key the server or the CA has just refused

    def __str__(self) -> str:
        return f"{self.action} {self.identity}: {self.reason}"

    def to_blocked_step(self, reason: str) -> PlannedStep:
        """Return a blocked `KEEP` step to replace this step, which the agent must not apply automatically."""
        return CertificatePlanInput(
            identity=self.identity, configured=self.configured, server_certificate=self.server_certificate
        ).make_blocked_step(reason)


class FailedServerQuery(msgspec.Struct, frozen=True):
    """Stands in for data that could not be fetched from the server."""

    reason: str


class FileState(enum.StrEnum):
    """Whether a file exists and can be read."""

    MISSING = "missing"
    UNREADABLE = "unreadable"
    PRESENT = "present"


class InstalledFilesState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one certificate's files."""

    certificate: FileState = FileState.MISSING
    key: FileState = FileState.MISSING
    chain: FileState = FileState.MISSING
    fingerprint: str = ""  # of the certificate file
    key_matches: bool = False  # the key matches the installed certificate or, if that file is missing, the server's
    key_type: str = ""  # as in the configuration, in lower case
    pending_key_matches: bool = False  # a pending key matches the certificate that the server now has
    renewed_on_server: bool = False  # the server has another version for the same key and names
    unrecorded: bool = False  # requested with this host's key, by the Go original or by an interrupted run
    formats: frozenset[CertificateFileFormat] = frozenset()  # that exist and belong to the installed version
    permission_problem: str = ""  # a wrong mode, owner or group; empty: none
    read_error: str = ""  # why a file is unreadable

    @property
    def has_unreadable_file(self) -> bool:
        """Whether the certificate, key or chain file can't be read."""
        return FileState.UNREADABLE in {self.certificate, self.key, self.chain}


NO_FILES = InstalledFilesState()


class CertificatePlanInput(msgspec.Struct, frozen=True, kw_only=True):
    """One certificate's configuration, server version, state file entry and installed files."""

    identity: str
    configured: ConfiguredCertificate | None = None
    server_certificate: Certificate | None = None
    entry: CertificateStateEntry | None = None  # in the state file
    disk: InstalledFilesState = NO_FILES

    def make_step(self, action: StepAction, reason: str, **step_fields: Any) -> PlannedStep:
        """Return a planned step for this certificate."""
        return PlannedStep(
            action=action,
            identity=self.identity,
            reason=reason,
            configured=self.configured,
            server_certificate=self.server_certificate,
            **step_fields,
        )

    def make_keep_step(self, reason: str, **step_fields: Any) -> PlannedStep:
        """Return a step that leaves this certificate unchanged."""
        return self.make_step(StepAction.KEEP, reason, **step_fields)

    def make_blocked_step(self, reason: str) -> PlannedStep:
        """Return a step for a change to this certificate that the agent must not make automatically."""
        return self.make_keep_step(reason, blocked=True)


class OtherConfigStatus(enum.Enum):
    """The status of another configuration file that has listed certificates in the same `certificate_dir`."""

    PRESENT = enum.auto()  # still uses the folder
    MOVED = enum.auto()  # now uses a different folder
    GONE = enum.auto()  # the file no longer exists


class OtherAgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Another agent configuration file that uses, or has used, the same `certificate_dir`."""

    path: str
    state: OtherConfigStatus
    identities: frozenset[str]  # of the certificates that belong to that configuration


class PlanInput(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the plan of a run is based on.

    The last three fields map identities, and only cover certificates whose step depends on them; see
    `inspection.add_safety_checks`.
    """

    config: AgentConfig
    server: Mapping[str, Certificate] | FailedServerQuery  # by identity
    disk: Mapping[str, InstalledFilesState]
    record: EntriesByIdentity
    now: float  # Unix seconds
    server_now: float | None = None  # the server's time; None: unknown
    max_deletions: int | None = 1  # per run; None: unlimited
    config_doubt: str = ""  # why the configuration may be incomplete
    previously_configured: frozenset[str] = frozenset()  # identities; empty: unknown
    other_configs: Sequence[OtherAgentConfig] = ()
    stale_mount_reasons: Mapping[str, str] = {}  # by identity: why a container still has an earlier version
    order_now: str = ""  # the identity of an imported certificate to order before its renewal date
    pull_only: bool = False  # install the server's certificates, and change nothing else
    cleanup: bool = False  # also remove unused files
    forced: bool = False  # also retry versions that were rolled back
    backup_enabled: bool = False
    other_hosts: Mapping[str, Mapping[str, str] | FailedServerQuery] = {}  # installed fingerprint by host name
    in_use: Mapping[str, str] = {}  # which service or service configuration uses the files, and the remedy
    rollback_unusable_reasons: Mapping[str, str] = {}  # why the version that a rollback restored can't stay installed

    @property
    def clock_readings(self) -> tuple[float, ...]:
        """This host's time, followed by the server's time if the two differ by more than the tolerated skew."""
        if self.server_now is not None and abs(self.now - self.server_now) > TOLERATED_CLOCK_SKEW_SECONDS:
            return (self.now, self.server_now)
        return (self.now,)

    def find_other_config_listing(self, identity: str) -> OtherAgentConfig | None:
        """Return the other configuration that a certificate belongs to, if there is one."""
        return next((other_config for other_config in self.other_configs if identity in other_config.identities), None)

    def for_certificate(self, identity: str) -> CertificatePlanInput:
        """Return the part of the plan input that concerns one certificate."""
        return CertificatePlanInput(
            identity=identity,
            configured=self.config.certificates_by_identity.get(identity),
            server_certificate=None if isinstance(self.server, FailedServerQuery) else self.server.get(identity),
            entry=self.record.get(identity),
            disk=self.disk.get(identity, NO_FILES),
        )


_OTHER_VERSION_REASON = "the server has a different version of the certificate"
_ACTION_ORDER = list(StepAction)
ROLLBACK_RETRY_DELAY_SECONDS = 86400.0  # the command may have failed for a reason unrelated to the new version


def plan_steps(plan_input: PlanInput) -> list[PlannedStep]:
    """Return the steps of a run: creations before deletions, `KEEP` where there is nothing to do."""
    steps = [_block_if_rolled_back(plan_input, step) for step in draft_steps(plan_input)]
    steps = [_block_if_files_in_use(plan_input, _block_if_other_host_affected(plan_input, step)) for step in steps]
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
        steps = _plan_pull_only_steps(plan_input, server)
    else:
        steps = []
        for subject in map(plan_input.for_certificate, configured):
            drafted = (
                _plan_imported_certificate(plan_input, subject)
                or _plan_fetch_if_renewed(plan_input, subject)
                or _plan_configured_certificate(plan_input, subject)
            )
            steps.append(_guard_against_config_mistakes(plan_input, drafted))
        steps = sorted(
            [*steps, *_plan_unconfigured_certificates(plan_input, server)],
            key=lambda step: _ACTION_ORDER.index(step.action),
        )
    if plan_input.cleanup and (plan_input.pull_only or configured):
        steps += _plan_unused_file_removals(plan_input, server, steps)
    elif plan_input.pull_only:  # files of certificates that the server no longer has: warn if they are still in use
        orphaned = (
            identity
            for identity in plan_input.record
            if not (identity in configured or identity in server or plan_input.find_other_config_listing(identity))
        )
        steps += [
            plan_input.for_certificate(identity).make_step(StepAction.REMOVE, _NO_LONGER_ON_SERVER_REASON)
            for identity in orphaned
        ]
    return [_retry_failed_backup(plan_input, step) for step in steps]


def _plan_pull_only_steps(plan_input: PlanInput, server: Mapping[str, Certificate]) -> list[PlannedStep]:
    """Return the steps of pull-only mode: install the server's certificates, and change nothing else.

    Certificates of ACME clients and devices are left out, because their keys never leave the client or device.
    """
    steps = []
    for subject in map(
        plan_input.for_certificate, dict.fromkeys([*server, *plan_input.config.certificates_by_identity])
    ):
        configured = subject.configured
        server_certificate = subject.server_certificate
        if (server_certificate and server_certificate.acme_account) or (configured and configured.device_key):
            continue
        if server_certificate is None:
            reason = (
                f"{_NO_LONGER_ON_SERVER_REASON}. The installed files are no longer renewed; "
                f"{_format_delete_advice(subject.identity)}"
            )
            steps.append(
                subject.make_blocked_step(reason) if subject.entry else subject.make_keep_step(_NOT_ON_SERVER_REASON)
            )
            continue
        step = _plan_file_update(subject, server_certificate, backup_enabled=True)
        ignored = _describe_settings_ignored_in_pull_mode(configured, server_certificate) if configured else ""
        if ignored and step.action is StepAction.KEEP and not step.blocked:
            step = replace(step, reason=f"{step.reason}, {ignored}")
        steps.append(step)
    return steps


def _describe_settings_ignored_in_pull_mode(configured: ConfiguredCertificate, server_certificate: Certificate) -> str:
    """Describe the configured settings that the server's certificate lacks; empty if there is no difference."""
    missing_names = sorted(get_certificate_names(configured) - get_certificate_names(server_certificate))
    if missing_names:
        advice = "with -client.pull-only, domains must be added on the server, not in the agent's configuration"
        return f"but the certificate lacks {format_truncated_name_list(missing_names)}: {advice}"
    different = [
        field
        for field in find_differing_fields(CommonSection(), configured, server_certificate)
        if getattr(configured, field)
    ]
    ignored = [field for field in different if field not in {"domain", "san"}]
    if ignored:
        return (
            f"but {format_truncated_name_list(ignored)} in the configuration is ignored with -client.pull-only: edit "
            "the certificate on the server"
        )
    return ""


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


def would_reinstall_rolled_back_version(plan_input: PlanInput, step: PlannedStep) -> bool:
    """Return whether a step would install a version that was rolled back recently."""
    entry = plan_input.record.get(step.identity)
    if plan_input.forced or step.action not in {StepAction.FETCH, StepAction.RESTORE} or not (entry and entry.given_up):
        return False
    waiting = should_wait_until(
        entry.given_up_at + ROLLBACK_RETRY_DELAY_SECONDS, plan_input.now, ROLLBACK_RETRY_DELAY_SECONDS
    )
    return waiting and step.server_certificate is not None and step.server_certificate.fingerprint == entry.given_up


def _block_if_rolled_back(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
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


def _block_if_other_host_affected(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would change or delete a certificate that another host lists."""
    other_hosts = plan_input.other_hosts.get(step.identity)
    server_certificate = step.server_certificate
    if other_hosts is None or server_certificate is None or not may_affect_other_hosts(step):
        return step
    if isinstance(other_hosts, FailedServerQuery):
        explanation = (
            f"the agent could not check whether another host uses it: {other_hosts.reason}; "
            f"{_format_delete_advice(step.identity)}"
        )
        return _hold_back_planned_deletion(step, explanation) if step.action is StepAction.DELETE else step
    other_host = next(iter(other_hosts), "")
    if step.configured is None:
        advice = _format_delete_advice(step.identity, f"this host was renamed from {other_host}")
        explanation = (
            f"the host {other_host} still lists it: {advice}; otherwise, switch this host's services to other files, "
            f"then delete {STATE_FILE_NAME} in certificate_dir"
        )
        return (
            _hold_back_planned_deletion(replace(step, reason=_UNCONFIGURED_REASON), explanation) if other_host else step
        )
    common = plan_input.config.common
    entry = plan_input.record.get(step.identity)
    changed_fields = (
        []
        if _requires_new_key(server_certificate)
        else find_differing_fields(common, step.configured, server_certificate)
    )
    if (
        other_host and changed_fields and entry and entry.asked == digest_configured_settings(common, step.configured)
    ):  # only the server's copy changed
        subject = plan_input.for_certificate(step.identity)
        if (
            subject.disk.fingerprint
            and common.certificate_deploy
            and get_certificate_names(step.configured) <= get_certificate_names(server_certificate)
        ):
            file_step = _plan_file_update(subject, server_certificate, backup_enabled=common.certificate_backup)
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
            if installed_fingerprint == server_certificate.fingerprint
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


def _requires_new_key(server_certificate: Certificate) -> bool:
    return isinstance(server_certificate, ListedCertificate) and server_certificate.new_key_wanted


def _block_if_files_in_use(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would delete files that a service needs in order to start."""
    usage = plan_input.in_use.get(step.identity)
    return (
        _hold_back_planned_deletion(step, usage)
        if usage and step.action in {StepAction.DELETE, StepAction.REMOVE}
        else step
    )


def _plan_imported_certificate(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep | None:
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
    if not as_configured or plan_input.order_now == subject.identity or plan_input.now >= imported.order_from:
        return None
    defect = _describe_file_defect(subject)
    if defect:
        return subject.make_step(StepAction.REPAIR, defect)
    expiry_date = datetime.fromtimestamp(imported.not_after, UTC).date()
    order_date = datetime.fromtimestamp(imported.order_from, UTC).date()
    return subject.make_keep_step(
        f"imported from {imported.source}, valid until {expiry_date}; a new certificate will be ordered on {order_date}"
    )


def _plan_fetch_if_renewed(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep | None:
    """Return `FETCH` if the server has renewed the certificate, otherwise None.

    The fetch precedes any change of settings, which could keep failing until the installed version has expired.
    """
    if not (
        subject.server_certificate and subject.disk.renewed_on_server and plan_input.config.common.certificate_deploy
    ):
        return None
    rolled_back = subject.entry is not None and subject.entry.given_up == subject.server_certificate.fingerprint
    return (
        None
        if rolled_back or _requires_new_key(subject.server_certificate)
        else subject.make_step(StepAction.FETCH, _OTHER_VERSION_REASON)
    )


def _plan_configured_certificate(plan_input: PlanInput, subject: CertificatePlanInput) -> PlannedStep:
    """Return the step that makes a certificate match its configuration."""
    common = plan_input.config.common
    configured = subject.configured
    server_certificate = subject.server_certificate
    disk = subject.disk
    assert configured is not None
    if (
        server_certificate
        and configured.device_key
        and has_server_version_regressed(server_certificate, subject.entry, plan_input.now)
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
    if changed_fields or _requires_new_key(server_certificate):
        reason = (
            "the server requires a new key"
            if _requires_new_key(server_certificate)
            else f"{format_truncated_name_list(changed_fields)} changed"
        )
        rotate_key = (
            _requires_new_key(server_certificate)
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
        return _plan_file_update(subject, server_certificate, backup_enabled=common.certificate_backup)
    if disk.pending_key_matches:
        return subject.make_step(StepAction.FETCH, "the private key has not been backed up yet")
    return subject.make_keep_step(
        "up to date on the server; no files are installed, because certificate_deploy is false"
    )


def _guard_against_config_mistakes(plan_input: PlanInput, step: PlannedStep) -> PlannedStep:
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
    revocation_skip_reason = doubt if common.revoke_on_update else ""
    if common.certificate_deploy and not (disk.fingerprint or (entry and entry.fingerprint)):
        revocation_skip_reason = (
            "certificate_dir has no earlier version of the certificate, which may still be in use. Unless the "
            "certificate is new on this host, check that certificate_dir is the right directory and persists across "
            "restarts"
        )
    final = step.action is StepAction.REISSUE and bool(
        dropped_names or (common.revoke_on_update and not revocation_skip_reason)
    )
    return replace(step, revocation_skip_reason=revocation_skip_reason, final=final)


def _plan_creation(
    common: CommonSection, configured: ConfiguredCertificate, subject: CertificatePlanInput
) -> PlannedStep:
    has_key = subject.disk.key is FileState.PRESENT
    must_keep_key = common.certificate_keyfile_no_generate
    if must_keep_key and not has_key and not configured.device_key:
        return subject.make_blocked_step(
            "there is no key file, and certificate_keyfile_no_generate is set: put the private key into "
            "certificate_dir, or remove that setting"
        )
    wants_other_key = (
        subject.disk.key_type != configured_key_type(configured) or configured.key_renewal is KeyRenewal.RENEW
    )
    needs_new_key = not has_key or (wants_other_key and not must_keep_key)
    return subject.make_step(
        StepAction.CREATE, "the certificate does not exist on the server yet", new_key=needs_new_key
    )


def _plan_file_update(
    subject: CertificatePlanInput, server_certificate: Certificate, *, backup_enabled: bool
) -> PlannedStep:
    """Return the step that the installed files need, given that the certificate on the server needs no change."""
    disk = subject.disk
    if disk.has_unreadable_file:
        return subject.make_blocked_step(f"the installed files can't be read: {disk.read_error}")
    missing = disk.certificate is FileState.MISSING
    outdated = not missing and disk.fingerprint != server_certificate.fingerprint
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
    if disk.chain is FileState.MISSING and not server_certificate.bundle:
        return subject.make_step(StepAction.FETCH, "the chain file is missing")
    defect = _describe_file_defect(subject)
    return subject.make_step(StepAction.REPAIR, defect) if defect else subject.make_keep_step("up to date")


def _describe_file_defect(subject: CertificatePlanInput) -> str:
    """Describe missing formats or wrong permissions of an otherwise current installation; empty if there are none."""
    formats = subject.configured.formats if subject.configured else ()
    lacking = [file_format for file_format in formats if file_format not in subject.disk.formats]
    return (
        f"files in these formats must be created: {format_truncated_name_list(lacking)}"
        if lacking
        else subject.disk.permission_problem
    )


# The rest of this module plans for certificates that the configuration does not list. Such a certificate is deleted
# only if it was removed from a configuration that appears complete. If it may have vanished by mistake, it is kept
# until an administrator decides.

_UNCONFIGURED_REASON = "the certificate is no longer in the configuration"
_NO_LONGER_ON_SERVER_REASON = (
    "the server no longer lists the certificate for this agent: it was deleted, or the token lost access to it"
)
_NOT_ON_SERVER_REASON = (
    "the certificate is not on the server, or this token has no access to it, and a pull-only agent requests no "
    "certificates. Request the certificate on the server, and run its install command on this host. "
    "`acme-manager-client list` shows the certificates that this host may fetch"
)
_MAX_EXTRA_DELETION_DELAY_SECONDS = 30 * 86400.0  # `delay_before_delete` may have been longer before


def _plan_unconfigured_certificates(plan_input: PlanInput, server: Mapping[str, Certificate]) -> list[PlannedStep]:
    """Return the steps for certificates that are on the server or in the state file, but not in the configuration."""
    configured = plan_input.config.certificates_by_identity
    moved_configs = (
        other_config for other_config in plan_input.other_configs if other_config.state is OtherConfigStatus.MOVED
    )
    moved_identities = {identity for other_config in moved_configs for identity in other_config.identities}
    owned_entries = {
        identity: entry
        for identity, entry in plan_input.record.items()
        if entry.ours and identity not in moved_identities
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


def _plan_unused_file_removals(
    plan_input: PlanInput, server: Mapping[str, Certificate], steps: Sequence[PlannedStep]
) -> list[PlannedStep]:
    """Plan the removal of files that the agent wrote for certificates neither on the server nor configured."""
    planned = {*plan_input.config.certificates_by_identity, *server, *(step.identity for step in steps)}
    removals = list[PlannedStep]()
    empty_server_doubt = "the server lists no certificates at all, so the agent may be using the wrong server or token"
    for subject in [plan_input.for_certificate(identity) for identity in plan_input.record if identity not in planned]:
        doubt = _explain_uncertain_ownership(plan_input, subject.identity)
        if not doubt and not server:
            doubt = f"{empty_server_doubt}; {_format_delete_advice(subject.identity)}"
        if doubt:
            removals.append(_make_held_deletion_step(plan_input, subject, doubt))
        else:
            removals.append(
                subject.make_step(
                    StepAction.REMOVE, "the certificate is neither on the server nor in the configuration", final=True
                )
            )
    return _enforce_deletion_limit(plan_input, removals)


def _hold_back_planned_deletion(step: PlannedStep, reason: str) -> PlannedStep:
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
    doubt = _explain_uncertain_ownership(plan_input, subject.identity) or _explain_suspected_accidental_removal(
        plan_input, subject.identity, replacement
    )
    if doubt:
        return replace(_make_held_deletion_step(plan_input, subject, doubt), replaced_by=replacement)
    if subject.server_certificate is None:
        return subject.make_step(StepAction.REMOVE, f"{_UNCONFIGURED_REASON}, and not on the server either", final=True)
    delete_at = max(plan_input.clock_readings) + plan_input.config.common.delay_before_delete
    if (
        0 < entry.delete_from <= delete_at + _MAX_EXTRA_DELETION_DELAY_SECONDS
    ):  # a later date was recorded while a clock was ahead
        delete_at = entry.delete_from
    if min(plan_input.clock_readings) >= delete_at:  # by both clocks, this host's and the server's
        return subject.make_step(StepAction.DELETE, _UNCONFIGURED_REASON, final=True)
    return subject.make_step(
        StepAction.SCHEDULE, f"{_UNCONFIGURED_REASON}, and is deleted after delay_before_delete", at=delete_at
    )


def _explain_uncertain_ownership(plan_input: PlanInput, identity: str) -> str:
    """Return why this agent's configuration may not decide about a certificate's deletion; empty if it may."""
    other_config = plan_input.find_other_config_listing(identity)
    if plan_input.config_doubt:
        return f"the certificate is not in the configuration, but is kept because {plan_input.config_doubt}"
    if other_config is None:
        return ""
    if other_config.state is OtherConfigStatus.PRESENT:
        return (
            f"the certificate belongs to {other_config.path}, which uses the same certificate_dir: list all "
            "certificates in one configuration file, and run one agent"
        )
    return (
        f"the certificate was requested by the configuration file {other_config.path}, which no longer exists; "
        f"{_format_delete_advice(identity)}"
    )


def _explain_suspected_accidental_removal(plan_input: PlanInput, identity: str, replacement: str) -> str:
    """Return why a certificate may have left the configuration by mistake; empty for an ordinary removal."""
    if not plan_input.config.certificates:
        return (
            "not deleted automatically, because the configuration lists no certificates at all; "
            f"{_format_delete_advice(identity)}"
        )
    if not replacement:
        return ""
    return (
        f"not deleted automatically, because the configuration lists '{replacement}' in its place, and services "
        f"may still use the old files; {_format_delete_advice(identity)}"
    )


def _format_delete_advice(
    identity: str, condition: str = "no service on any host uses the certificate any more"
) -> str:
    return f"if {condition}, run: acme-manager-client delete {shlex.quote(identity)}"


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
        f"{deletion_count} deletions are due at once, more than -client.max-deletions={max_deletions} allows. "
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
