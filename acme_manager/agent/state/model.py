"""The contents of the agent's state file: the certificates that the agent created, and pending deployments.

The agent only ever deletes certificates that it created. A lost or unreadable state file counts as empty, so nothing
is deleted. Field names are stored in the file and must not change.

Earlier releases read this file, too, but drop `configurations`, `deliveries`, `handovers`, `problems`, `replaced_by`,
`doomed`, `issued_at` and `asked` when they write it. So each of these may be missing at any time. A `doomed` version is
then revoked together with the next replaced version. `commands` holds the part of `deliveries` that those releases
know.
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
_WEEK = 604800.0
_LONG = 3600.0
_MOST_HOSTS = 50  # that share a folder; a container may have a new host name at each start


@attrs.frozen(kw_only=True)
class Imported:
    """The origin and dates of an imported certificate that the server has never had. Times are Unix seconds."""

    source: str  # the file that the certificate was imported from
    names: tuple[str, ...]  # all names in the certificate, sorted
    not_after: float
    order_from: float  # when to order a new certificate from the server


@attrs.frozen(kw_only=True)
class KnownCertificate:
    """The state file's entry for one certificate. Times are Unix seconds; 0 means never."""

    issuer: str
    domain: str
    name: str = ""
    ours: bool = False  # first requested on this host, so this agent may delete the certificate
    fingerprint: str = ""  # of the last installed version
    issued_at: int = 0  # when that version was issued, in Unix milliseconds by the server's clock; 0: unknown
    files: tuple[str, ...] = ()  # that the agent wrote, relative to certificate_dir
    installed_at: float = 0.0
    unsaved: bool = False  # the certificate has no backup yet
    given_up: str = ""  # fingerprint of the version that was rolled back because a command failed with it
    given_up_at: float = 0.0
    asked: str = ""  # digest of the configured settings when the server last matched them
    doomed: str = ""  # fingerprint of the version to revoke once a later version is verified on this host
    delete_from: float = 0.0  # earliest deletion time, if the certificate is no longer in the configuration
    replaced_by: str = ""  # the identity configured in its place; prevents automatic deletion
    imported: Imported | None = None  # set until the server has the certificate


Record = Mapping[str, KnownCertificate]


@attrs.frozen(kw_only=True)
class ListedCertificates:
    """The certificates that a configuration file lists, or has listed and that still have a state file entry."""

    host: str = ""  # where the file was read
    certificates: frozenset[str] = frozenset()  # identities
    ended: bool = False  # the file once ended with a line break


@attrs.frozen(kw_only=True)
class Notes:
    """The whole state file, as seen by one of the hosts that share its folder."""

    host: str = ""
    certificates: Record = attrs.field(factory=dict)
    deliveries: Deliveries = attrs.field(factory=dict)  # to services of this host
    others: Mapping[str, dict[str, Any]] = attrs.field(factory=dict)  # other hosts' sections, unparsed
    handovers: Mapping[str, Handover] = attrs.field(factory=dict)  # by `destination_delivery_key`
    configurations: Mapping[str, ListedCertificates] = attrs.field(factory=dict)  # by path
    problems: tuple[str, ...] = ()  # of the last run, except those that inspecting this host would show again
    warnings: tuple[str, ...] = ()  # of the last run; they don't affect its exit code
    command_failed: bool = False  # in the last run
    ran_at: float = 0.0  # when the last run began, in Unix seconds
    next_by: float = 0.0  # when the next run is overdue; 0: the service was stopped

    def with_run(self, now: float, interval: float) -> Notes:
        """Return the state after a run has started.

        A timer may have any interval, so the next run counts as overdue after three times the last observed interval.
        """
        expected_interval = max(interval, min(now - self.ran_at, _WEEK))
        return attrs.evolve(self, ran_at=now, next_by=now + 3 * expected_interval + _LONG)

    def with_entry(self, identity: str, entry: KnownCertificate | None) -> Notes:
        """Return the state with a certificate's entry replaced, or removed if `entry` is None."""
        previous = self.certificates.get(identity)
        previously_installed_at = previous.installed_at if previous else 0.0
        installed_at = entry.installed_at if entry else 0.0
        state = self if previously_installed_at == installed_at else self.told_to_others([identity])
        return attrs.evolve(state, certificates=_changed(self.certificates, {identity: entry}))

    def with_deliveries(self, changes: Mapping[str, Delivery | None]) -> Notes:
        """Return the state with these certificates' deployments replaced, or removed where the value is None."""
        return attrs.evolve(self, deliveries=_changed(self.deliveries, changes))

    def told_to_others(self, changed: Collection[str]) -> Notes:
        """Return the state in which the other hosts must deploy these certificates, whose files have changed."""
        due: dict[str, Any] = {
            "commands": {identity: [*After] for identity in changed},
            "deliveries": {identity: {} for identity in changed},
        }
        others = {
            host: section | {key: {**section[key], **due[key]} for key in due} for host, section in self.others.items()
        }
        return attrs.evolve(self, others=others)

    def handover(self, destination: str, identity: str) -> Handover:
        """Return the state of a certificate's delivery to a destination."""
        return self.handovers.get(key_of(destination, identity), Handover())

    def with_handover(self, key: str, handover: Handover) -> Notes:
        """Return the state with one delivery updated, and without the deliveries of removed certificates."""
        remaining = {
            delivery_key: value
            for delivery_key, value in self.handovers.items()
            if delivery_key.partition(" ")[2] in self.certificates
        }
        return attrs.evolve(self, handovers={**remaining, key: handover})

    def with_listing(self, path: str, now: ListedCertificates, gone: Collection[str] = ()) -> Notes:
        """Return the state with a configuration's current certificates added to those that it has listed before.

        The configuration supersedes each file in `deleted_paths` whose certificates it all lists.
        """
        previous = self.configurations.get(path, ListedCertificates())
        identities = now.certificates | (previous.certificates & self.certificates.keys())
        merged = attrs.evolve(now, certificates=identities, ended=now.ended or previous.ended)
        other_listings = {
            other_path: listing
            for other_path, listing in self.configurations.items()
            if not (other_path in gone and listing.certificates <= identities)
        }
        return attrs.evolve(self, configurations=_changed(other_listings, {path: merged if identities else None}))


def _changed(known: Mapping[str, T], changes: Mapping[str, T | None]) -> Mapping[str, T]:
    """Return a copy of a mapping with `changes` applied; a value of None removes its key."""
    return {name: value for name, value in {**known, **changes}.items() if value is not None}


_converter = Converter()
_LAST_RUN = ("problems", "warnings", "command_failed", "ran_at", "next_by")
_OWN = ("commands", "deliveries", *_LAST_RUN)


def read_record(text: str, host: str = "") -> Notes:
    """Parse the state file as `host` sees it. Raises ValueError if the file is incomplete or invalid.

    A host without its own section inherits the section of the host that wrote the file last.
    """
    try:
        document = json.loads(text)
        if document["version"] != VERSION:
            raise ValueError(f"version {document['version']} is not supported by this agent")
        if "certificates" not in document:
            raise ValueError("the file is not a state file of this agent: it has no 'certificates' field")
        # Older versions of the agent write no commands, and ignore them.
        last_writer_section = {"commands": {}, "deliveries": {}} | {
            key: document[key] for key in _OWN if key in document
        }
        hosts = {**document.get("hosts", {}), document.get("host", host): last_writer_section}
        own_section = hosts.pop(host, last_writer_section)
        document = {key: value for key, value in document.items() if key not in _OWN}
        document |= {"host": host, "others": hosts, **own_section}
        deployments = {**{identity: {} for identity in own_section["commands"]}, **own_section["deliveries"]}
        document["deliveries"] = {
            identity: {
                **deployment,
                "left": [hook for hook in After if hook in own_section["commands"].get(identity, ())],
            }
            for identity, deployment in deployments.items()
        }
        return _converter.structure(document, Notes)
    except ValueError:
        raise
    except Exception as error:
        raise ValueError(f"the file is not a state file of this agent: {error}") from error


def write_record(notes: Notes) -> str:
    """Return the JSON text that `parse_state_file` reads."""
    document: dict[str, Any] = {
        "version": VERSION,
        "certificates": {
            identity: _converter.unstructure(entry) for identity, entry in sorted(notes.certificates.items())
        },
        "commands": {
            identity: sorted(deployment.left)
            for identity, deployment in sorted(notes.deliveries.items())
            if not deployment.served
        },
        "deliveries": {
            identity: attrs.asdict(deployment, filter=lambda field, _: field.name != "left")
            for identity, deployment in sorted(notes.deliveries.items())
        },
        "handovers": {key: attrs.asdict(delivery) for key, delivery in sorted(notes.handovers.items())},
        "configurations": {
            path: {**attrs.asdict(listing), "certificates": sorted(listing.certificates)}
            for path, listing in sorted(notes.configurations.items())
        },
        **{key: getattr(notes, key) for key in _LAST_RUN},
        "host": notes.host,
        "hosts": dict([*notes.others.items()][-_MOST_HOSTS:]),
    }
    return json.dumps(document, indent=2) + "\n"


PAUSES = Pauses(240.0, 86400.0)  # at the default interval, the first delay ends before the next run


class After(enum.StrEnum):
    """The kinds of command that run after a certificate's files have changed."""

    OWN = "own"  # the certificate's `post_cmd_run`
    COMMON = "common"  # the `post_cmd_run` in `common`


@attrs.frozen(kw_only=True)
class Delivery:
    """The progress of deploying one certificate's new files to the services on this host.

    A deployment is due once files have changed, delivered once its commands have succeeded, and served while the
    service presents the certificate. Otherwise it is retried: in every run if a command fails, and with backoff in all
    other cases, since a command that succeeds without effect, or that stops the agent, may do harm each time. Times are
    Unix seconds.
    """

    left: frozenset[After] = frozenset(After)  # commands that have not succeeded yet
    tries: int = 0  # unsuccessful attempts
    next_try: float = 0.0
    why: str = ""  # why the last attempt was unsuccessful; if `next_try` is 0, a command has failed
    served: bool = False  # at the last verification
    blameless: bool = False  # the commands fail with the previous version, too

    def begun(self, now: float) -> Delivery:
        """Return the state to store while a command runs, which remains if the agent is stopped meanwhile."""
        reason = "the agent was stopped while post_cmd_run was running"
        return attrs.evolve(self, tries=self.tries + 1, next_try=now + PAUSES.after(self.tries), why=reason)

    def without(self, succeeded: frozenset[After], now: float) -> Delivery:
        """Return the state after commands have succeeded. After the last, the service has until the next attempt."""
        remaining = self.left - succeeded
        return attrs.evolve(self if remaining else self.begun(now), left=remaining)

    def may_be_running(self, now: float, timeout: float) -> bool:
        """Return whether a started command may still be running, for example in another agent with this folder."""
        started_at = self.next_try - PAUSES.after(self.tries - 1)
        return bool(self.left and self.next_try) and waits(started_at + timeout, now, timeout)

    def waits(self, now: float) -> bool:
        """Return whether the time of the next attempt has not come yet."""
        return waits(self.next_try, now, PAUSES.most)


Deliveries = Mapping[str, Delivery]  # by the identity of the certificate


def due(deliveries: Deliveries, now: float, *, forced: bool = False) -> Deliveries:
    """Return the deployments to attempt now; `forced` ignores the backoff.

    A deployment whose commands all succeeded without effect starts again with the first command.
    """
    return {
        identity: attrs.evolve(deployment, left=deployment.left or frozenset(After), next_try=0.0, why="")
        for identity, deployment in deliveries.items()
        if not deployment.served and (forced or not deployment.waits(now))
    }


def calls(deliveries: Deliveries, own: Mapping[str, str], common: str) -> Mapping[str, Mapping[str, frozenset[After]]]:
    """Return the commands to run, in order, each with the hooks that it fulfills for each certificate.

    Identical commands run once. `own_commands` is keyed by identity. The common command comes last.
    """
    hooks_by_command: dict[str, dict[str, frozenset[After]]] = {}
    for identity, deployment in deliveries.items():
        if After.OWN in deployment.left:
            hooks_by_command.setdefault(own.get(identity, ""), {})[identity] = frozenset({After.OWN})
    common_hooks = hooks_by_command.pop(common, {})
    for identity, deployment in deliveries.items():
        if After.COMMON in deployment.left:
            common_hooks[identity] = common_hooks.get(identity, frozenset()) | {After.COMMON}
    return {**hooks_by_command, common: common_hooks}


def looked(deliveries: Deliveries, shown: Mapping[str, str], others: Collection[str]) -> Mapping[str, Delivery | None]:
    """Return the deployments that verification has changed; None ends a deployment that can't be verified.

    `faults` has, by identity, the problem with the certificate that a service presents; empty: no problem.
    `serving_other_certificate` has the identities whose service presents a different certificate.
    """
    changed: dict[str, Delivery | None] = {}
    for identity, deployment in deliveries.items():
        fault = shown.get(identity, "")
        # A command that stops the agent every time is never recorded as successful.
        command_stops_agent = deployment.next_try and deployment.tries > 1 and identity in shown and not fault
        if deployment.left and not command_stops_agent:
            continue
        if not fault:
            served = attrs.evolve(deployment, left=frozenset(), served=True, why="")
            changed[identity] = served if identity in shown else None
        elif (
            identity in others or not deployment.served
        ):  # a service that served the certificate before may just be stopped
            changed[identity] = attrs.evolve(deployment, served=False, why=fault)
    return changed


_HELD_BACK = 86400.0  # time for an administrator to investigate the first failure
_PASSING = 5  # limits the delay to about an hour for a destination that may only be busy
UNSEEN = (
    "the destination's program reported success, but the result is not verified: add 'check: host:port' to the "
    "destination"
)


class Stage(enum.StrEnum):
    """The progress of a certificate's delivery to a destination."""

    DUE = "due"
    DELIVERED = "delivered"
    SERVED = "served"
    FAILED = "failed"


class FailureCause(enum.StrEnum):
    """The cause of a destination program's failure. Only an unknown cause may be due to the certificate."""

    UNKNOWN = ""
    UNAVAILABLE = "unavailable"  # the destination is down or busy
    CREDENTIALS = "credentials"  # the login is refused, or settings are wrong


@attrs.frozen(kw_only=True)
class Handover:
    """The progress of delivering one certificate to one destination.

    A delivery is due once there is a new version, delivered once the destination's program has succeeded, and served
    once verification has found the certificate at the destination. Until then it is retried with backoff, unless
    verification is impossible.

    The destinations of a certificate get it one after the other, so that a certificate that has harmed the first does
    not reach the rest. But a destination that is down or refuses the login says nothing about the certificate, so it
    does not hold back the rest, which need the renewal too. Times are Unix seconds.
    """

    version: str = ""  # the certificate's fingerprint
    has: str = ""  # fingerprint of the last version that was delivered
    stage: Stage = Stage.DUE
    why: str = ""  # the current error; empty: none
    tries: int = 0  # unsuccessful attempts
    next_try: float = 0.0
    off: bool = False  # the destination's `check` got no response at the last attempt
    halfway: bool = False  # for FAILED: new files may be at the destination, but not loaded by its service
    held_until: float = 0.0  # until when later destinations wait for this delivery
    unverified: str = ""  # why the last verification failed, although the certificate had been delivered
    unreachable: bool = False  # that verification failed because the `check` got no certificate

    @property
    def done(self) -> bool:
        """Whether the certificate is served, or was delivered without a known error."""
        return self.stage is Stage.SERVED or (self.stage is Stage.DELIVERED and not self.why)

    @property
    def verified(self) -> bool:
        """Whether the last verification found the certificate at the destination."""
        return self.stage is Stage.SERVED and not self.unverified

    @property
    def tried(self) -> float:
        """When the last attempt ended, in Unix seconds; only meaningful for an incomplete delivery."""
        return self.next_try - PAUSES.after(self.tries - 1) if self.tries else 0.0

    @property
    def in_words(self) -> str:
        """The progress or the error, as shown to users."""
        if self.unverified and not self.why:
            return f"not verified: {self.unverified}"
        if self.why:
            return self.why
        if self.stage is Stage.DELIVERED:
            return f"{self.stage}: {UNSEEN}"
        return self.stage

    def of(self, version: str) -> Handover:
        """Return this state if it is about the given version, otherwise a new, due delivery of that version."""
        return self if self.version == version else Handover(version=version, has=self.has)

    def waits(self, now: float, *, answers: bool) -> bool:
        """Return whether the next attempt is not due yet. A destination that was down is due once it responds."""
        return not (self.off and answers) and waits(self.next_try, now, PAUSES.most)

    def holds_back(self, now: float) -> bool:
        """Return whether later destinations must not get the certificate yet."""
        return not self.done and waits(self.held_until, now, _HELD_BACK)

    def begun(self, now: float) -> Handover:
        """Return the state to store while the program runs, which remains if the agent is stopped meanwhile.

        An attempt that a user requests before it is due does not lengthen the backoff.
        """
        is_early = self.tries and waits(self.next_try, now, PAUSES.most)
        reason = "the agent was stopped while the destination's program was running"
        attempts = self.tries if is_early else self.tries + 1
        failed = attrs.evolve(self, stage=Stage.FAILED, why=reason, tries=attempts, halfway=True)
        return failed.not_verified("").paused(now)

    def failed(self, why: str, cause: FailureCause, now: float, *, off: bool = False) -> Handover:
        """Return the state after the destination's program has failed."""
        held_until = self._held(now) if cause is FailureCause.UNKNOWN else self.held_until
        may_be_busy = cause is FailureCause.UNAVAILABLE and not off  # no probe shows when that ends
        attempts = min(self.tries, _PASSING) if may_be_busy else self.tries
        partly_delivered = cause is not FailureCause.UNAVAILABLE
        failed = attrs.evolve(self, stage=Stage.FAILED, why=why, tries=attempts, off=off, halfway=partly_delivered)
        return attrs.evolve(failed, held_until=held_until).paused(now)

    def delivered(self, now: float) -> Handover:
        """Return the state after the destination's program has succeeded."""
        return attrs.evolve(self, stage=Stage.DELIVERED, why="", off=False, has=self.version).paused(now)

    def paused(self, now: float) -> Handover:
        """Return the state with the next attempt scheduled, after an attempt that ended `now`."""
        return attrs.evolve(self, next_try=now + PAUSES.after(self.tries - 1))

    def looked(self, why: str, now: float, *, other: bool) -> Handover:
        """Return the state after the destination was verified. `fault` is empty if it serves the certificate."""
        cleared = self.not_verified("")
        if not why:
            return attrs.evolve(cleared, stage=Stage.SERVED, why="", off=False, has=self.version)
        if self.stage in {Stage.DUE, Stage.FAILED}:  # the cause is already recorded
            return self
        if self.stage is Stage.SERVED and not other:  # down, and probably still has the certificate
            return self.not_verified(why, unreachable=True)
        return attrs.evolve(cleared, stage=Stage.DELIVERED, why=why, held_until=self._held(now))

    def not_verified(self, reason: str, *, unreachable: bool = False) -> Handover:
        """Return the state after verification failed for this reason; an empty reason clears an earlier failure."""
        return attrs.evolve(self, unverified=reason, unreachable=unreachable)

    def _held(self, now: float) -> float:
        return self.held_until or now + _HELD_BACK


def key_of(destination: str, identity: str) -> str:
    """Return the key of a delivery in the state file. Destination names contain no spaces."""
    return f"{destination} {identity}"
