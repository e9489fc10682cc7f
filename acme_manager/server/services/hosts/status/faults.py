"""Finds the faults of a host or a destination, from which its badges, its alerts and their silences follow."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.status_labels import CHAIN_NOT_SERVED_LABEL, NAME_NOT_COVERED_LABEL
from acme_manager.domain.hosts.automatic_sync import PendingNameState
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode, ServiceFault, ServiceFaultCode
from acme_manager.server.services.hosts.status.automatic_sync import OUTDATED_COPY_LABEL, AutomaticName
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostStatus

FAILED_RELOAD_CODE = "reload failed"
_MAX_STEPS_IN_KEY = 3  # never change this number, because silences store the key
_STEP_CODES_IN_KEY = frozenset(
    {
        ManualStepCode.NOT_LISTED,
        ManualStepCode.MISSING_CHAIN,
        ManualStepCode.OLDER_VERSION,
        ManualStepCode.RELOAD_FAILED,
    }
)


class HostFaultKind(enum.IntEnum):
    """The kinds of faults of hosts, in the order in which alerts of equal severity are listed."""

    OUTDATED = enum.auto()
    MISSING_CHAIN = enum.auto()
    UNCOVERED_NAMES = enum.auto()
    DELETED = enum.auto()
    REFUSED = enum.auto()
    OFFLINE = enum.auto()
    DISCONNECTED = enum.auto()
    UNREPORTED = enum.auto()
    DUPLICATED = enum.auto()
    CLONED = enum.auto()
    MANUAL_STEPS = enum.auto()
    SYNC_ERROR = enum.auto()
    SYNC_AWAITS_RELOAD = enum.auto()
    SYNC_REVERTED = enum.auto()
    SYNC_FAILED = enum.auto()
    SYNC_OUTDATED_COPY = enum.auto()
    SYNC_STALLED = enum.auto()
    CRL = enum.auto()
    UNVERIFIABLE = enum.auto()
    INVALID_CERTIFICATE = enum.auto()  # the installed version is expired, revoked or untrusted, and has no successor
    UNMANAGED_EXPIRED = enum.auto()


STOPPED_AGENT_KINDS = frozenset({HostFaultKind.REFUSED, HostFaultKind.OFFLINE, HostFaultKind.DISCONNECTED})
AUTOMATIC_SYNC_CODES = {
    HostFaultKind.SYNC_ERROR: "sync error",
    HostFaultKind.SYNC_AWAITS_RELOAD: "sync awaits reload",
    HostFaultKind.SYNC_REVERTED: "sync reverted",
    HostFaultKind.SYNC_FAILED: "sync failed",
    HostFaultKind.SYNC_OUTDATED_COPY: "sync outdated copy",
    HostFaultKind.SYNC_STALLED: "sync stalled",
}


class HostFault(msgspec.Struct, ProblemFacts, frozen=True, kw_only=True):
    """A fault at a host. All faults with the same `kind` and `details` share an alert, the lowest `rank` first."""

    host: HostStatus
    kind: HostFaultKind
    code: str = ""  # selects the runbook entry
    severity: Severity = Severity.WARN
    label: str  # of the badge; empty if a worse fault of the same deployment has the badge, or the fault may be over
    deployment: HostDeployment | None = None  # None if the fault concerns the whole host
    names: Sequence[str] = ()  # the names that the fault is limited to; `list_affected_names` also finds the others
    since: datetime | None = None
    outage_at: datetime | None = None  # outages.py predicts the time for a fault that stops deployments
    escalated_at: datetime | None = None

    raises_alert: bool = True  # if not, a certificate or discovery has the alert, or nothing depends on the host
    details: tuple[str, ...] = ()
    rank: float = 0.0
    outages: tuple[str, ...] = ()  # see `Alert.outages`; never change these names, because their digests are stored
    silence_parts: tuple[str, ...] = ()  # the affected names and services; see `Problem.silence_parts`

    @property
    def certificate_key(self) -> str:
        """The key of the deployment's certificate; empty if the fault concerns the whole host."""
        return self.deployment.id.key if self.deployment else ""

    @property
    def is_agent_stopped(self) -> bool:
        """Whether the fault is that the host's agent is refused, disconnected or offline."""
        return self.kind in STOPPED_AGENT_KINDS

    @property
    def is_caused_by_revert(self) -> bool:
        """Whether a deployment fails only at sites whose edits something keeps reverting."""
        status = self.host.automatic_sync
        if status is None or self.kind is not HostFaultKind.OUTDATED:
            return False
        reverted_names = {name.reported.name for name in status.list_names(PendingNameState.REVERTED)}
        return bool(self.names) and reverted_names.issuperset(self.names)

    @property
    def service_faults(self) -> Sequence[ServiceFault]:
        """The failing services and sites, as the agent describes them, if they are the cause of this fault."""
        if self.deployment is None:
            return ()
        served = self.deployment.installed.served
        if self.kind is HostFaultKind.MISSING_CHAIN and served is not None:
            return served.list_faults(ServiceFaultCode.MISSING_CHAIN)
        return self.deployment.explaining_faults if self.kind is HostFaultKind.OUTDATED else ()


def list_host_faults(host: HostStatus) -> list[HostFault]:
    """Return all faults of a host. Among faults of equal severity, the one to fix first comes first."""
    faults = [*_iter_crl_faults(host), *_iter_connection_faults(host)]
    reported = [*_iter_deployment_faults(host), *_iter_agent_faults(host), *_iter_automatic_sync_faults(host)]
    if not host.is_offline:
        return faults + reported
    has_failed_verification = any(map(_outlasts_agent, reported))
    return faults + [_rate_last_report(fault, has_failed_verification=has_failed_verification) for fault in reported]


def _outlasts_agent(fault: HostFault) -> bool:
    """Return True for a failed probe or a revoked version, because services keep running without the agent."""
    deployment = fault.deployment
    if fault.kind is not HostFaultKind.OUTDATED or deployment is None:
        return False
    served = deployment.installed.served
    return deployment.is_rejected or (served is not None and not served.ok)


def _rate_last_report(fault: HostFault, *, has_failed_verification: bool) -> HostFault:
    """Return a fault from the last report of an offline host, most of which may be outdated."""
    if _outlasts_agent(fault):
        return fault
    is_lasting = fault.kind in {HostFaultKind.MISSING_CHAIN, HostFaultKind.DUPLICATED, HostFaultKind.CLONED}
    return replace(fault, label="", raises_alert=fault.raises_alert and (is_lasting or has_failed_verification))


def _iter_crl_faults(host: HostStatus) -> Iterator[HostFault]:
    for crl in host.expiring_crls:
        yield HostFault(
            host=host,
            kind=HostFaultKind.CRL,
            code="host CRL",
            severity=Severity.BAD if crl.expired else Severity.WARN,
            label="CRL expired" if crl.expired else "CRL expires soon",
            outage_at=crl.expires_at,
            escalated_at=crl.expires_at if crl.expired else None,
            details=(crl.issuer,),
            rank=crl.expires_at.timestamp(),
        )


def _iter_connection_faults(host: HostStatus) -> Iterator[HostFault]:
    """Yield the one fault that keeps renewed certificates from the host, if there is such a fault."""
    if host.refusal:
        yield HostFault(
            host=host,
            kind=HostFaultKind.REFUSED,
            code=host.refusal.reason.value,
            label="Refused",
            raises_alert=host.has_managed_certificates,
            details=(host.refusal.reason.value,),
            rank=host.reported.timestamp(),
        )
    # A disconnected host keeps its alert after a week, because the end of that alert would announce a recovery.
    elif host.disconnected_at:
        label = "Offline" if host.is_offline else "Disconnected"
        yield _build_silence_fault(host, HostFaultKind.DISCONNECTED, "disconnected", label, host.disconnected_at)
    elif host.is_offline:
        yield _build_silence_fault(host, HostFaultKind.OFFLINE, "silent", "Offline", host.reported)
    elif host.unreported:
        yield _build_silence_fault(
            host, HostFaultKind.UNREPORTED, "unreported certificates", "Certificate not reported", host.oldest_report_at
        )


def _build_silence_fault(host: HostStatus, kind: HostFaultKind, code: str, label: str, since: datetime) -> HostFault:
    return HostFault(
        host=host,
        kind=kind,
        code=code,
        label=label,
        since=since,
        raises_alert=host.has_managed_certificates,
        rank=since.timestamp(),
    )


def _iter_deployment_faults(host: HostStatus) -> Iterator[HostFault]:
    """Yield the faults of the host's certificates, in the order of the certificates."""
    failed = host.problem_deployments
    failure_details = _identify_failed_deployments(host)
    worst_rank = min((deployment.severity.rank for deployment in failed), default=0)
    keys_without_chain = tuple(deployment.id.key for deployment in host.deployments_without_chain)
    for deployment in host.certificates:
        if deployment.use.needs_attention:
            yield _build_failed_deployment_fault(host, deployment, failure_details, worst_rank)
        elif deployment.use is HostDeploymentStatus.DELETED:
            yield _build_deletion_fault(host, deployment)
        elif deployment.is_expired or deployment.is_rejected:
            yield HostFault(
                host=host,
                kind=HostFaultKind.INVALID_CERTIFICATE,
                severity=deployment.severity,
                label=deployment.label,
                deployment=deployment,
                raises_alert=False,
            )
        if deployment.is_served_without_chain:
            yield _build_missing_chain_fault(host, deployment, keys_without_chain)
    if host.serves_expired_unmanaged:
        yield HostFault(
            host=host,
            kind=HostFaultKind.UNMANAGED_EXPIRED,
            severity=Severity.BAD,
            label="Unmanaged certificate expired",
            raises_alert=False,
        )
    yield from _iter_uncovered_name_faults(host)


def _identify_failed_deployments(host: HostStatus) -> tuple[str, ...]:
    failed = host.problem_deployments
    details = tuple(f"{deployment.use} {deployment.id.key}" for deployment in failed)
    details += tuple(f"leaked {deployment.id.key}" for deployment in failed if deployment.has_leaked_key)
    if host.refusal:  # the advice depends on the reason
        details += (f"token {host.refusal.reason.name.lower()}",)
    return details


def _build_failed_deployment_fault(
    host: HostStatus, deployment: HostDeployment, details: tuple[str, ...], rank: int
) -> HostFault:
    served = deployment.installed.served
    is_installed = deployment.use in {HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.NOT_SERVED}
    return HostFault(
        host=host,
        kind=HostFaultKind.OUTDATED,
        code=host.refusal.reason.value if host.refusal else deployment.use.value,
        severity=deployment.severity,
        label=deployment.label,
        deployment=deployment,
        names=served.names_with_faults if served and is_installed else (),
        escalated_at=_get_escalation_time(deployment),
        details=details,
        rank=rank,
        outages=deployment.outages,
        silence_parts=_list_failing_places(deployment),
    )


def _get_escalation_time(deployment: HostDeployment) -> datetime | None:
    """Return a time for `escalated_at` if the host's earlier version is revoked, untrusted, leaked or expired.

    The time of a revocation is not recorded. The installation time takes its place, and is the same on every leader.
    """
    if deployment.is_rejected or deployment.has_leaked_key:
        return deployment.installed.installation_time
    return deployment.until if deployment.is_expired_predecessor else None


def _list_failing_places(deployment: HostDeployment) -> tuple[str, ...]:
    """Return the names that get a wrong certificate, and the failing services if there are several services."""
    served = deployment.installed.served
    services = (f"service {state.service_name}" for state in deployment.services if state.use.needs_attention)
    return (*(served.failing_sites if served else ()), *services)


def _build_deletion_fault(host: HostStatus, deployment: HostDeployment) -> HostFault:
    return HostFault(
        host=host,
        kind=HostFaultKind.DELETED,
        code=deployment.runbook_key,
        severity=deployment.severity,
        label=deployment.label,
        deployment=deployment,
        outage_at=host.reported if deployment.revoked else deployment.until,
        details=(deployment.runbook_key, deployment.id.key),
        rank=deployment.severity.rank,
    )


def _build_missing_chain_fault(host: HostStatus, deployment: HostDeployment, details: tuple[str, ...]) -> HostFault:
    served = deployment.installed.served
    reported = served.list_faults(ServiceFaultCode.MISSING_CHAIN) if served else ()
    return HostFault(
        host=host,
        kind=HostFaultKind.MISSING_CHAIN,
        code="missing chain",
        severity=Severity.BAD,
        label=CHAIN_NOT_SERVED_LABEL if deployment.label == CHAIN_NOT_SERVED_LABEL else "",
        deployment=deployment,
        names=served.names_without_chain if served else (),
        outage_at=host.reported,
        details=details,
        outages=(f"{deployment.id.key} missing chain",),
        silence_parts=tuple(f"{fault.service} {site}" for fault in reported for site in fault.sites or ("",)),
    )


def _iter_uncovered_name_faults(host: HostStatus) -> Iterator[HostFault]:
    """Yield a fault for each managed certificate that lacks names, and one for all sites with their own certificate."""
    deployments = [deployment for deployment in host.certificates if deployment.uncovered_names]
    keys = tuple(deployment.id.key for deployment in deployments)
    for deployment in deployments:
        yield _build_uncovered_name_fault(host, deployment, deployment.uncovered_names, keys)
    names = [name for site in host.sites or () if site.certificate is None for name in site.uncovered_names]
    if names:
        yield _build_uncovered_name_fault(host, None, names, (host.alert_key,))


def _build_uncovered_name_fault(
    host: HostStatus, deployment: HostDeployment | None, names: Sequence[str], details: tuple[str, ...]
) -> HostFault:
    certificate = deployment.id.key if deployment else "own certificate"
    return HostFault(
        host=host,
        kind=HostFaultKind.UNCOVERED_NAMES,
        code="uncovered names",
        severity=Severity.BAD,
        label=NAME_NOT_COVERED_LABEL,
        deployment=deployment,
        names=names,
        outage_at=host.reported,
        details=details,
        outages=tuple(f"{certificate} does not cover {name}" for name in names),
        silence_parts=tuple(names),
    )


def _classify_manual_steps(host: HostStatus) -> tuple[str, str]:
    """Return the runbook code and the label for the work that a host's agent has left."""
    if host.has_broken_web_server:
        return "broken web server", "Won't survive a restart"
    if host.failed_reloads:
        return FAILED_RELOAD_CODE, "Reload failed"
    return "undone", "Manual step needed"


def _iter_agent_faults(host: HostStatus) -> Iterator[HostFault]:
    if not all(map(host.is_fault_of_deployment, host.manual_steps)):
        code, label = _classify_manual_steps(host)
        yield HostFault(
            host=host,
            kind=HostFaultKind.MANUAL_STEPS,
            code=code,
            label=label,
            # Hosts with one configuration have the same mistakes.
            details=tuple(sorted(map(_identify_step, host.manual_steps[:_MAX_STEPS_IN_KEY]))),
            silence_parts=tuple(map(_identify_step, host.manual_steps[_MAX_STEPS_IN_KEY:])),
        )
    if host.doubled:
        yield HostFault(
            host=host,
            kind=HostFaultKind.DUPLICATED,
            code="twice",
            label="Duplicate host name",
            details=(host.alert_key,),
        )
    if host.cloned_token_id:
        yield HostFault(
            host=host, kind=HostFaultKind.CLONED, code="cloned host", label="Cloned", details=(host.cloned_token_id,)
        )
    if host.unverifiable_certificates:
        yield HostFault(host=host, kind=HostFaultKind.UNVERIFIABLE, code="unseen", label="Not verifiable")


def _iter_automatic_sync_faults(host: HostStatus) -> Iterator[HostFault]:
    """Yield at most one fault for what stops all runs, and one for each kind of name that needs a person."""
    status = host.automatic_sync
    if status is None:
        return
    if status.error:
        yield _build_sync_fault(host, HostFaultKind.SYNC_ERROR, status.status.label, [status.error_since])
    elif status.overdue_reloads:
        times = [reload.since for reload in status.overdue_reloads]
        yield _build_sync_fault(host, HostFaultKind.SYNC_AWAITS_RELOAD, status.status.label, times)
    for kind, label, names in (
        (HostFaultKind.SYNC_REVERTED, "Edits reverted", status.list_names(PendingNameState.REVERTED)),
        (HostFaultKind.SYNC_FAILED, "Name not added", status.list_names(PendingNameState.FAILED)),
        (HostFaultKind.SYNC_OUTDATED_COPY, OUTDATED_COPY_LABEL, status.list_names(PendingNameState.OUTDATED_COPY)),
        (HostFaultKind.SYNC_STALLED, "Sync stalled", status.stalled_names),
    ):
        if names:
            yield _build_sync_fault(host, kind, label, [name.reported.since for name in names], names)


def _build_sync_fault(
    host: HostStatus, kind: HostFaultKind, label: str, times: Sequence[str], names: Sequence[AutomaticName] = ()
) -> HostFault:
    """Return a fault of automatic sync that began at the earliest of the `times`.

    The fault takes the place of a hostname mismatch for the `names`, and then has the severity of a mismatch.
    """
    uncovered_names = [name.reported.name for name in names if name.is_uncovered]
    return HostFault(
        host=host,
        kind=kind,
        code=AUTOMATIC_SYNC_CODES[kind],
        severity=Severity.BAD if uncovered_names else Severity.WARN,
        label=label,
        names=[name.reported.name for name in names],
        since=min(host.reported, *map(datetime.fromisoformat, times)),
        outage_at=host.reported if uncovered_names else None,
        details=(host.alert_key,),
        outages=tuple(f"automatic sync does not add {name}" for name in uncovered_names),
        silence_parts=tuple(name.reported.name for name in names),
    )


def _identify_step(step: ManualStep) -> str:
    """Return the facts that identify a step in keys.

    Only the codes that the server can recover from a sentence count, so that a report without facts has the same keys.
    """
    return f"{step.subject} ({step.code if step.code in _STEP_CODES_IN_KEY else ManualStepCode.OTHER})"
