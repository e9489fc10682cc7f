"""The contents of the agent's state file: the certificates that the agent created, and pending deployments.

The agent only ever deletes certificates that it created. A lost or unreadable state file counts as empty, so nothing
is deleted.

The stored names of fields must not change. Hosts can share the file, also with an agent of the previous release, which
takes any other `version` for an unreadable file, and reads pending hooks only from `commands`.
"""

from __future__ import annotations

import enum
import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from typing import Annotated, Any, TypeVar

import attrs
import msgspec
from cattrs import Converter, override

from acme_manager.agent.file_upgrade.state import upgrade_state_document
from acme_manager.agent.state.local_deployments import (
    DEPLOYMENT_BACKOFF,
    START_GRACE_SECONDS,
    LocalDeployments,
    LocalDeploymentState,
    PostDeployHook,
    is_export_key,
)
from acme_manager.domain.certificates.version import VersionIdentity, is_same_version
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.hosts.report_limits import MAX_PENDING_TIME
from acme_manager.domain.times import format_utc_time

T = TypeVar("T")

STATE_FILE_VERSION = 1
_MAX_RUN_INTERVAL_SECONDS = 604800.0
_MAX_RUN_DURATION_SECONDS = 3600.0
_MAX_HOSTS = 50  # that share a folder; a container may have a new host name at each start


@attrs.frozen(kw_only=True)
class ImportRecord:
    """The origin and dates of an imported certificate that the server has never had. Times are Unix seconds."""

    source: str  # the file that the certificate was imported from
    names: tuple[str, ...]  # all names in the certificate, sorted
    not_after: float
    order_from: float  # when to order a new certificate from the server


@attrs.frozen(kw_only=True)
class CertificateStateEntry:
    """The state file's entry for one certificate. Times are Unix seconds; 0 means never."""

    issuer: str
    domain: str
    name: str = ""
    san: str = ""
    uid: str = ""  # by which the agent follows a certificate that it only installs; empty: unknown
    from_install_entry: bool = False  # the files are removed with that entry, and the server's certificate stays
    # first requested on this host, so this agent may delete the certificate
    was_created_here: Annotated[bool, override(rename="ours")] = False
    fingerprint: str = ""  # of the last installed version
    issued_at: int = 0  # when that version was issued, in Unix milliseconds by the server's clock; 0: unknown
    next_issuer: str = ""  # for the renewal of that version, which differs from `issuer` after a move; empty: unknown
    missing_names: tuple[str, ...] = ()  # that are wanted, but that the server has left out of that version
    lost_names: tuple[str, ...] = ()  # of that version, which the server has lost in a restore
    files: tuple[str, ...] = ()  # that the agent wrote, relative to certificate_dir
    installed_at: float = 0.0
    lacks_backup: Annotated[bool, override(rename="unsaved")] = False  # the certificate has no backup yet
    # fingerprint of the version that was rolled back because a command failed with it
    rolled_back_fingerprint: Annotated[str, override(rename="given_up")] = ""
    rolled_back_at: Annotated[float, override(rename="given_up_at")] = 0.0
    # digest of the configured settings when the server last matched them
    matched_settings_digest: Annotated[str, override(rename="asked")] = ""
    # fingerprint of the version to revoke once a later version is verified on this host
    fingerprint_to_revoke: Annotated[str, override(rename="doomed")] = ""
    delete_from: float = 0.0  # earliest deletion time, if the certificate is no longer in the configuration
    replaced_by: str = ""  # the identity configured in its place; prevents automatic deletion
    imported: ImportRecord | None = None  # set until the server has the certificate


EntriesByIdentity = Mapping[str, CertificateStateEntry]


@attrs.frozen(kw_only=True)
class ConfigListing:
    """The certificates that a configuration file lists, or has listed and that still have a state file entry."""

    host: str = ""  # where the file was read
    certificates: frozenset[str] = frozenset()  # identities
    ended: bool = False  # the file once ended with a line break


@attrs.frozen(kw_only=True)
class DeliveryTarget:
    """Identifies the object that holds a certificate at a destination."""

    identity: str  # of the entry at the last delivery
    domain: str  # of the entry at the first delivery
    names: tuple[str, ...] = ()  # of the last delivered version
    program_state: Any = attrs.field(
        default=None, repr=False
    )  # the JSON value that the program saved; may contain secrets
    key_pins: tuple[str, ...] = ()  # of the delivered versions that the destination may still serve, oldest first


@attrs.frozen(kw_only=True)
class AgentState:
    """The whole state file, as seen by one of the hosts that share its folder."""

    host: str = ""
    certificates: EntriesByIdentity = attrs.field(factory=dict)
    # To the services of this host.
    deployments: Annotated[LocalDeployments, override(rename="deliveries")] = attrs.field(factory=dict)
    other_hosts: Mapping[str, dict[str, Any]] = attrs.field(factory=dict)  # other hosts' sections, unparsed
    # By `destination_delivery_key`.
    destination_deliveries: Annotated[Mapping[str, DestinationDeliveryState], override(rename="handovers")] = (
        attrs.field(factory=dict)
    )
    targets: Mapping[str, Mapping[str, DeliveryTarget]] = attrs.field(factory=dict)  # by destination, then identity
    configurations: Mapping[str, ConfigListing] = attrs.field(factory=dict)  # by path
    failed_requests: EntriesByIdentity = attrs.field(factory=dict)  # for which the server may have an alert
    problems: tuple[str, ...] = ()  # of the last run, except those that inspecting this host would show again
    warnings: tuple[str, ...] = ()  # of the last run; they don't affect its exit code
    command_failed: bool = False  # in the last run
    ran_at: float = 0.0  # when the last run began, in Unix seconds
    next_by: float = 0.0  # when the next run is overdue; 0: the service was stopped

    @property
    def missing_names(self) -> Mapping[str, tuple[str, ...]]:
        """The names that the server has left out of the installed versions, by identity."""
        return {identity: entry.missing_names for identity, entry in self.certificates.items() if entry.missing_names}

    def with_run_started(self, unix_now: float, interval: float) -> AgentState:
        """Return the state after a run has started.

        A timer may have any interval, so the next run counts as overdue after three times the last observed interval.
        """
        expected_interval = max(interval, min(unix_now - self.ran_at, _MAX_RUN_INTERVAL_SECONDS))
        return attrs.evolve(self, ran_at=unix_now, next_by=unix_now + 3 * expected_interval + _MAX_RUN_DURATION_SECONDS)

    def with_entry(self, identity: str, entry: CertificateStateEntry | None) -> AgentState:
        """Return the state with a certificate's entry replaced, or removed if `entry` is None."""
        previous = self.certificates.get(identity)
        previously_installed_at = previous.installed_at if previous else 0.0
        installed_at = entry.installed_at if entry else 0.0
        state = self if previously_installed_at == installed_at else self.with_hooks_due_on_other_hosts([identity])
        return attrs.evolve(state, certificates=_apply_mapping_changes(self.certificates, {identity: entry}))

    def with_deployments(self, changes: Mapping[str, LocalDeploymentState | None]) -> AgentState:
        """Return the state with these services' deployments replaced, or removed where the value is None."""
        return attrs.evolve(self, deployments=_apply_mapping_changes(self.deployments, changes))

    def with_failed_requests(self, changes: Mapping[str, CertificateStateEntry | None]) -> AgentState:
        """Return the state with these failed requests added, or removed where the value is None."""
        return attrs.evolve(self, failed_requests=_apply_mapping_changes(self.failed_requests, changes))

    def with_hooks_due_on_other_hosts(self, identities: Collection[str]) -> AgentState:
        """Return the state in which the other hosts must deploy these certificates, whose files have changed."""
        due: dict[str, Any] = {
            "commands": {identity: [*PostDeployHook] for identity in identities},
            "deliveries": {identity: {} for identity in identities},
        }
        others = {
            host: section | {key: {**section[key], **due[key]} for key in due}
            for host, section in self.other_hosts.items()
        }
        return attrs.evolve(self, other_hosts=others)

    def get_destination_delivery(self, destination: str, identity: str) -> DestinationDeliveryState:
        """Return the state of a certificate's delivery to a destination."""
        return self.destination_deliveries.get(
            destination_delivery_key(destination, identity), DestinationDeliveryState()
        )

    def with_destination_delivery(self, key: str, delivery: DestinationDeliveryState) -> AgentState:
        """Return the state with one delivery updated, and without the deliveries of removed certificates."""
        remaining = {
            delivery_key: value
            for delivery_key, value in self.destination_deliveries.items()
            if delivery_key.partition(" ")[2] in self.certificates
        }
        return attrs.evolve(self, destination_deliveries={**remaining, key: delivery})

    def with_saved_destination(self, destination: str, identity: str, config_saved_at: float) -> AgentState:
        """Return the state after a setup has saved the settings with which it has just delivered a certificate."""
        delivery = attrs.evolve(self.get_destination_delivery(destination, identity), config_saved_at=config_saved_at)
        return self.with_destination_delivery(destination_delivery_key(destination, identity), delivery)

    def with_config_listing(self, path: str, current: ConfigListing, deleted_paths: Collection[str] = ()) -> AgentState:
        """Return the state with a configuration's current certificates added to those that it has listed before.

        The configuration supersedes each file in `deleted_paths` whose certificates it all lists.
        """
        previous = self.configurations.get(path, ConfigListing())
        identities = current.certificates | (previous.certificates & self.certificates.keys())
        merged = attrs.evolve(current, certificates=identities, ended=current.ended or previous.ended)
        other_listings = {
            other_path: listing
            for other_path, listing in self.configurations.items()
            if not (other_path in deleted_paths and listing.certificates <= identities)
        }
        return attrs.evolve(
            self, configurations=_apply_mapping_changes(other_listings, {path: merged if identities else None})
        )


def _apply_mapping_changes(original: Mapping[str, T], changes: Mapping[str, T | None]) -> Mapping[str, T]:
    """Return a copy of a mapping with `changes` applied; a value of None removes its key."""
    return {name: value for name, value in {**original, **changes}.items() if value is not None}


_converter = Converter()
_LAST_RUN_FIELDS = ("problems", "warnings", "command_failed", "ran_at", "next_by")
_PER_HOST_FIELDS = ("commands", "deliveries", "exports", *_LAST_RUN_FIELDS)


@lru_cache(maxsize=1)  # each step of a setup command opens the file
def parse_state_file(text: str, host: str = "") -> AgentState:
    """Parse the state file as `host` sees it. Raises ValueError if the file is incomplete or invalid.

    A host without its own section inherits the section of the host that wrote the file last.
    """
    try:
        document = json.loads(text)
        if document["version"] != STATE_FILE_VERSION:
            raise ValueError(f"version {document['version']} is not supported by this agent")
        if "certificates" not in document:
            raise ValueError("the file is not a state file of this agent: it has no 'certificates' field")
        upgrade_state_document(document)
        last_writer_section = {key: document[key] for key in _PER_HOST_FIELDS if key in document}
        hosts = {**document.get("hosts", {}), document.get("host", host): last_writer_section}
        own_section = hosts.pop(host, last_writer_section)
        document = {key: value for key, value in document.items() if key not in _PER_HOST_FIELDS}
        document |= {"host": host, "other_hosts": hosts, **own_section}
        document["deliveries"] = {
            identity: {
                **deployment,
                "left": [hook for hook in PostDeployHook if hook in own_section["commands"].get(identity, ())],
            }
            for identity, deployment in own_section["deliveries"].items()
        }
        document["deliveries"] |= own_section.get("exports", {})
        return _converter.structure(document, AgentState)
    except ValueError:
        raise
    except Exception as error:
        raise ValueError(f"the file is not a state file of this agent: {error}") from error


def serialize_state_file(state: AgentState) -> str:
    """Return the JSON text that `parse_state_file` reads."""
    document: dict[str, Any] = {
        "version": STATE_FILE_VERSION,
        "certificates": {
            identity: _converter.unstructure(entry) for identity, entry in sorted(state.certificates.items())
        },
        "commands": {
            identity: sorted(deployment.pending_hooks)
            for identity, deployment in sorted(state.deployments.items())
            if not (deployment.served or is_export_key(identity))
        },
        "deliveries": {
            identity: {name: value for name, value in _converter.unstructure(deployment).items() if name != "left"}
            for identity, deployment in sorted(state.deployments.items())
            if not is_export_key(identity)
        },
        "handovers": {
            key: _converter.unstructure(delivery) for key, delivery in sorted(state.destination_deliveries.items())
        },
        "configurations": {
            path: {**attrs.asdict(listing), "certificates": sorted(listing.certificates)}
            for path, listing in sorted(state.configurations.items())
        },
        **{key: getattr(state, key) for key in _LAST_RUN_FIELDS},
        "host": state.host,
        "hosts": dict([*state.other_hosts.items()][-_MAX_HOSTS:]),
    }
    exports = {
        key: {**_converter.unstructure(deployment), "left": sorted(deployment.pending_hooks)}
        for key, deployment in sorted(state.deployments.items())
        if is_export_key(key)
    }
    if exports:
        document["exports"] = exports
    if state.targets:
        document["targets"] = {name: _converter.unstructure(dict(targets)) for name, targets in state.targets.items()}
    if state.failed_requests:
        document["failed_requests"] = _converter.unstructure(dict(state.failed_requests))
    text = json.dumps(document)  # with `indent`, json would use its much slower encoder that is written in Python
    with suppress(msgspec.DecodeError):  # msgspec rejects the surrogates of a file name that is not UTF-8
        text = msgspec.json.format(text, indent=2)
    return text + "\n"


_ROLLOUT_HOLD_SECONDS = 86400.0  # time for an administrator to investigate the first failure
_MAX_BACKOFF_STEPS_WHEN_BUSY = 5  # limits the delay to about an hour for a destination that may only be busy
UNVERIFIED_DELIVERY_MESSAGE = (
    "the destination's program reported success, but the result is not verified: add 'check: host:port' to the "
    "destination"
)


class DeliveryStage(enum.StrEnum):
    """The progress of a certificate's delivery to a destination."""

    DUE = "due"
    DELIVERED = "delivered"
    SERVED = "served"
    FAILED = "failed"


class DeliveryFailureCause(enum.StrEnum):
    """The cause of a destination program's failure. Only an unknown cause may be due to the certificate."""

    UNKNOWN = ""
    UNAVAILABLE = "unavailable"  # the destination is down or busy
    CREDENTIALS = "credentials"  # the login is refused, or settings are wrong


@attrs.frozen(kw_only=True)
class DestinationDeliveryState:
    """The progress of delivering one certificate to one destination.

    A delivery is due once there is a new version, delivered once the destination's program has succeeded, and served
    once verification has found the certificate at the destination. Until then it is retried with backoff, unless
    verification is impossible.

    The destinations of a certificate get it one after the other, so that a certificate that has harmed the first does
    not reach the rest. But a destination that is down or refuses the login says nothing about the certificate, so it
    does not hold back the rest, which need the renewal too. Times are Unix seconds.
    """

    version: str = ""  # `leaf_pem_sha256` of the version to deliver
    # the same digest of the last version that was delivered
    received_digest: Annotated[str, override(rename="has")] = ""
    offered: VersionIdentity = attrs.Factory(VersionIdentity)  # describes `version`
    received: VersionIdentity = attrs.Factory(VersionIdentity)  # describes `received_digest`
    stage: DeliveryStage = DeliveryStage.DUE
    error: Annotated[str, override(rename="why")] = ""  # the current error; empty: none
    attempts: Annotated[int, override(rename="tries")] = 0  # unsuccessful attempts
    next_attempt_at: Annotated[float, override(rename="next_try")] = 0.0
    # the destination's `check` got no response at the last attempt
    is_down: Annotated[bool, override(rename="off")] = False
    # for FAILED: new files may be at the destination, but not loaded by its service
    is_partly_delivered: Annotated[bool, override(rename="halfway")] = False
    held_until: float = 0.0  # until when later destinations wait for this delivery
    unverified: str = ""  # why the last verification failed, although the certificate had been delivered
    unreachable: bool = False  # that verification failed because the `check` got no certificate
    chain_problem: str = ""  # why clients reject the chain with which the destination serves the certificate
    waiting_since: float = 0.0  # with `apply_within`: when the oldest delivery that is not served yet was made
    pending_until: float = 0.0  # set while the destination still has time to apply the delivered version
    awaited_until: float = 0.0  # the last attempt may take effect until then, so only a user's request repeats it
    config_saved_at: float = 0.0  # the change time of the configuration that a setup wrote after delivering with it

    @property
    def done(self) -> bool:
        """Whether the certificate is served, or was delivered without a known error."""
        return self.stage is DeliveryStage.SERVED or (self.stage is DeliveryStage.DELIVERED and not self.error)

    @property
    def verified(self) -> bool:
        """Whether the last verification found the certificate at the destination."""
        return self.stage is DeliveryStage.SERVED and not self.unverified

    @property
    def last_attempt_at(self) -> float:
        """When the last attempt ended, in Unix seconds; only meaningful for an incomplete delivery."""
        return self.next_attempt_at - DEPLOYMENT_BACKOFF.get_delay(self.attempts - 1) if self.attempts else 0.0

    @property
    def status_text(self) -> str:
        """The progress or the error, as shown to users."""
        if self.pending_until:
            deadline = datetime.fromtimestamp(self.pending_until, UTC)
            return f"pending: delivered, and should be served by {format_utc_time(deadline)}"
        if self.unverified and not self.error:
            return f"not verified: {self.unverified}"
        if self.error:
            return self.error
        if self.stage is DeliveryStage.DELIVERED:
            return f"{self.stage}: {UNVERIFIED_DELIVERY_MESSAGE}"
        return self.chain_problem or self.stage

    def for_version(self, version: VersionIdentity) -> DestinationDeliveryState:
        """Return this state if it is about the given version, otherwise a new, due delivery of that version."""
        received = version if is_same_version(self.received_digest, version) else self.received
        if is_same_version(self.version, version):
            return attrs.evolve(self, offered=version, received=received)
        return DestinationDeliveryState(
            version=version.leaf_pem_sha256,
            offered=version,
            received_digest=self.received_digest,
            received=received,
            waiting_since=self.waiting_since,
        )

    def is_in_backoff(self, unix_now: float, *, destination_responds: bool) -> bool:
        """Return whether the next attempt is not due yet. A destination that was down is due once it responds."""
        return not (self.is_down and destination_responds) and should_wait_until(
            self.next_attempt_at, unix_now, DEPLOYMENT_BACKOFF.max_delay
        )

    def is_result_awaited(self, unix_now: float) -> bool:
        """Return whether the last attempt may still take effect, for example because the destination is restarting."""
        return should_wait_until(self.awaited_until, unix_now, MAX_PENDING_TIME.total_seconds())

    def with_result_awaited(self, unix_now: float, *, apply_within: float = 0.0) -> DestinationDeliveryState:
        """Return the state in which the destination has time to start, and to apply the certificate."""
        apply_by = (self.waiting_since or unix_now) + apply_within
        return attrs.evolve(self, awaited_until=max(unix_now + START_GRACE_SECONDS, apply_by))

    def blocks_later_destinations(self, unix_now: float) -> bool:
        """Return whether later destinations must not get the certificate yet."""
        return not self.done and should_wait_until(self.held_until, unix_now, _ROLLOUT_HOLD_SECONDS)

    def with_attempt_started(self, unix_now: float) -> DestinationDeliveryState:
        """Return the state to store while the program runs, which remains if the agent is stopped meanwhile.

        An attempt that a user requests before it is due does not lengthen the backoff.
        """
        is_early = bool(self.attempts) and should_wait_until(
            self.next_attempt_at, unix_now, DEPLOYMENT_BACKOFF.max_delay
        )
        reason = "the agent was stopped while the destination's program was running"
        attempts = self.attempts if is_early else self.attempts + 1
        failed = attrs.evolve(
            self,
            stage=DeliveryStage.FAILED,
            error=reason,
            attempts=attempts,
            is_partly_delivered=True,
            pending_until=0.0,
            awaited_until=0.0,
        )
        return failed.not_verified("").paused(unix_now)

    def failed(
        self, reason: str, cause: DeliveryFailureCause, unix_now: float, *, destination_down: bool = False
    ) -> DestinationDeliveryState:
        """Return the state after the destination's program has failed."""
        held_until = self._rollout_hold_deadline(unix_now) if cause is DeliveryFailureCause.UNKNOWN else self.held_until
        # No probe shows when that ends.
        may_be_busy = cause is DeliveryFailureCause.UNAVAILABLE and not destination_down
        attempts = min(self.attempts, _MAX_BACKOFF_STEPS_WHEN_BUSY) if may_be_busy else self.attempts
        partly_delivered = cause is not DeliveryFailureCause.UNAVAILABLE
        failed = attrs.evolve(
            self,
            stage=DeliveryStage.FAILED,
            error=reason,
            attempts=attempts,
            is_down=destination_down,
            is_partly_delivered=partly_delivered,
        )
        return attrs.evolve(failed, held_until=held_until).paused(unix_now)

    def delivered(self, unix_now: float) -> DestinationDeliveryState:
        """Return the state after the destination's program has succeeded."""
        return self._with_version_received(DeliveryStage.DELIVERED).paused(unix_now)

    def _with_version_received(self, stage: DeliveryStage) -> DestinationDeliveryState:
        return attrs.evolve(
            self, stage=stage, error="", is_down=False, received_digest=self.version, received=self.offered
        )

    def not_applied_yet(
        self, fault: str, unix_now: float, *, apply_within: float, served_expiry: float
    ) -> DestinationDeliveryState:
        """Return the state while a destination with `apply_within` serves another certificate after a delivery.

        Neither a retry nor a newer version extends the deadline. The certificate has not harmed such a destination, so
        later destinations never wait.
        """
        waiting = attrs.evolve(self.not_verified(""), waiting_since=self.waiting_since or unix_now, held_until=0.0)
        deadline = min(waiting.waiting_since + apply_within, served_expiry)
        if should_wait_until(deadline, unix_now, apply_within):
            return attrs.evolve(waiting, error="", pending_until=deadline)
        return attrs.evolve(waiting, error=f"the delivered certificate was not applied in time: {fault}")

    def paused(self, unix_now: float) -> DestinationDeliveryState:
        """Return the state with the next attempt scheduled, after an attempt that ended `unix_now`."""
        return attrs.evolve(self, next_attempt_at=unix_now + DEPLOYMENT_BACKOFF.get_delay(self.attempts - 1))

    def with_verification_result(
        self, fault: str, unix_now: float, *, serves_other_certificate: bool
    ) -> DestinationDeliveryState:
        """Return the state after the destination was verified. `fault` is empty if it serves the certificate."""
        if not fault:
            return attrs.evolve(self._with_version_received(DeliveryStage.SERVED).not_verified(""), waiting_since=0.0)
        if self.stage in {DeliveryStage.DUE, DeliveryStage.FAILED}:  # the cause is already recorded
            return self
        # The destination is down, and probably still has the certificate.
        if self.stage is DeliveryStage.SERVED and not serves_other_certificate:
            return self.not_verified(fault, unreachable=True)
        return attrs.evolve(
            self.not_verified(""),
            stage=DeliveryStage.DELIVERED,
            error=fault,
            held_until=self._rollout_hold_deadline(unix_now),
        )

    def not_verified(self, reason: str, *, unreachable: bool = False) -> DestinationDeliveryState:
        """Return the state after verification failed for this reason; an empty reason clears an earlier failure."""
        return attrs.evolve(self, unverified=reason, unreachable=unreachable)

    def _rollout_hold_deadline(self, unix_now: float) -> float:
        return self.held_until or unix_now + _ROLLOUT_HOLD_SECONDS


def destination_delivery_key(destination: str, identity: str) -> str:
    """Return the key of a delivery in the state file. Destination names contain no spaces."""
    return f"{destination} {identity}"
