"""The agent's record: what it has created, since nothing else is ever deleted, and what is yet to be delivered.

A record that is lost or can't be read counts as empty, and with an empty record nothing is deleted.

Earlier releases read this record, too, but lose `configurations`, `deliveries`, `handovers`, `problems`, `replaced_by`,
`doomed`, `issued_at` and `asked` when they write it. So each may be missing at any time. What was `doomed` is then
revoked with the next version that is replaced; of the deliveries, `commands` has what they know.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Collection, Mapping
from typing import Any, TypeVar

import attrs
from cattrs import Converter

from acme_manager.domain.clock_skew import waits
from acme_manager.util.backoff import Pauses

T = TypeVar("T")

VERSION = 1
_WEEK, _LONG = 604800.0, 3600.0  # seconds; a run may take so long
_MOST_HOSTS = 50  # that share a folder; a container may have another name at each start


@attrs.frozen(kw_only=True)
class Imported:
    """A certificate that the server has never had. Times are Unix seconds."""

    source: str  # the file it was found in
    names: tuple[str, ...]  # all names that it is valid for, sorted
    not_after: float
    order_from: float  # when to order a new one from the server


@attrs.frozen(kw_only=True)
class KnownCertificate:
    """One certificate. Times are Unix seconds; 0 means never."""

    issuer: str
    domain: str
    name: str = ""
    ours: bool = False  # it was first requested on this host, so this agent may delete it
    fingerprint: str = ""  # of the last installed version
    issued_at: int = 0  # when that was issued, by the server's clock and in its milliseconds; 0: it has not said so
    files: tuple[str, ...] = ()  # written for it, relative to certificate_dir
    installed_at: float = 0.0
    unsaved: bool = False  # there is no backup of it
    given_up: str = ""  # fingerprint of the version that was rolled back because a command failed with it
    given_up_at: float = 0.0
    asked: str = ""  # what the configuration asked for when the server last had that (`wish_of`)
    doomed: str = ""  # fingerprint of what the server revokes once a later version has proved itself here
    delete_from: float = 0.0  # when it may be deleted, if it is no longer in the configuration
    replaced_by: str = ""  # what the configuration lists in its place: then only a person deletes it
    imported: Imported | None = None  # until the server has it


Record = Mapping[str, KnownCertificate]  # entries by identity


@attrs.frozen(kw_only=True)
class ListedCertificates:
    """What a configuration file has listed, for as long as it has an entry."""

    host: str = ""  # where the file was read
    certificates: frozenset[str] = frozenset()  # identities
    ended: bool = False  # its last line once had a line break


@attrs.frozen(kw_only=True)
class Notes:
    """Everything in the record, as one of the hosts that share its folder sees it."""

    host: str = ""
    certificates: Record = attrs.field(factory=dict)
    deliveries: Deliveries = attrs.field(factory=dict)  # to services of this host
    others: Mapping[str, dict[str, Any]] = attrs.field(factory=dict)  # what others have for themselves, as written
    handovers: Mapping[str, Handover] = attrs.field(factory=dict)  # by destination and identity, with a blank between
    configurations: Mapping[str, ListedCertificates] = attrs.field(factory=dict)  # that use the folder, by path
    problems: tuple[str, ...] = ()  # of the last run, besides what a look at this host shows
    warnings: tuple[str, ...] = ()  # of the last run; they don't affect its exit code
    command_failed: bool = False  # in the last run
    ran_at: float = 0.0  # when that began, in Unix seconds
    next_by: float = 0.0  # when the next one should have begun; 0: the service was stopped

    def with_run(self, now: float, interval: float) -> Notes:
        """Return the notes when a run begins. A timer may have any interval: three of the last one are late."""
        pause = max(interval, min(now - self.ran_at, _WEEK))
        return attrs.evolve(self, ran_at=now, next_by=now + 3 * pause + _LONG)

    def with_entry(self, identity: str, entry: KnownCertificate | None) -> Notes:
        """Return the notes with another entry for a certificate, or without one if it is None."""
        before, after = (one.installed_at if one else 0.0 for one in (self.certificates.get(identity), entry))
        notes = self if before == after else self.told_to_others([identity])
        return attrs.evolve(notes, certificates=_changed(self.certificates, {identity: entry}))

    def with_deliveries(self, changes: Mapping[str, Delivery | None]) -> Notes:
        """Return the notes with other deliveries of these certificates, or without one where it is None."""
        return attrs.evolve(self, deliveries=_changed(self.deliveries, changes))

    def told_to_others(self, changed: Collection[str]) -> Notes:
        """Return the notes after files of these certificates have changed, which the other hosts deliver, too."""
        due: dict[str, Any] = {"commands": {it: [*After] for it in changed}, "deliveries": {it: {} for it in changed}}
        others = {host: one | {key: {**one[key], **due[key]} for key in due} for host, one in self.others.items()}
        return attrs.evolve(self, others=others)

    def handover(self, destination: str, identity: str) -> Handover:
        """Return what has become of a certificate at a destination."""
        return self.handovers.get(key_of(destination, identity), Handover())

    def with_handover(self, key: str, handover: Handover) -> Notes:
        """Return the notes with the present state of a handover, and without those of certificates that are gone."""
        kept = {one: value for one, value in self.handovers.items() if one.partition(" ")[2] in self.certificates}
        return attrs.evolve(self, handovers={**kept, key: handover})

    def with_listing(self, path: str, now: ListedCertificates, gone: Collection[str] = ()) -> Notes:
        """Return the notes with what a configuration lists now, in addition to what it has listed before.

        It takes the place of files that are `gone`, if it lists all that they did.
        """
        before = self.configurations.get(path, ListedCertificates())
        listed = now.certificates | (before.certificates & self.certificates.keys())
        after = attrs.evolve(now, certificates=listed, ended=now.ended or before.ended)
        others = {
            other: listing
            for other, listing in self.configurations.items()
            if not (other in gone and listing.certificates <= listed)
        }
        return attrs.evolve(self, configurations=_changed(others, {path: after if listed else None}))


def _changed(known: Mapping[str, T], changes: Mapping[str, T | None]) -> Mapping[str, T]:
    return {name: value for name, value in {**known, **changes}.items() if value is not None}


_converter = Converter()
_LAST_RUN = ("problems", "warnings", "command_failed", "ran_at", "next_by")
_OWN = ("commands", "deliveries", *_LAST_RUN)  # what each host has for itself


def read_record(text: str, host: str = "") -> Notes:
    """Read a record for a host: a new one begins with what the last one had left. Raises ValueError if incomplete."""
    try:
        document = json.loads(text)
        if document["version"] != VERSION:
            raise ValueError(f"version {document['version']} is not supported by this agent")
        if "certificates" not in document:
            raise ValueError("the file is not a state file of this agent: it has no 'certificates' field")
        # Older versions of the agent write no commands, and ignore them.
        last = {"commands": {}, "deliveries": {}} | {key: document[key] for key in _OWN if key in document}
        hosts = {**document.get("hosts", {}), document.get("host", host): last}
        own = hosts.pop(host, last)
        document = {key: value for key, value in document.items() if key not in _OWN}
        document |= {"host": host, "others": hosts, **own}
        document["deliveries"] = {
            identity: {**one, "left": [which for which in After if which in own["commands"].get(identity, ())]}
            for identity, one in {**{identity: {} for identity in own["commands"]}, **own["deliveries"]}.items()
        }
        return _converter.structure(document, Notes)
    except ValueError:
        raise
    except Exception as error:
        raise ValueError(f"the file is not a state file of this agent: {error}") from error


def write_record(notes: Notes) -> str:
    """Return the text that `read_record` reads."""
    document: dict[str, Any] = {
        "version": VERSION,
        "certificates": {identity: _converter.unstructure(one) for identity, one in sorted(notes.certificates.items())},
        "commands": {id: sorted(one.left) for id, one in sorted(notes.deliveries.items()) if not one.served},
        "deliveries": {
            identity: attrs.asdict(one, filter=lambda field, _: field.name != "left")
            for identity, one in sorted(notes.deliveries.items())
        },
        "handovers": {key: attrs.asdict(one) for key, one in sorted(notes.handovers.items())},
        "configurations": {
            path: {**attrs.asdict(one), "certificates": sorted(one.certificates)}
            for path, one in sorted(notes.configurations.items())
        },
        **{key: getattr(notes, key) for key in _LAST_RUN},
        "host": notes.host,
        "hosts": dict([*notes.others.items()][-_MOST_HOSTS:]),
    }
    return json.dumps(document, indent=2) + "\n"


PAUSES = Pauses(240.0, 86400.0)  # the first is over by the next run, if the agent has its usual interval


class After(enum.StrEnum):
    """The commands that run after a certificate's files have changed."""

    OWN = "own"  # the certificate's `post_cmd_run`
    COMMON = "common"  # the one in `common`


@attrs.frozen(kw_only=True)
class Delivery:
    """The delivery of one certificate: its new files are on their way to the services that use them.

    It is due once files have changed, delivered once its commands have succeeded, and served while the service shows
    the certificate. Otherwise it is tried again: a command that fails in each run, all others after pauses that grow,
    since a command that succeeds in vain, or that ends the agent, may do harm each time. Times are Unix seconds.
    """

    left: frozenset[After] = frozenset(After)  # commands that have not succeeded yet
    tries: int = 0  # that were in vain
    next_try: float = 0.0
    why: str = ""  # the last try was in vain; if `next_try` is 0, a command has failed
    served: bool = False  # at the last look
    blameless: bool = False  # the commands fail with the previous version, too

    def begun(self, now: float) -> Delivery:
        """Return it for the time while a command runs. If the agent is stopped meanwhile, it stays like this."""
        why = "the agent was stopped while post_cmd_run was running"
        return attrs.evolve(self, tries=self.tries + 1, next_try=now + PAUSES.after(self.tries), why=why)

    def without(self, succeeded: frozenset[After], now: float) -> Delivery:
        """Return it after commands have succeeded: after the last, the service has time until the next try."""
        left = self.left - succeeded
        return attrs.evolve(self if left else self.begun(now), left=left)

    def may_be_running(self, now: float, timeout: float) -> bool:
        """Return whether a command that was begun may still run, as another agent's with the same folder."""
        began = self.next_try - PAUSES.after(self.tries - 1)
        return bool(self.left and self.next_try) and waits(began + timeout, now, timeout)

    def waits(self, now: float) -> bool:
        """Return whether the next try is yet to come."""
        return waits(self.next_try, now, PAUSES.most)


Deliveries = Mapping[str, Delivery]  # by the identity of the certificate


def due(deliveries: Deliveries, now: float, *, forced: bool = False) -> Deliveries:
    """Return what is to be tried now; with `forced`, everything. What was in vain begins with the first command."""
    return {
        identity: attrs.evolve(one, left=one.left or frozenset(After), next_try=0.0, why="")
        for identity, one in deliveries.items()
        if not one.served and (forced or not one.waits(now))
    }


def calls(deliveries: Deliveries, own: Mapping[str, str], common: str) -> Mapping[str, Mapping[str, frozenset[After]]]:
    """Return the commands to run, in this order, and what each of them is for which certificate.

    Equal commands are one call. `own` has the certificates' own commands by identity; the common one comes last.
    """
    found: dict[str, dict[str, frozenset[After]]] = {}
    for identity, one in deliveries.items():
        if After.OWN in one.left:
            found.setdefault(own.get(identity, ""), {})[identity] = frozenset({After.OWN})
    last = found.pop(common, {})
    for identity, one in deliveries.items():
        if After.COMMON in one.left:
            last[identity] = last.get(identity, frozenset()) | {After.COMMON}
    return {**found, common: last}


def looked(deliveries: Deliveries, shown: Mapping[str, str], others: Collection[str]) -> Mapping[str, Delivery | None]:
    """Return what has become of deliveries after the services' checks; None: they are over, as nobody can tell.

    `shown` says by identity what is wrong with what a service shows; empty: nothing. `others` show another certificate.
    """
    changed: dict[str, Delivery | None] = {}
    for identity, one in deliveries.items():
        wrong = shown.get(identity, "")
        # A command that ends the agent each time can't be seen to succeed.
        ends_us = one.next_try and one.tries > 1 and identity in shown and not wrong
        if one.left and not ends_us:
            continue
        if not wrong:
            served = attrs.evolve(one, left=frozenset(), served=True, why="")
            changed[identity] = served if identity in shown else None
        elif identity in others or not one.served:  # somebody may have stopped what was served before
            changed[identity] = attrs.evolve(one, served=False, why=wrong)
    return changed


_HELD_BACK = 86400.0  # seconds for people to look at the first failure
_PASSING = 5  # tries after which the pause, of an hour, no longer grows for what may be busy
UNSEEN = (
    "the destination's program reported success, but the result is not verified: add 'check: host:port' to the "
    "destination"
)


class Stage(enum.StrEnum):
    """How far a handover is."""

    DUE = "due"
    DELIVERED = "delivered"
    SERVED = "served"
    FAILED = "failed"


class FailureCause(enum.StrEnum):
    """Why a program has failed. Only what is not known may be due to the certificate."""

    UNKNOWN = ""
    UNAVAILABLE = "unavailable"  # the destination is off, or busy
    CREDENTIALS = "credentials"  # it does not let us in, or settings are wrong


@attrs.frozen(kw_only=True)
class Handover:
    """The handover of one certificate to one destination.

    It is due once there is another certificate, delivered once the destination's program has succeeded, and served once
    somebody has seen that the destination has the certificate. Until then it is tried again, after pauses that grow,
    unless nobody can look.

    Destinations of one certificate get it one after the other: what has harmed the first must not reach the rest. But a
    destination that is off, or does not let us in, says nothing about the certificate, and the rest has to be renewed,
    too. Times are Unix seconds.
    """

    version: str = ""  # the certificate's fingerprint
    has: str = ""  # that of the last one that was delivered
    stage: Stage = Stage.DUE
    why: str = ""  # what is wrong
    tries: int = 0  # that were in vain
    next_try: float = 0.0
    off: bool = False  # its `check` got no answer at the last try
    halfway: bool = False  # FAILED: new files may be there, and their service not know of them
    held_until: float = 0.0  # until when the rest waits for it
    unverified: str = ""  # why the last verification failed, although the certificate had been delivered
    unreachable: bool = False  # that verification failed because the `check` got no certificate

    @property
    def done(self) -> bool:
        """Whether there is nothing to do, as far as one can tell."""
        return self.stage is Stage.SERVED or (self.stage is Stage.DELIVERED and not self.why)

    @property
    def verified(self) -> bool:
        """Whether the last verification found the certificate at the destination."""
        return self.stage is Stage.SERVED and not self.unverified

    @property
    def tried(self) -> float:
        """When the last try ended; unless it is done."""
        return self.next_try - PAUSES.after(self.tries - 1) if self.tries else 0.0

    @property
    def in_words(self) -> str:
        """How far it is, for people."""
        if self.unverified and not self.why:
            return f"not verified: {self.unverified}"
        return self.why or (f"{self.stage}: {UNSEEN}" if self.stage is Stage.DELIVERED else self.stage)

    def of(self, version: str) -> Handover:
        """Return it for the certificate that there is now."""
        return self if self.version == version else Handover(version=version, has=self.has)

    def waits(self, now: float, *, answers: bool) -> bool:
        """Return whether the next try is yet to come: for what was off, until somebody `answers` there again."""
        return not (self.off and answers) and waits(self.next_try, now, PAUSES.most)

    def holds_back(self, now: float) -> bool:
        """Return whether others must not get the certificate yet."""
        return not self.done and waits(self.held_until, now, _HELD_BACK)

    def begun(self, now: float) -> Handover:
        """Return it for the time while the program runs. If the agent is stopped meanwhile, it stays like this.

        A try that somebody wants before its time does not make the next pause longer.
        """
        early = self.tries and waits(self.next_try, now, PAUSES.most)
        why, tries = (
            ("the agent was stopped while the destination's program was running"),
            self.tries if early else self.tries + 1,
        )
        failed = attrs.evolve(self, stage=Stage.FAILED, why=why, tries=tries, halfway=True)
        return failed.not_verified("").paused(now)

    def failed(self, why: str, cause: FailureCause, now: float, *, off: bool = False) -> Handover:
        """Return it after the program has failed."""
        held = self._held(now) if cause is FailureCause.UNKNOWN else self.held_until
        passes = cause is FailureCause.UNAVAILABLE and not off  # then nothing shows when that is over
        tries, half = min(self.tries, _PASSING) if passes else self.tries, cause is not FailureCause.UNAVAILABLE
        failed = attrs.evolve(self, stage=Stage.FAILED, why=why, tries=tries, off=off, halfway=half)
        return attrs.evolve(failed, held_until=held).paused(now)

    def delivered(self, now: float) -> Handover:
        """Return it after the program has succeeded."""
        return attrs.evolve(self, stage=Stage.DELIVERED, why="", off=False, has=self.version).paused(now)

    def paused(self, now: float) -> Handover:
        """Return it after a try that ended `now`."""
        return attrs.evolve(self, next_try=now + PAUSES.after(self.tries - 1))

    def looked(self, why: str, now: float, *, other: bool) -> Handover:
        """Return it after a look at the destination.

        `why` says what is wrong; empty: nothing. `other`: it shows another certificate.
        """
        cleared = self.not_verified("")
        if not why:
            return attrs.evolve(cleared, stage=Stage.SERVED, why="", off=False, has=self.version)
        if self.stage in {Stage.DUE, Stage.FAILED}:  # what is wrong is known
            return self
        if self.stage is Stage.SERVED and not other:  # it is off, and probably still has the certificate
            return self.not_verified(why, unreachable=True)
        return attrs.evolve(cleared, stage=Stage.DELIVERED, why=why, held_until=self._held(now))

    def not_verified(self, reason: str, *, unreachable: bool = False) -> Handover:
        """Return it after a verification that failed for this reason; an empty reason clears an earlier failure."""
        return attrs.evolve(self, unverified=reason, unreachable=unreachable)

    def _held(self, now: float) -> float:
        return self.held_until or now + _HELD_BACK


def key_of(destination: str, identity: str) -> str:
    """Return the name of a handover in the record: names of destinations have no blanks."""
    return f"{destination} {identity}"
