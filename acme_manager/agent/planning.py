"""The planner: steps from the configuration, the server's list and the files on disk. Pure: it changes nothing.

Anything uncertain (a server that does not answer, a file that can't be read) leads to `KEEP`. Only what this agent
created, according to its record, is ever planned for deletion.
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
    """What a step does."""

    KEEP = "keep"
    CREATE = "create"  # create a certificate on the server, then install its files
    REMAKE = "remake"  # reissue it on the server, because it must differ or the key is lost, then install its files
    CHANGE = "change"  # update renewal_days or labels on the server
    FETCH = "fetch"  # fetch the server's version, then install its files
    RESTORE = "restore"  # restore the key from the backup, then install the files
    REPAIR = "repair"  # reinstall what is on disk
    SCHEDULE = "schedule"  # record when to delete it
    DELETE = "delete"  # delete the certificate on the server, then its files
    REMOVE = "remove"  # delete the files of a certificate that the server no longer has


class PlannedStep(msgspec.Struct, frozen=True, kw_only=True):
    """One thing to do, and why. With `new_key`, an existing key is not used.

    `blocked` is for `KEEP`: the certificate is not as it should be, but the agent must not change that by itself.
    With `held`, that is a deletion which may be a mistake.

    `final` steps can't be undone. They wait until the configuration has settled.
    """

    action: StepKind
    identity: str
    reason: str
    wanted: WantedCertificate | None = None
    present: Certificate | None = None  # as the server has it
    new_key: bool = False
    blocked: bool = False
    held: bool = False
    final: bool = False
    at: float = 0.0  # Unix time, for SCHEDULE
    replaced_by: str = ""  # for a certificate that is held: what the configuration lists in its place
    spared: str = ""  # for REMAKE: why the old certificate is not revoked, whatever `revoke_on_update` says
    refused_csr: str = ""  # with `new_key`: a request whose key the server or the CA has just refused

    def __str__(self) -> str:
        return f"{self.action} {self.identity}: {self.reason}"

    def blocked_by(self, reason: str) -> PlannedStep:
        """Return the step in its place if the agent must not change the certificate by itself."""
        return Subject(identity=self.identity, wanted=self.wanted, present=self.present).blocked(reason)


class Unknown(msgspec.Struct, frozen=True):
    """The server could not be asked."""

    why: str


class FileState(enum.StrEnum):
    """The state of a file."""

    MISSING = "missing"
    UNREADABLE = "unreadable"
    PRESENT = "present"


class OnDisk(msgspec.Struct, frozen=True, kw_only=True):
    """The state of one certificate's files."""

    certificate: FileState = FileState.MISSING
    key: FileState = FileState.MISSING
    chain: FileState = FileState.MISSING
    fingerprint: str = ""  # of the certificate file
    key_fits: bool = False  # the certificate was issued for this key; if it is missing, the server's
    key_type: str = ""  # as in the configuration, in lower case
    awaited: bool = False  # a pending key matches the certificate that the server now has
    renewed: bool = False  # the server has another version for the same key and names
    unrecorded: bool = False  # requested with a key of this host, by the Go original or by a run that was interrupted
    formats: frozenset[Format] = frozenset()  # that exist and belong to the installed version
    untidy: str = ""  # what is wrong with the mode, owner or group; empty: nothing
    trouble: str = ""  # why a file is unreadable

    @property
    def unreadable(self) -> bool:
        """Whether that is so."""
        return FileState.UNREADABLE in {self.certificate, self.key, self.chain}


NOTHING = OnDisk()


class Subject(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about one certificate."""

    identity: str
    wanted: WantedCertificate | None = None  # as the configuration has it
    present: Certificate | None = None  # as the server has it
    entry: KnownCertificate | None = None  # in our record
    disk: OnDisk = NOTHING

    def step(self, action: StepKind, reason: str, **more: Any) -> PlannedStep:
        """Return a step for it."""
        wanted, present = self.wanted, self.present
        return PlannedStep(action=action, identity=self.identity, reason=reason, wanted=wanted, present=present, **more)

    def keep(self, reason: str, **more: Any) -> PlannedStep:
        """Return the step if it needs no change."""
        return self.step(StepKind.KEEP, reason, **more)

    def blocked(self, reason: str) -> PlannedStep:
        """Return the step if the agent must not change it by itself."""
        return self.keep(reason, blocked=True)


class NeighbourState(enum.Enum):
    """What is known about another configuration that has listed certificates in our folder."""

    PRESENT = enum.auto()  # it still uses the folder
    MOVED = enum.auto()  # it has a folder of its own now
    GONE = enum.auto()  # its file does not exist any more


class Neighbour(msgspec.Struct, frozen=True, kw_only=True):
    """Another configuration, by the path of its file."""

    path: str
    state: NeighbourState
    listed: frozenset[str]  # what is its, by identity


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a plan is based on.

    The last three are known only of certificates whose step depends on it, by identity; see `with_answers`.
    """

    config: ClientConfig
    server: Mapping[str, Certificate] | Unknown  # by identity
    disk: Mapping[str, OnDisk]
    record: Record
    now: float  # Unix seconds
    server_now: float | None = None  # what the server's clock shows; None: not known
    max_deletions: int | None = 1  # per run; None: unlimited
    unclear: str = ""  # why something may be missing from the configuration
    listed: frozenset[str] = frozenset()  # what it has listed before; empty: not known
    neighbours: Sequence[Neighbour] = ()
    kept: Mapping[str, str] = {}  # certificates of which this host has an earlier version, and why
    due: str = ""  # an imported certificate that is to be ordered now, whatever its date
    pull: bool = False  # install what the server has, and change nothing else
    cleanup: bool = False  # also remove files that nobody needs
    forced: bool = False  # also try again what was rolled back
    backed_up: bool = False  # there is a backup
    elsewhere: Mapping[str, Mapping[str, str] | Unknown] = {}  # other hosts that list it, and what they have installed
    in_use: Mapping[str, str] = {}  # who has its files, as a service or its settings, and what to do there
    unfit: Mapping[str, str] = {}  # why the version that was rolled back to can't stay

    @property
    def clocks(self) -> tuple[float, ...]:
        """What this host's clock shows and, if that is something else, the server's."""
        differ = self.server_now is not None and abs(self.now - self.server_now) > SKEW
        return (self.now, self.server_now) if differ and self.server_now is not None else (self.now,)

    def neighbour(self, identity: str) -> Neighbour | None:
        """Return the other configuration that a certificate belongs to, if there is one."""
        return next((one for one in self.neighbours if identity in one.listed), None)

    def subject(self, identity: str) -> Subject:
        """Return what is known about a certificate."""
        return Subject(
            identity=identity,
            wanted=self.config.wanted.get(identity),
            present=None if isinstance(self.server, Unknown) else self.server.get(identity),
            entry=self.record.get(identity),
            disk=self.disk.get(identity, NOTHING),
        )


_OTHER_VERSION = "the server has a different version of the certificate"
_ORDER = list(StepKind)
GIVEN_UP_FOR = 86400.0  # seconds; the command may have failed for a reason that has nothing to do with the version


def plan(situation: Situation) -> list[PlannedStep]:
    """Return the steps of a run: creations before deletions, `KEEP` where there is nothing to do."""
    steps = [_unless_given_up(situation, step) for step in draft(situation)]
    steps = [_unless_in_use(situation, _with_regard_to_others(situation, step)) for step in steps]
    # In pull mode, files that nothing needs stay until they are cleaned up.
    return [step for step in steps if step.action is not StepKind.REMOVE or situation.cleanup or not situation.pull]


def draft(situation: Situation) -> list[PlannedStep]:
    """Return the steps that a run makes unless another host, a service or a rollback speaks against it."""
    server, wanted = situation.server, situation.config.wanted
    if isinstance(server, Unknown):
        identities = situation.disk if situation.pull else dict.fromkeys([*wanted, *situation.record])
        why = f"the server's certificates could not be fetched: {server.why}"
        return [Subject(identity=one).keep(why) for one in identities]
    if situation.pull:
        steps = _pulled(situation, server)
    else:
        subjects = map(situation.subject, wanted)
        found = (_imported(situation, one) or _renewed(situation, one) or _step_for(situation, one) for one in subjects)
        steps = [_careful(situation, step) for step in found]
        steps = sorted([*steps, *_unlisted(situation, server)], key=lambda step: _ORDER.index(step.action))
    if situation.cleanup and (situation.pull or wanted):
        steps += _unused(situation, server, steps)
    elif situation.pull:  # who still uses files of what the server no longer has should know
        left = (one for one in situation.record if not (one in wanted or one in server or situation.neighbour(one)))
        steps += [situation.subject(one).step(StepKind.REMOVE, _OUT_OF_SIGHT) for one in left]
    return [_also_backed_up(situation, step) for step in steps]


def _pulled(situation: Situation, server: Mapping[str, Certificate]) -> list[PlannedStep]:
    """Return the steps of pull mode: install what the server has, and change nothing else.

    Certificates of ACME clients and devices are left out: only those have the keys.
    """
    steps = []
    for one in map(situation.subject, dict.fromkeys([*server, *situation.config.wanted])):
        wanted, present = one.wanted, one.present
        if (present and present.acme_account) or (wanted and wanted.device_key):
            continue
        if present is None:
            unseen = f"{_OUT_OF_SIGHT}. The installed files are no longer renewed; {_remedy(one.identity)}"
            steps.append(one.blocked(unseen) if one.entry else one.keep(_NOT_SHOWN))
            continue
        step = _step_for_files(one, present, backup=True)
        ignored = _ignored_in_pull_mode(wanted, present) if wanted else ""
        if ignored and step.action is StepKind.KEEP and not step.blocked:
            step = replace(step, reason=f"{step.reason}, {ignored}")
        steps.append(step)
    return steps


def _ignored_in_pull_mode(wanted: WantedCertificate, present: Certificate) -> str:
    """Describe what an entry asks for that the server's certificate lacks; empty if there is no difference."""
    missing_names = sorted(names_of(wanted) - names_of(present))
    if missing_names:
        why = "with -client.pull-only, domains must be added on the server, not in the agent's configuration"
        return f"but the certificate lacks {listed(missing_names)}: {why}"
    different = [field for field in differences(CommonSection(), wanted, present) if getattr(wanted, field)]
    ignored = [field for field in different if field not in {"domain", "san"}]
    if ignored:
        return (
            f"but {listed(ignored)} in the configuration is ignored with -client.pull-only: edit the certificate on "
            "the server"
        )
    return ""


def _also_backed_up(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or one that repeats a backup that has failed."""
    entry, settled = situation.record.get(step.identity), step.action is StepKind.KEEP and not step.blocked
    if not (situation.backed_up and settled and step.wanted and step.present and entry and entry.unsaved):
        return step
    return replace(step, action=StepKind.FETCH, reason="the certificate has not been backed up yet")


def is_given_up(situation: Situation, step: PlannedStep) -> bool:
    """Return whether a step would install a version that has just been rolled back."""
    entry = situation.record.get(step.identity)
    if situation.forced or step.action not in {StepKind.FETCH, StepKind.RESTORE} or not (entry and entry.given_up):
        return False
    waiting = waits(entry.given_up_at + GIVEN_UP_FOR, situation.now, GIVEN_UP_FOR)
    return waiting and step.present is not None and step.present.fingerprint == entry.given_up


def _unless_given_up(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if what it would install was rolled back, and the version before still holds."""
    if not is_given_up(situation, step):
        return step
    if why := situation.unfit.get(step.identity):
        return replace(step, reason=f"the installed version {why}")
    return step.blocked_by(
        "the new version of the certificate was rolled back because post_cmd_run failed with it. The agent retries "
        "after a day. To retry now, run: systemctl reload acme-manager-client"
    )


def may_harm_others(step: PlannedStep) -> bool:
    """Return whether a step takes something away that other hosts may list, too."""
    changes = {StepKind.DELETE, StepKind.REMAKE, StepKind.CHANGE}
    return step.present is not None and (step.held or step.action in changes)


def _with_regard_to_others(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would take from another host what that lists."""
    others, present = situation.elsewhere.get(step.identity), step.present
    if others is None or present is None or not may_harm_others(step):
        return step
    if isinstance(others, Unknown):
        why = f"the agent could not check whether another host uses it: {others.why}; {_remedy(step.identity)}"
        return _held_back(step, why) if step.action is StepKind.DELETE else step
    other = next(iter(others), "")
    if step.wanted is None:
        why = f"the host {other} still lists it: {_remedy(step.identity, f'this host was renamed from {other}')}"
        why = f"{why}; otherwise, switch this host's services to other files, then delete {RECORD} in certificate_dir"
        return _held_back(replace(step, reason=_GONE), why) if other else step
    common, entry = situation.config.common, situation.record.get(step.identity)
    changed = [] if _is_leaked(present) else differences(common, step.wanted, present)
    if other and changed and entry and entry.asked == wish_of(common, step.wanted):  # only the server's has changed
        subject = situation.subject(step.identity)
        if subject.disk.fingerprint and common.certificate_deploy and names_of(step.wanted) <= names_of(present):
            files = _step_for_files(subject, present, backup=common.certificate_backup)
            if files.action is not StepKind.KEEP:
                return files
        return subject.keep(
            f"the host {other} lists the same certificate, and {listed(changed)} on the server now differs from this "
            "host's configuration. Use the same settings on both hosts, with certificate_backup and storage.vault, "
            "or give the certificate a different 'name' on one host, which also renames its files",
            blocked=step.action is StepKind.REMAKE,
        )
    rival = next((host for host, seen in others.items() if seen == present.fingerprint), "")
    reason = step.reason
    if rival and step.new_key and not situation.config.common.certificate_backup:
        reason += (
            f"; the host {rival} uses the old certificate, and can only get the new key if certificate_backup is set "
            "on both hosts"
        )
    return replace(step, reason=reason)


def _is_leaked(present: Certificate) -> bool:
    return isinstance(present, ListedNames) and present.new_key_wanted


def _unless_in_use(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, or `KEEP` if it would delete files without which a service would not start again."""
    why = situation.in_use.get(step.identity)
    return _held_back(step, why) if why and step.action in {StepKind.DELETE, StepKind.REMOVE} else step


def _imported(situation: Situation, one: Subject) -> PlannedStep | None:
    """Return `KEEP` or `REPAIR` for an imported certificate that is still as configured and not due for renewal."""
    disk, entry, wanted = one.disk, one.entry, one.wanted
    if one.present or wanted is None or entry is None or entry.imported is None:
        return None
    imported = entry.imported
    same = (
        disk.key_fits
        and disk.fingerprint == entry.fingerprint
        and disk.key_type == (wanted.key_type.lower() or disk.key_type)
        and frozenset(imported.names) == names_of(wanted)
    )
    if not same or situation.due == one.identity or situation.now >= imported.order_from:
        return None
    if defect := _defect(one):
        return one.step(StepKind.REPAIR, defect)
    until, order = (datetime.fromtimestamp(at, UTC).date() for at in (imported.not_after, imported.order_from))
    return one.keep(
        f"imported from {imported.source}, valid until {until}; a new certificate will be ordered on {order}"
    )


def _renewed(situation: Situation, one: Subject) -> PlannedStep | None:
    """Return `FETCH` for what the server has renewed: a change of it may fail until the installed one has expired."""
    if not (one.present and one.disk.renewed and situation.config.common.certificate_deploy):
        return None
    given_up = one.entry is not None and one.entry.given_up == one.present.fingerprint
    return None if given_up or _is_leaked(one.present) else one.step(StepKind.FETCH, _OTHER_VERSION)


def _step_for(situation: Situation, one: Subject) -> PlannedStep:
    """Return the step that makes a certificate what the configuration lists."""
    common, wanted, present, disk = situation.config.common, one.wanted, one.present, one.disk
    assert wanted is not None
    if present and wanted.device_key and has_gone_back(present, one.entry, situation.now):
        # It may have been revoked.
        return one.step(StepKind.REMAKE, "the server has an older version than the device", new_key=True)
    if not (common.certificate_deploy or common.certificate_backup or wanted.device_key):
        return one.blocked(
            "the certificate is not requested, because its private key would be lost: set certificate_deploy and "
            "certificate_dir, or certificate_backup and storage.vault"
        )
    if disk.unreadable:
        return one.blocked(f"the installed files can't be read: {disk.trouble}")
    if present is None:
        return _creation(common, wanted, one)
    changed = remade_for(common, wanted, present)
    if changed or _is_leaked(present):
        reason = "the server requires a new key" if _is_leaked(present) else f"{listed(changed)} changed"
        renew = _is_leaked(present) or "key_type" in changed or wanted.key_renewal is KeyRenewal.RENEW
        # There is a key to continue with on this host, or in the backup.
        usable = disk.key is FileState.PRESENT or (common.certificate_backup and not common.certificate_deploy)
        return one.step(StepKind.REMAKE, reason, new_key=renew or not usable)
    if edited := differences(common, wanted, present):
        return one.step(StepKind.CHANGE, f"{listed(edited)} changed")
    if wanted.device_key:
        return one.keep("up to date on the server; the private key is on the device")
    if common.certificate_deploy:
        return _step_for_files(one, present, backup=common.certificate_backup)
    if disk.awaited:
        return one.step(StepKind.FETCH, "the private key has not been backed up yet")
    return one.keep("up to date on the server; no files are installed, because certificate_deploy is false")


def _careful(situation: Situation, step: PlannedStep) -> PlannedStep:
    """Return the step, unless it may be a mistake that costs a name, revokes what is in use, or orders half a name."""
    wanted, present, common = step.wanted, step.present, situation.config.common
    if step.action is StepKind.CREATE:  # in a file that is being written, half of a name may be missing
        return replace(step, final=bool(situation.unclear))
    if step.action not in {StepKind.REMAKE, StepKind.RESTORE} or wanted is None or present is None:
        return step
    other, lost = situation.neighbour(step.identity), sorted(names_of(present) - names_of(wanted))
    doubt = (
        (f"{other.path} lists the same certificate")
        if other and other.state is not NeighbourState.GONE
        else situation.unclear
    )
    if doubt and (lost or common.revoke_on_update) and remade_for(common, wanted, present):
        cost = (
            (f"{listed(lost)} would be removed from the certificate")
            if lost
            else "the old certificate would be revoked"
        )
        return step.blocked_by(f"{step.reason}, but the certificate is not reissued, because {cost} and {doubt}")
    entry, disk = situation.record.get(step.identity), situation.disk.get(step.identity, NOTHING)
    spared = doubt if common.revoke_on_update else ""
    if common.certificate_deploy and not (disk.fingerprint or (entry and entry.fingerprint)):
        spared = (
            "certificate_dir has no earlier version of the certificate, which may still be in use. Unless the "
            "certificate is new on this host, check that certificate_dir is the right directory and persists across "
            "restarts"
        )
    final = step.action is StepKind.REMAKE and bool(lost or (common.revoke_on_update and not spared))
    return replace(step, spared=spared, final=final)


def _creation(common: CommonSection, wanted: WantedCertificate, one: Subject) -> PlannedStep:
    there, kept = one.disk.key is FileState.PRESENT, common.certificate_keyfile_no_generate
    if kept and not there and not wanted.device_key:
        return one.blocked(
            "there is no key file, and certificate_keyfile_no_generate is set: put the private key into "
            "certificate_dir, or remove that setting"
        )
    other = one.disk.key_type != key_type_of(wanted) or wanted.key_renewal is KeyRenewal.RENEW
    return one.step(
        StepKind.CREATE, "the certificate does not exist on the server yet", new_key=not there or (other and not kept)
    )


def _step_for_files(one: Subject, present: Certificate, *, backup: bool) -> PlannedStep:
    """Return the step that the files on disk need. The certificate on the server needs no change."""
    disk = one.disk
    if disk.unreadable:
        return one.blocked(f"the installed files can't be read: {disk.trouble}")
    missing = disk.certificate is FileState.MISSING
    outdated = not missing and disk.fingerprint != present.fingerprint
    if disk.key is FileState.MISSING or not (outdated or disk.key_fits):
        wrong = "is missing" if disk.key is FileState.MISSING else "does not match the certificate"
        if backup or not present.csr:  # without a CSR, the server created the key, and returns it
            return one.step(StepKind.RESTORE, f"the key {wrong}")
        usable = disk.key is FileState.PRESENT and one.wanted is not None and disk.key_type == key_type_of(one.wanted)
        return one.step(StepKind.REMAKE, f"the key {wrong}, and there is no backup", new_key=not usable)
    if missing or outdated:
        return one.step(StepKind.FETCH, "the certificate file is missing" if missing else _OTHER_VERSION)
    if disk.chain is FileState.MISSING and not present.bundle:
        return one.step(StepKind.FETCH, "the chain file is missing")
    defect = _defect(one)
    return one.step(StepKind.REPAIR, defect) if defect else one.keep("up to date")


def _defect(one: Subject) -> str:
    """Return what is wrong with the files of the right certificate; empty if nothing is."""
    lacking = [kind for kind in (one.wanted.formats if one.wanted else ()) if kind not in one.disk.formats]
    return f"files in these formats must be created: {listed(lacking)}" if lacking else one.disk.untidy


# From here on: what the configuration does not list. It is deleted only if it was removed from a configuration that is
# complete as far as anybody can tell. If it may have vanished by mistake, it is kept until a person decides.

_GONE = "the certificate is no longer in the configuration"
_OUT_OF_SIGHT = (
    "the server no longer lists the certificate for this agent: it was deleted, or the token lost access to it"
)
_NOT_SHOWN = (
    "the certificate is not on the server, or this token has no access to it, and a pull-only agent requests no "
    "certificates. Request the certificate on the server, and run its install command on this host. "
    "`acme-manager-client list` shows the certificates that this host may fetch"
)
_LONGEST_WRONG = 30 * 86400.0  # seconds; `delay_before_delete` may have been longer before


def _unlisted(situation: Situation, server: Mapping[str, Certificate]) -> list[PlannedStep]:
    """Return the steps for certificates on the server or in our record that are not in the configuration."""
    wanted, moved = situation.config.wanted, (one for one in situation.neighbours if one.state is NeighbourState.MOVED)
    theirs = {identity for neighbour in moved for identity in neighbour.listed}
    ours = {identity: one for identity, one in situation.record.items() if one.ours and identity not in theirs}
    steps = [
        situation.subject(one).keep(
            "the certificate is not in the configuration, but is kept because this agent did not create it"
        )
        for one in server
        if one not in wanted and one not in ours
    ]
    steps += [_deletion(situation, situation.subject(one), entry) for one, entry in ours.items() if one not in wanted]
    return _within_limit(situation, steps)


def _unused(situation: Situation, server: Mapping[str, Certificate], steps: Sequence[PlannedStep]) -> list[PlannedStep]:
    """Return removals of files that we wrote for certificates neither on the server nor in the configuration."""
    planned, found = {*situation.config.wanted, *server, *(step.identity for step in steps)}, list[PlannedStep]()
    nothing = "the server lists no certificates at all, so the agent may be using the wrong server or token"
    for one in [situation.subject(identity) for identity in situation.record if identity not in planned]:
        if doubt := _doubt(situation, one.identity) or ("" if server else f"{nothing}; {_remedy(one.identity)}"):
            found.append(_held(situation, one, doubt))
        else:
            found.append(
                one.step(
                    StepKind.REMOVE, "the certificate is neither on the server nor in the configuration", final=True
                )
            )
    return _within_limit(situation, found)


def _held_back(step: PlannedStep, why: str) -> PlannedStep:
    """Return what takes the place of a deletion for a reason that is only known to the server."""
    return replace(step, action=StepKind.KEEP, reason=f"{step.reason}, but {why}", blocked=True, held=True, final=False)


def _deletion(situation: Situation, one: Subject, entry: KnownCertificate) -> PlannedStep:
    instead = "" if situation.neighbour(one.identity) else entry.replaced_by or _in_its_place(situation, entry)
    if doubt := _doubt(situation, one.identity) or _vanished(situation, one.identity, instead):
        return replace(_held(situation, one, doubt), replaced_by=instead)
    if one.present is None:
        return one.step(StepKind.REMOVE, f"{_GONE}, and not on the server either", final=True)
    at = max(situation.clocks) + situation.config.common.delay_before_delete
    if 0 < entry.delete_from <= at + _LONGEST_WRONG:  # a later date was recorded while a clock was ahead
        at = entry.delete_from
    if min(situation.clocks) >= at:  # by both clocks, this host's and the server's
        return one.step(StepKind.DELETE, _GONE, final=True)
    return one.step(StepKind.SCHEDULE, f"{_GONE}, and is deleted after delay_before_delete", at=at)


def _doubt(situation: Situation, identity: str) -> str:
    """Return why our configuration may not decide about a certificate; empty if it may."""
    neighbour = situation.neighbour(identity)
    if situation.unclear:
        return f"the certificate is not in the configuration, but is kept because {situation.unclear}"
    if neighbour is None:
        return ""
    if neighbour.state is NeighbourState.PRESENT:
        return (
            f"the certificate belongs to {neighbour.path}, which uses the same certificate_dir: list all certificates "
            "in one configuration file, and run one agent"
        )
    return (
        f"the certificate was requested by the configuration file {neighbour.path}, which no longer exists; "
        f"{_remedy(identity)}"
    )


def _vanished(situation: Situation, identity: str, instead: str) -> str:
    """Return why a certificate may have vanished from the configuration by mistake; empty if it was just removed."""
    if not situation.config.certificates:
        return f"not deleted automatically, because the configuration lists no certificates at all; {_remedy(identity)}"
    return (
        (
            f"not deleted automatically, because the configuration lists '{instead}' in its place, and services "
            f"may still use the old files; {_remedy(identity)}"
        )
        if instead
        else ""
    )


def _remedy(identity: str, when: str = "no service on any host uses the certificate any more") -> str:
    return f"if {when}, run: acme-manager-client delete {shlex.quote(identity)}"


def _in_its_place(situation: Situation, entry: KnownCertificate) -> str:
    """Return what the configuration lists since a certificate has vanished from it; empty if it was just removed.

    That is a new certificate for the same domain, under another name or issuer: services still use the old files. So is
    one whose domain is spelt nearly the same: it may be a typo. If nothing is left of what the configuration listed
    before, any new one counts: it may be another host's.
    """
    before = situation.listed or situation.record.keys()
    new = {identity: one for identity, one in situation.config.wanted.items() if identity not in before}
    same = [identity for identity, one in new.items() if names_in(entry.domain) <= names_of(one)]
    same += [identity for identity, one in new.items() if mistyped(entry.domain, [one.domain])]
    return next(iter(same or (new if len(new) == len(situation.config.wanted) else ())), "")


def _held(situation: Situation, one: Subject, reason: str) -> PlannedStep:
    """Return the step for a deletion that is held back; with a limit of 0, somebody has decided to delete nothing."""
    unwanted = situation.max_deletions != 0
    return one.keep(reason, blocked=unwanted, held=unwanted)


def _within_limit(situation: Situation, steps: list[PlannedStep]) -> list[PlannedStep]:
    """Allow all deletions or none: a configuration emptied by mistake must not delete the certificates of a fleet."""
    most, due = situation.max_deletions, sum(step.final for step in steps)
    if most is None or due <= most:
        return steps
    why = (
        f"{due} deletions are due at once, more than -client.max-deletions={most} allows. Raise that limit, or delete "
        "the certificate with `acme-manager-client delete`"
    )
    return [
        _held(situation, situation.subject(step.identity), f"{step.reason}, but {why}") if step.final else step
        for step in steps
    ]
