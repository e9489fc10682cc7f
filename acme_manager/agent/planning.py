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
    ClientConfig,
    CommonSection,
    Format,
    KeyRenewal,
    ListedNames,
    WantedCertificate,
    names_of,
)
from acme_manager.agent.diff import differences, has_gone_back, key_type_of, remade_for, wish_of
from acme_manager.agent.files.layout import RECORD
from acme_manager.agent.state.model import KnownCertificate, Record
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.clock_skew import SKEW, waits
from acme_manager.domain.confusables import mistyped
from acme_manager.domain.names import names_in
from acme_manager.domain.request import listed


class StepKind(enum.StrEnum):
    """The action that a planned step performs on a certificate."""

    KEEP = "keep"
    CREATE = "create"  # create a certificate on the server, then install its files
    REMAKE = "remake"  # reissue on the server, because settings changed or the key is lost, then install the files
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

    action: StepKind
    identity: str
    reason: str
    wanted: WantedCertificate | None = None
    present: Certificate | None = None
    new_key: bool = False
    blocked: bool = False
    held: bool = False
    final: bool = False
    at: float = 0.0  # Unix time, for SCHEDULE
    replaced_by: str = ""  # for a held deletion: the identity that the configuration lists in the certificate's place
    spared: str = ""  # for REISSUE: why the old certificate is not revoked, despite `revoke_on_update`
    refused_csr: str = ""  # with `new_key`: a CSR whose key the server or the CA has just refused

    def __str__(self) -> str:
        return f"{self.action} {self.identity}: {self.reason}"

    def blocked_by(self, reason: str) -> PlannedStep:
        """Return a blocked `KEEP` step to replace this step, which the agent must not apply automatically."""
        return Subject(identity=self.identity, wanted=self.wanted, present=self.present).blocked(reason)


class Unknown(msgspec.Struct, frozen=True):
    """Stands in for data that could not be fetched from the server."""

    why: str


class FileState(enum.StrEnum):
    """Whether a file exists and can be read."""

    MISSING = "missing"
    UNREADABLE = "unreadable"
    PRESENT = "present"


class OnDisk(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one certificate's files."""

    certificate: FileState = FileState.MISSING
    key: FileState = FileState.MISSING
    chain: FileState = FileState.MISSING
    fingerprint: str = ""  # of the certificate file
    key_fits: bool = False  # the key matches the installed certificate or, if that file is missing, the server's
    key_type: str = ""  # as in the configuration, in lower case
    awaited: bool = False  # a pending key matches the certificate that the server now has
    renewed: bool = False  # the server has another version for the same key and names
    unrecorded: bool = False  # requested with this host's key, by the Go original or by an interrupted run
    formats: frozenset[Format] = frozenset()  # that exist and belong to the installed version
    untidy: str = ""  # a wrong mode, owner or group; empty: none
    trouble: str = ""  # why a file is unreadable

    @property
    def unreadable(self) -> bool:
        """Whether the certificate, key or chain file can't be read."""
        return FileState.UNREADABLE in {self.certificate, self.key, self.chain}


NOTHING = OnDisk()


class Subject(msgspec.Struct, frozen=True, kw_only=True):
    """One certificate's configuration, server version, state file entry and installed files."""

    identity: str
    wanted: WantedCertificate | None = None
    present: Certificate | None = None
    entry: KnownCertificate | None = None  # in the state file
    disk: OnDisk = NOTHING

    def step(self, action: StepKind, reason: str, **more: Any) -> PlannedStep:
        """Return a planned step for this certificate."""
        return PlannedStep(
            action=action, identity=self.identity, reason=reason, wanted=self.wanted, present=self.present, **more
        )

    def keep(self, reason: str, **more: Any) -> PlannedStep:
        """Return a step that leaves this certificate unchanged."""
        return self.step(StepKind.KEEP, reason, **more)

    def blocked(self, reason: str) -> PlannedStep:
        """Return a step for a change to this certificate that the agent must not make automatically."""
        return self.keep(reason, blocked=True)


class NeighbourState(enum.Enum):
    """The status of another configuration file that has listed certificates in the same `certificate_dir`."""

    PRESENT = enum.auto()  # still uses the folder
    MOVED = enum.auto()  # now uses a different folder
    GONE = enum.auto()  # the file no longer exists


class Neighbour(msgspec.Struct, frozen=True, kw_only=True):
    """Another agent configuration file that uses, or has used, the same `certificate_dir`."""

    path: str
    state: NeighbourState
    listed: frozenset[str]  # of the certificates that belong to that configuration


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that the plan of a run is based on.

    The last three fields map identities, and only cover certificates whose step depends on them; see
    `inspection.add_safety_checks`.
    """

    config: ClientConfig
    server: Mapping[str, Certificate] | Unknown  # by identity
    disk: Mapping[str, OnDisk]
    record: Record
    now: float  # Unix seconds
    server_now: float | None = None  # the server's time; None: unknown
    max_deletions: int | None = 1  # per run; None: unlimited
    unclear: str = ""  # why the configuration may be incomplete
    listed: frozenset[str] = frozenset()  # identities; empty: unknown
    neighbours: Sequence[Neighbour] = ()
    kept: Mapping[str, str] = {}  # certificates of which this host still has an earlier version, and why
    due: str = ""  # the identity of an imported certificate to order before its renewal date
    pull: bool = False  # install the server's certificates, and change nothing else
    cleanup: bool = False  # also remove unused files
    forced: bool = False  # also retry versions that were rolled back
    backed_up: bool = False
    elsewhere: Mapping[str, Mapping[str, str] | Unknown] = {}  # installed fingerprint by host name
    in_use: Mapping[str, str] = {}  # which service or service configuration uses the files, and the remedy
    unfit: Mapping[str, str] = {}  # why the version that a rollback restored can't stay installed

    @property
    def clocks(self) -> tuple[float, ...]:
        """This host's time, followed by the server's time if the two differ by more than the tolerated skew."""
        if self.server_now is not None and abs(self.now - self.server_now) > SKEW:
            return (self.now, self.server_now)
        return (self.now,)

    def neighbour(self, identity: str) -> Neighbour | None:
        """Return the other configuration that a certificate belongs to, if there is one."""
        return next((other_config for other_config in self.neighbours if identity in other_config.listed), None)

    def subject(self, identity: str) -> Subject:
        """Return the part of the plan input that concerns one certificate."""
        return Subject(
            identity=identity,
            wanted=self.config.wanted.get(identity),
            present=None if isinstance(self.server, Unknown) else self.server.get(identity),
            entry=self.record.get(identity),
            disk=self.disk.get(identity, NOTHING),
        )


_OTHER_VERSION = "the server has a different version of the certificate"
_ORDER = list(StepKind)
GIVEN_UP_FOR = 86400.0  # the command may have failed for a reason unrelated to the new version


def plan(situation: Situation) -> list[PlannedStep]:
    """Return the steps of a run: creations before deletions, `KEEP` where there is nothing to do."""
    steps = [_unless_given_up(situation, step) for step in draft(situation)]
    steps = [_unless_in_use(situation, _with_regard_to_others(situation, step)) for step in steps]
    # In pull-only mode, unused files stay until the next cleanup.
    return [step for step in steps if step.action is not StepKind.REMOVE or situation.cleanup or not situation.pull]


def draft(situation: Situation) -> list[PlannedStep]:
    """Return the steps of a run before the checks for other hosts, services and rollbacks."""
    server = situation.server
    configured = situation.config.wanted
    if isinstance(server, Unknown):
        identities = situation.disk if situation.pull else dict.fromkeys([*configured, *situation.record])
        reason = f"the server's certificates could not be fetched: {server.why}"
        return [Subject(identity=identity).keep(reason) for identity in identities]
    if situation.pull:
        steps = _pulled(situation, server)
    else:
        steps = []
        for subject in map(situation.subject, configured):
            drafted = _imported(situation, subject) or _renewed(situation, subject) or _step_for(situation, subject)
            steps.append(_careful(situation, drafted))
        steps = sorted([*steps, *_unlisted(situation, server)], key=lambda step: _ORDER.index(step.action))
    if situation.cleanup and (situation.pull or configured):
        steps += _unused(situation, server, steps)
    elif situation.pull:  # files of certificates that the server no longer has: warn if they are still in use
        orphaned = (
            identity
            for identity in situation.record
            if not (identity in configured or identity in server or situation.neighbour(identity))
        )
        steps += [situation.subject(identity).step(StepKind.REMOVE, _OUT_OF_SIGHT) for identity in orphaned]
    return [_also_backed_up(situation, step) for step in steps]


def _pulled(situation: Situation, server: Mapping[str, Certificate]) -> list[PlannedStep]:
    """Return the steps of pull-only mode: install the server's certificates, and change nothing else.

    Certificates of ACME clients and devices are left out, because their keys never leave the client or device.
    """
    steps = []
    for subject in map(situation.subject, dict.fromkeys([*server, *situation.config.wanted])):
        configured = subject.wanted
        server_certificate = subject.present
        if (server_certificate and server_certificate.acme_account) or (configured and configured.device_key):
            continue
        if server_certificate is None:
            reason = f"{_OUT_OF_SIGHT}. The installed files are no longer renewed; {_remedy(subject.identity)}"
            steps.append(subject.blocked(reason) if subject.entry else subject.keep(_NOT_SHOWN))
            continue
        step = _step_for_files(subject, server_certificate, backup=True)
        ignored = _ignored_in_pull_mode(configured, server_certificate) if configured else ""
        if ignored and step.action is StepKind.KEEP and not step.blocked:
            step = replace(step, reason=f"{step.reason}, {ignored}")
        steps.append(step)
    return steps


def _ignored_in_pull_mode(wanted: WantedCertificate, present: Certificate) -> str:
    """Describe the configured settings that the server's certificate lacks; empty if there is no difference."""
    missing_names = sorted(names_of(wanted) - names_of(present))
    if missing_names:
        advice = "with -client.pull-only, domains must be added on the server, not in the agent's configuration"
        return f"but the certificate lacks {listed(missing_names)}: {advice}"
    different = [field for field in differences(CommonSection(), wanted, present) if getattr(wanted, field)]
    ignored = [field for field in different if field not in {"domain", "san"}]
    if ignored:
        return (
            f"but {listed(ignored)} in the configuration is ignored with -client.pull-only: edit the certificate on "
            "the server"
        )
    return ""


def _also_backed_up(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or a `FETCH` step if the certificate is up to date but its backup is outstanding."""
    entry = situation.record.get(step.identity)
    up_to_date = step.action is StepKind.KEEP and not step.blocked
    if not (situation.backed_up and up_to_date and step.wanted and step.present and entry and entry.unsaved):
        return step
    return replace(step, action=StepKind.FETCH, reason="the certificate has not been backed up yet")


def is_given_up(situation: Situation, step: PlannedStep) -> bool:
    """Return whether a step would install a version that was rolled back recently."""
    entry = situation.record.get(step.identity)
    if situation.forced or step.action not in {StepKind.FETCH, StepKind.RESTORE} or not (entry and entry.given_up):
        return False
    waiting = waits(entry.given_up_at + GIVEN_UP_FOR, situation.now, GIVEN_UP_FOR)
    return waiting and step.present is not None and step.present.fingerprint == entry.given_up


def _unless_given_up(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would install a rolled-back version while the previous one is usable."""
    if not is_given_up(situation, step):
        return step
    unusable_reason = situation.unfit.get(step.identity)
    if unusable_reason:
        return replace(step, reason=f"the installed version {unusable_reason}")
    return step.blocked_by(
        "the new version of the certificate was rolled back because post_cmd_run failed with it. The agent retries "
        "after a day. To retry now, run: systemctl reload acme-manager-client"
    )


def may_harm_others(step: PlannedStep) -> bool:
    """Return whether a step changes or deletes a certificate on the server, which other hosts may list too."""
    server_changes = {StepKind.DELETE, StepKind.REMAKE, StepKind.CHANGE}
    return step.present is not None and (step.held or step.action in server_changes)


def _with_regard_to_others(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would change or delete a certificate that another host lists."""
    other_hosts = situation.elsewhere.get(step.identity)
    server_certificate = step.present
    if other_hosts is None or server_certificate is None or not may_harm_others(step):
        return step
    if isinstance(other_hosts, Unknown):
        explanation = (
            f"the agent could not check whether another host uses it: {other_hosts.why}; {_remedy(step.identity)}"
        )
        return _held_back(step, explanation) if step.action is StepKind.DELETE else step
    other_host = next(iter(other_hosts), "")
    if step.wanted is None:
        advice = _remedy(step.identity, f"this host was renamed from {other_host}")
        explanation = (
            f"the host {other_host} still lists it: {advice}; otherwise, switch this host's services to other files, "
            f"then delete {RECORD} in certificate_dir"
        )
        return _held_back(replace(step, reason=_GONE), explanation) if other_host else step
    common = situation.config.common
    entry = situation.record.get(step.identity)
    changed_fields = [] if _is_leaked(server_certificate) else differences(common, step.wanted, server_certificate)
    if (
        other_host and changed_fields and entry and entry.asked == wish_of(common, step.wanted)
    ):  # only the server's copy changed
        subject = situation.subject(step.identity)
        if (
            subject.disk.fingerprint
            and common.certificate_deploy
            and names_of(step.wanted) <= names_of(server_certificate)
        ):
            file_step = _step_for_files(subject, server_certificate, backup=common.certificate_backup)
            if file_step.action is not StepKind.KEEP:
                return file_step
        return subject.keep(
            f"the host {other_host} lists the same certificate, and {listed(changed_fields)} on the server now "
            "differs from this host's configuration. Use the same settings on both hosts, with certificate_backup and "
            "storage.vault, or give the certificate a different 'name' on one host, which also renames its files",
            blocked=step.action is StepKind.REMAKE,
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
    if host_with_old_version and step.new_key and not situation.config.common.certificate_backup:
        reason += (
            f"; the host {host_with_old_version} uses the old certificate, and can only get the new key if "
            "certificate_backup is set on both hosts"
        )
    return replace(step, reason=reason)


def _is_leaked(present: Certificate) -> bool:
    return isinstance(present, ListedNames) and present.new_key_wanted


def _unless_in_use(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would delete files that a service needs in order to start."""
    usage = situation.in_use.get(step.identity)
    return _held_back(step, usage) if usage and step.action in {StepKind.DELETE, StepKind.REMOVE} else step


def _imported(situation: Situation, one: Subject) -> PlannedStep | None:
    """Return `KEEP` or `REPAIR` for an imported certificate that is still as configured and not due for renewal."""
    disk = one.disk
    entry = one.entry
    configured = one.wanted
    if one.present or configured is None or entry is None or entry.imported is None:
        return None
    imported = entry.imported
    as_configured = (
        disk.key_fits
        and disk.fingerprint == entry.fingerprint
        and disk.key_type == (configured.key_type.lower() or disk.key_type)
        and frozenset(imported.names) == names_of(configured)
    )
    if not as_configured or situation.due == one.identity or situation.now >= imported.order_from:
        return None
    defect = _defect(one)
    if defect:
        return one.step(StepKind.REPAIR, defect)
    expiry_date = datetime.fromtimestamp(imported.not_after, UTC).date()
    order_date = datetime.fromtimestamp(imported.order_from, UTC).date()
    return one.keep(
        f"imported from {imported.source}, valid until {expiry_date}; a new certificate will be ordered on {order_date}"
    )


def _renewed(situation: Situation, one: Subject) -> PlannedStep | None:
    """Return `FETCH` if the server has renewed the certificate, otherwise None.

    The fetch precedes any change of settings, which could keep failing until the installed version has expired.
    """
    if not (one.present and one.disk.renewed and situation.config.common.certificate_deploy):
        return None
    rolled_back = one.entry is not None and one.entry.given_up == one.present.fingerprint
    return None if rolled_back or _is_leaked(one.present) else one.step(StepKind.FETCH, _OTHER_VERSION)


def _step_for(situation: Situation, one: Subject) -> PlannedStep:
    """Return the step that makes a certificate match its configuration."""
    common = situation.config.common
    configured = one.wanted
    server_certificate = one.present
    disk = one.disk
    assert configured is not None
    if server_certificate and configured.device_key and has_gone_back(server_certificate, one.entry, situation.now):
        # The server's version may have been revoked.
        return one.step(StepKind.REMAKE, "the server has an older version than the device", new_key=True)
    if not (common.certificate_deploy or common.certificate_backup or configured.device_key):
        return one.blocked(
            "the certificate is not requested, because its private key would be lost: set certificate_deploy and "
            "certificate_dir, or certificate_backup and storage.vault"
        )
    if disk.unreadable:
        return one.blocked(f"the installed files can't be read: {disk.trouble}")
    if server_certificate is None:
        return _creation(common, configured, one)
    changed_fields = remade_for(common, configured, server_certificate)
    if changed_fields or _is_leaked(server_certificate):
        reason = (
            "the server requires a new key" if _is_leaked(server_certificate) else f"{listed(changed_fields)} changed"
        )
        rotate_key = (
            _is_leaked(server_certificate) or "key_type" in changed_fields or configured.key_renewal is KeyRenewal.RENEW
        )
        # The existing key can be reused if it is on this host, or in the backup.
        key_available = disk.key is FileState.PRESENT or (common.certificate_backup and not common.certificate_deploy)
        return one.step(StepKind.REMAKE, reason, new_key=rotate_key or not key_available)
    edited_fields = differences(common, configured, server_certificate)
    if edited_fields:
        return one.step(StepKind.CHANGE, f"{listed(edited_fields)} changed")
    if configured.device_key:
        return one.keep("up to date on the server; the private key is on the device")
    if common.certificate_deploy:
        return _step_for_files(one, server_certificate, backup=common.certificate_backup)
    if disk.awaited:
        return one.step(StepKind.FETCH, "the private key has not been backed up yet")
    return one.keep("up to date on the server; no files are installed, because certificate_deploy is false")


def _careful(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Block, delay or soften a step that may stem from a configuration mistake.

    Such a step could drop a domain, revoke a certificate that is in use, or order a truncated name.
    """
    configured = step.wanted
    server_certificate = step.present
    common = situation.config.common
    if step.action is StepKind.CREATE:  # a file that is still being written may end in a truncated name
        return replace(step, final=bool(situation.unclear))
    if step.action not in {StepKind.REMAKE, StepKind.RESTORE} or configured is None or server_certificate is None:
        return step
    other_config = situation.neighbour(step.identity)
    dropped_names = sorted(names_of(server_certificate) - names_of(configured))
    doubt = situation.unclear
    if other_config and other_config.state is not NeighbourState.GONE:
        doubt = f"{other_config.path} lists the same certificate"
    if doubt and (dropped_names or common.revoke_on_update) and remade_for(common, configured, server_certificate):
        cost = "the old certificate would be revoked"
        if dropped_names:
            cost = f"{listed(dropped_names)} would be removed from the certificate"
        return step.blocked_by(f"{step.reason}, but the certificate is not reissued, because {cost} and {doubt}")
    entry = situation.record.get(step.identity)
    disk = situation.disk.get(step.identity, NOTHING)
    revocation_skip_reason = doubt if common.revoke_on_update else ""
    if common.certificate_deploy and not (disk.fingerprint or (entry and entry.fingerprint)):
        revocation_skip_reason = (
            "certificate_dir has no earlier version of the certificate, which may still be in use. Unless the "
            "certificate is new on this host, check that certificate_dir is the right directory and persists across "
            "restarts"
        )
    final = step.action is StepKind.REMAKE and bool(
        dropped_names or (common.revoke_on_update and not revocation_skip_reason)
    )
    return replace(step, spared=revocation_skip_reason, final=final)


def _creation(common: CommonSection, wanted: WantedCertificate, one: Subject) -> PlannedStep:
    has_key = one.disk.key is FileState.PRESENT
    must_keep_key = common.certificate_keyfile_no_generate
    if must_keep_key and not has_key and not wanted.device_key:
        return one.blocked(
            "there is no key file, and certificate_keyfile_no_generate is set: put the private key into "
            "certificate_dir, or remove that setting"
        )
    wants_other_key = one.disk.key_type != key_type_of(wanted) or wanted.key_renewal is KeyRenewal.RENEW
    needs_new_key = not has_key or (wants_other_key and not must_keep_key)
    return one.step(StepKind.CREATE, "the certificate does not exist on the server yet", new_key=needs_new_key)


def _step_for_files(one: Subject, present: Certificate, *, backup: bool) -> PlannedStep:
    """Return the step that the installed files need, given that the certificate on the server needs no change."""
    disk = one.disk
    if disk.unreadable:
        return one.blocked(f"the installed files can't be read: {disk.trouble}")
    missing = disk.certificate is FileState.MISSING
    outdated = not missing and disk.fingerprint != present.fingerprint
    if disk.key is FileState.MISSING or not (outdated or disk.key_fits):
        key_problem = "is missing" if disk.key is FileState.MISSING else "does not match the certificate"
        if backup or not present.csr:  # without a CSR, the server created the key, and returns it
            return one.step(StepKind.RESTORE, f"the key {key_problem}")
        key_usable = (
            disk.key is FileState.PRESENT and one.wanted is not None and disk.key_type == key_type_of(one.wanted)
        )
        return one.step(StepKind.REMAKE, f"the key {key_problem}, and there is no backup", new_key=not key_usable)
    if missing or outdated:
        return one.step(StepKind.FETCH, "the certificate file is missing" if missing else _OTHER_VERSION)
    if disk.chain is FileState.MISSING and not present.bundle:
        return one.step(StepKind.FETCH, "the chain file is missing")
    defect = _defect(one)
    return one.step(StepKind.REPAIR, defect) if defect else one.keep("up to date")


def _defect(one: Subject) -> str:
    """Describe missing formats or wrong permissions of an otherwise current installation; empty if there are none."""
    formats = one.wanted.formats if one.wanted else ()
    lacking = [file_format for file_format in formats if file_format not in one.disk.formats]
    return f"files in these formats must be created: {listed(lacking)}" if lacking else one.disk.untidy


# The rest of this module plans for certificates that the configuration does not list. Such a certificate is deleted
# only if it was removed from a configuration that appears complete. If it may have vanished by mistake, it is kept
# until an administrator decides.

_GONE = "the certificate is no longer in the configuration"
_OUT_OF_SIGHT = (
    "the server no longer lists the certificate for this agent: it was deleted, or the token lost access to it"
)
_NOT_SHOWN = (
    "the certificate is not on the server, or this token has no access to it, and a pull-only agent requests no "
    "certificates. Request the certificate on the server, and run its install command on this host. "
    "`acme-manager-client list` shows the certificates that this host may fetch"
)
_LONGEST_WRONG = 30 * 86400.0  # `delay_before_delete` may have been longer before


def _unlisted(situation: Situation, server: Mapping[str, Certificate]) -> list[PlannedStep]:
    """Return the steps for certificates that are on the server or in the state file, but not in the configuration."""
    configured = situation.config.wanted
    moved_configs = (
        other_config for other_config in situation.neighbours if other_config.state is NeighbourState.MOVED
    )
    moved_identities = {identity for other_config in moved_configs for identity in other_config.listed}
    owned_entries = {
        identity: entry
        for identity, entry in situation.record.items()
        if entry.ours and identity not in moved_identities
    }
    steps = [
        situation.subject(identity).keep(
            "the certificate is not in the configuration, but is kept because this agent did not create it"
        )
        for identity in server
        if identity not in configured and identity not in owned_entries
    ]
    steps += [
        _deletion(situation, situation.subject(identity), entry)
        for identity, entry in owned_entries.items()
        if identity not in configured
    ]
    return _within_limit(situation, steps)


def _unused(situation: Situation, server: Mapping[str, Certificate], steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    """Plan the removal of files that the agent wrote for certificates neither on the server nor configured."""
    planned = {*situation.config.wanted, *server, *(step.identity for step in steps)}
    removals = list[PlannedStep]()
    empty_server_doubt = "the server lists no certificates at all, so the agent may be using the wrong server or token"
    for subject in [situation.subject(identity) for identity in situation.record if identity not in planned]:
        doubt = _doubt(situation, subject.identity)
        if not doubt and not server:
            doubt = f"{empty_server_doubt}; {_remedy(subject.identity)}"
        if doubt:
            removals.append(_held(situation, subject, doubt))
        else:
            removals.append(
                subject.step(
                    StepKind.REMOVE, "the certificate is neither on the server nor in the configuration", final=True
                )
            )
    return _within_limit(situation, removals)


def _held_back(step: PlannedStep, why: str) -> PlannedStep:
    """Return a blocked `KEEP` step to replace a deletion that the safety checks have ruled out."""
    return replace(step, action=StepKind.KEEP, reason=f"{step.reason}, but {why}", blocked=True, held=True, final=False)


def _deletion(situation: Situation, one: Subject, entry: KnownCertificate) -> PlannedStep:
    replacement = "" if situation.neighbour(one.identity) else entry.replaced_by or _in_its_place(situation, entry)
    doubt = _doubt(situation, one.identity) or _vanished(situation, one.identity, replacement)
    if doubt:
        return replace(_held(situation, one, doubt), replaced_by=replacement)
    if one.present is None:
        return one.step(StepKind.REMOVE, f"{_GONE}, and not on the server either", final=True)
    delete_at = max(situation.clocks) + situation.config.common.delay_before_delete
    if 0 < entry.delete_from <= delete_at + _LONGEST_WRONG:  # a later date was recorded while a clock was ahead
        delete_at = entry.delete_from
    if min(situation.clocks) >= delete_at:  # by both clocks, this host's and the server's
        return one.step(StepKind.DELETE, _GONE, final=True)
    return one.step(StepKind.SCHEDULE, f"{_GONE}, and is deleted after delay_before_delete", at=delete_at)


def _doubt(situation: Situation, identity: str) -> str:
    """Return why this agent's configuration may not decide about a certificate's deletion; empty if it may."""
    other_config = situation.neighbour(identity)
    if situation.unclear:
        return f"the certificate is not in the configuration, but is kept because {situation.unclear}"
    if other_config is None:
        return ""
    if other_config.state is NeighbourState.PRESENT:
        return (
            f"the certificate belongs to {other_config.path}, which uses the same certificate_dir: list all "
            "certificates in one configuration file, and run one agent"
        )
    return (
        f"the certificate was requested by the configuration file {other_config.path}, which no longer exists; "
        f"{_remedy(identity)}"
    )


def _vanished(situation: Situation, identity: str, instead: str) -> str:
    """Return why a certificate may have left the configuration by mistake; empty for an ordinary removal."""
    if not situation.config.certificates:
        return f"not deleted automatically, because the configuration lists no certificates at all; {_remedy(identity)}"
    if not instead:
        return ""
    return (
        f"not deleted automatically, because the configuration lists '{instead}' in its place, and services "
        f"may still use the old files; {_remedy(identity)}"
    )


def _remedy(identity: str, when: str = "no service on any host uses the certificate any more") -> str:
    return f"if {when}, run: acme-manager-client delete {shlex.quote(identity)}"


def _in_its_place(situation: Situation, entry: KnownCertificate) -> str:
    """Return the newly configured certificate that seems to replace a removed one; empty for an ordinary removal.

    A new certificate for the same domain, under another name or issuer, is a replacement: services still use the old
    files. So is a certificate whose domain is spelled nearly the same, which may be a typo. If none of the previously
    configured certificates is left, any new one counts, because the file may be another host's.
    """
    previous_identities = situation.listed or situation.record.keys()
    added = {
        identity: configured
        for identity, configured in situation.config.wanted.items()
        if identity not in previous_identities
    }
    similar = [identity for identity, configured in added.items() if names_in(entry.domain) <= names_of(configured)]
    similar += [identity for identity, configured in added.items() if mistyped(entry.domain, [configured.domain])]
    if similar:
        return similar[0]
    if len(added) == len(situation.config.wanted):
        return next(iter(added), "")
    return ""


def _held(situation: Situation, one: Subject, reason: str) -> PlannedStep:
    """Return the `KEEP` step for a held-back deletion. With a deletion limit of 0, that is intended, not a problem."""
    needs_attention = situation.max_deletions != 0
    return one.keep(reason, blocked=needs_attention, held=needs_attention)


def _within_limit(situation: Situation, steps: list[PlannedStep]) -> list[PlannedStep]:
    """Allow all deletions or none: a configuration emptied by mistake must not delete the certificates of a fleet."""
    max_deletions = situation.max_deletions
    deletion_count = sum(step.final for step in steps)
    if max_deletions is None or deletion_count <= max_deletions:
        return steps
    explanation = (
        f"{deletion_count} deletions are due at once, more than -client.max-deletions={max_deletions} allows. "
        "Raise that limit, or delete the certificate with `acme-manager-client delete`"
    )
    return [
        _held(situation, situation.subject(step.identity), f"{step.reason}, but {explanation}") if step.final else step
        for step in steps
    ]
