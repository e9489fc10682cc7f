"""The inputs of a plan, and the steps that a plan consists of."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from acme_manager.agent.config.model import (
    AgentConfig,
    CertificateFileFormat,
    ConfiguredCertificate,
)
from acme_manager.agent.state.model import CertificateStateEntry, EntriesByIdentity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.clock_skew import TOLERATED_CLOCK_SKEW_SECONDS
from acme_manager.domain.hosts.facts import ManualStepCode


class StepAction(enum.StrEnum):
    """The action that a planned step performs on a certificate."""

    KEEP = "keep"
    CREATE = "create"  # create a certificate on the server, then install its files
    REISSUE = "remake"  # reissue on the server, because settings changed or the key is lost, then install the files
    CHANGE = "change"  # update renewal_days or labels on the server
    SEND_CSR = "csr"  # send the CSR that the server's order waits for, then install the files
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
    reason_code: ManualStepCode = ManualStepCode.OTHER  # reported if the step is blocked
    configured: ConfiguredCertificate | None = None
    server_certificate: Certificate | None = None
    new_key: bool = False
    blocked: bool = False
    held: bool = False
    final: bool = False
    at: float = 0.0  # Unix time, for SCHEDULE
    replaced_by: str = ""  # for a held deletion: the identity that the configuration lists in the certificate's place
    revocation_skip_reason: str = ""  # for REISSUE: why the old certificate is not revoked, despite `revoke_on_update`
    revoke: bool | None = None  # for DELETE: whether to revoke, if a person has already confirmed that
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
    serial: str = ""  # of the leaf in that file; empty if the file is damaged
    not_after: str = ""  # of the same leaf, in RFC 3339
    key_matches: bool = False  # the key matches the installed certificate or, if that file is missing, the server's
    key_type: str = ""  # as in the configuration, in lower case
    pending_key_matches: bool = False  # a pending key matches the certificate that the server now has
    stored_key_matches: bool = False  # the key file is missing, but a stored key matches the server's certificate
    has_host_key: bool = False  # the entry has had a key that this host holds for the server
    link_damage: str = ""  # damaged paths, which are rebuilt before any step; other fields show the repaired files
    reusable_key_type: str = ""  # of the key that was retained when the certificate was removed; empty: none
    renewed_on_server: bool = False  # the server has another version for the same key and names
    has_outdated_chain: bool = False  # the installed CA certificate expires sooner than the imported CA certificate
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

    @property
    def expected_fingerprints(self) -> list[str]:
        """The fingerprints that the installed certificate probably has: the recorded one, then the server's."""
        return [source.fingerprint for source in (self.entry, self.server_certificate) if source is not None]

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

    def make_blocked_step(self, reason: str, code: ManualStepCode = ManualStepCode.OTHER) -> PlannedStep:
        """Return a step for a change to this certificate that the agent must not make automatically."""
        return self.make_keep_step(reason, reason_code=code, blocked=True)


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
    unix_now: float
    server_now: float | None = None  # the server's time; None: unknown
    max_deletions: int | None = 1  # per run; None: unlimited
    config_doubt: str = ""  # why the configuration may be incomplete
    may_lack_entries: bool = False  # an invalid setting can hide or rename an entry
    previously_configured: frozenset[str] = frozenset()  # identities; empty: unknown
    other_configs: Sequence[OtherAgentConfig] = ()
    stale_mount_reasons: Mapping[str, str] = {}  # by identity: why a container still has an earlier version
    order_now: str = ""  # the identity of an imported certificate to order before its renewal date
    cleanup: bool = False  # also remove unused files
    forced: bool = False  # also retry versions that were rolled back
    backup_enabled: bool = False
    other_hosts: Mapping[str, Mapping[str, str] | FailedServerQuery] = {}  # installed fingerprint by host name
    in_use: Mapping[str, str] = {}  # which service or service configuration uses the files, and the remedy
    rollback_unusable_reasons: Mapping[str, str] = {}  # why the version that a rollback restored can't stay installed

    @property
    def clock_readings(self) -> tuple[float, ...]:
        """This host's time, followed by the server's time if the two differ by more than the tolerated skew."""
        if self.server_now is not None and abs(self.unix_now - self.server_now) > TOLERATED_CLOCK_SKEW_SECONDS:
            return (self.unix_now, self.server_now)
        return (self.unix_now,)

    @property
    def listed_certificates(self) -> Mapping[str, Certificate]:
        """The server's certificates by identity; none if they could not be fetched."""
        return {} if isinstance(self.server, FailedServerQuery) else self.server

    @property
    def wanted_identities(self) -> Sequence[str]:
        """The identities of the certificates that this host requests or installs."""
        installed = filter(self.config.only_installs, self.listed_certificates)
        return list(dict.fromkeys([*self.config.certificates_by_identity, *installed]))

    def find_other_config_listing(self, identity: str) -> OtherAgentConfig | None:
        """Return the other configuration that a certificate belongs to, if there is one."""
        return next((other_config for other_config in self.other_configs if identity in other_config.identities), None)

    def for_certificate(self, identity: str) -> CertificatePlanInput:
        """Return the part of the plan input that concerns one certificate."""
        return CertificatePlanInput(
            identity=identity,
            configured=self.config.certificates_by_identity.get(identity),
            server_certificate=self.listed_certificates.get(identity),
            entry=self.record.get(identity),
            disk=self.disk.get(identity, NO_FILES),
        )
