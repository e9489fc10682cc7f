"""The inputs and results of a verification: for each service, combined for each certificate, and in a report."""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping, Sequence
from shlex import quote

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.agent.verification.probe import (
    TlsProbeResult,
    select_worst_probe_result,
)
from acme_manager.domain.hosts import host_report
from acme_manager.domain.hosts.facts import ManualStep, ServiceFault
from acme_manager.domain.hosts.host_report import OldClientCertificate
from acme_manager.domain.hosts.report_limits import (
    MAX_FAULTS,
    MAX_REASON_CHARACTERS,
    MAX_SITES_OR_PORTS,
    sanitize_report_text,
)
from acme_manager.domain.hosts.verification import ServedNameStatus
from acme_manager.domain.times import format_rfc3339, format_unix_seconds, format_utc_time

_LOOPBACK_HOSTS = frozenset({"localhost", "127.0.0.1", "::1"})


class HookActivity(msgspec.Struct, frozen=True, kw_only=True):
    """What the hooks have done before a verification. Services are identified by `LocalService.key`."""

    changed: Collection[str] = ()  # services that were just deployed, and get a moment to serve the certificate
    wait_seconds: Mapping[str, float] = {}  # replaces that moment for the checks of these services
    seconds_since_hook: Mapping[str, float] = {}
    failed_identities: Collection[str] = ()  # certificates with a failed hook


class ServiceStatus(enum.StrEnum):
    """The status of a service, as shown to users."""

    SERVED = "served"
    INSTALLED = "installed"  # roots and CRLs, whose use no handshake of the agent can show
    STARTING = "starting"
    OUTDATED = "outdated"
    NOT_SERVED = "not served"
    RELOAD_FAILED = "reload failed"
    NOT_VERIFIED = "not verified"


class ServiceVerification(msgspec.Struct, frozen=True, kw_only=True):
    """The results for one service."""

    identity: str
    name: str = ""  # empty if no known service reads the files
    checks: Mapping[str, TlsProbeResult] = {}  # by address
    checked: TlsProbeResult | None = None  # the worst result of the checks, except for silence during a start
    served: TlsProbeResult | None = None  # at the checks and the service's own ports; decides whether the hook repeats
    lost_tls_version: TlsProbeResult | None = None  # a failure that no hook can fix
    is_starting: bool = False

    @property
    def result(self) -> TlsProbeResult | None:
        """What clients get from the service; None if the agent has not found the service."""
        return self.lost_tls_version or self.served

    @property
    def status(self) -> ServiceStatus:
        """The results in a word or two."""
        result = self.result
        if self.is_starting:
            return ServiceStatus.STARTING
        if result is None or result.unverified:
            return ServiceStatus.NOT_VERIFIED
        if result.status is ServedNameStatus.OUTDATED:
            return ServiceStatus.OUTDATED
        is_accepted = result.ok and not result.lacks_chain and result.status is not ServedNameStatus.EXPIRED
        return ServiceStatus.SERVED if is_accepted else ServiceStatus.NOT_SERVED

    @property
    def detail(self) -> str:
        """The reason for the status; empty if there is nothing to explain."""
        return self.result.message if self.result else ""


class DeploymentVerificationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The results of one verification, by identity. A certificate that no service serves has no result."""

    checked: Mapping[str, TlsProbeResult]  # at the servers in `check`
    on_host: Mapping[str, TlsProbeResult]  # at the services that the agent found itself
    skipped: Mapping[str, Sequence[str]] = {}  # starting services, and the gaps of certificates that `on_host` lacks
    addresses: Mapping[str, Sequence[str]] = {}  # where the agent has found each certificate, as `host:port`
    services: Mapping[str, ServiceVerification] = {}  # by `LocalService.key`
    hook_retries: Mapping[str, Sequence[str]] = {}  # when each `post_cmd_run` is repeated
    not_revocable: frozenset[str]  # a service serves a predecessor of these certificates, or may do so
    not_seen: frozenset[str] = frozenset()  # server certificates for which verification has found no service
    install_only: frozenset[str] = frozenset()  # certificates that this host can't renew
    restart_risks: Sequence[ManualStep] = ()  # why a web server that serves a certificate may not start again
    old_clients: Mapping[str, Sequence[OldClientCertificate]] = {}  # what each certificate replaces on this host
    discovery_complete: bool = False  # all services and files were inspected for unmanaged certificates

    @property
    def results(self) -> dict[str, TlsProbeResult]:
        """The worst result for each certificate."""
        results = dict(self.checked)
        for identity, result in self.on_host.items():
            checked = results.get(identity, result)
            # Of equally bad results, the first is chosen. Only the host's result names the misconfigured service.
            is_misconfigured = result.status is ServedNameStatus.FOREIGN or result.lacks_chain
            has_same_fault = result.is_failure and result.serial and result.serial == checked.serial
            if has_same_fault and checked is not result and not is_misconfigured:
                checked = replace(checked, message=f"{checked.message}; {result.message}")
            worst = select_worst_probe_result([result, checked] if is_misconfigured else [checked, result])
            faults = tuple(fault for fault in worst.faults if not _repeats_local_fault(fault, result.faults))
            results[identity] = replace(worst, faults=faults)
        for identity in {
            service.identity for service in self.services.values() if service.is_starting
        } & results.keys():
            if not (results[identity].is_failure or results[identity].lacks_chain):
                del results[identity]  # the other services can't vouch for the service that is starting
        for identity in self.skipped.keys() & results.keys():
            results[identity] = replace(results[identity], notes=(*results[identity].notes, *self.skipped[identity]))
        for identity in self.hook_retries.keys() & results.keys():
            result = results[identity]
            if result.is_failure:
                fault = _add_log_advice(result.message) if result.serial else result.message
                results[identity] = replace(result, message="; ".join((fault, *self.hook_retries[identity])))
        return results

    @property
    def problems(self) -> dict[str, str]:
        """The reason why clients don't get a good certificate, by identity. Unverified certificates are left out."""
        problems = {}
        for identity, result in self.results.items():
            if result.is_failure:
                problems[identity] = result.message
            elif result.status is ServedNameStatus.EXPIRED and result.not_after:
                if identity in self.install_only:
                    advice = (
                        "Renew the certificate (`acme-manager certificate renew CERTIFICATE`), or import its next "
                        "version, on its page in the web UI"
                    )
                else:
                    advice = f"Renew it: acme-manager-client renew {quote(identity)}"
                problems[identity] = (
                    f"the installed certificate is in use, but expired on {format_utc_time(result.not_after)}. {advice}"
                )
        return problems


def _repeats_local_fault(fault: ServiceFault, local_faults: Sequence[ServiceFault]) -> bool:
    """Return True if a `check` of this host has found a fault for which the service is known too."""
    if fault.service not in _LOOPBACK_HOSTS or fault in local_faults:
        return False
    return any(
        fault.code == local.code and set(fault.ports) <= set(local.ports) and set(fault.sites) <= set(local.sites)
        for local in local_faults
    )


def _add_log_advice(fault: str) -> str:
    """Return a fault with advice to check the service's log, unless verification has given that advice already."""
    advice = "check the service's log"
    return fault if advice in fault else f"{fault}; {advice}, and that its configuration uses the new file"


def convert_probe_result_for_report(
    result: TlsProbeResult, reason: str, probed_at: float
) -> host_report.ServedCertificateProbe:
    """Convert a probe result to its form in a report. `probed_at` is in Unix seconds."""
    return host_report.ServedCertificateProbe(
        ok=result.ok,
        why=sanitize_report_text("; ".join(filter(None, (reason, *result.notes)))),
        serial="" if result.is_rejected else result.serial,
        at=format_unix_seconds(probed_at),
        not_after=format_rfc3339(result.not_after) if result.not_after and not result.is_rejected else "",
        faults=_limit_faults(result.list_faults()) if reason or result.notes or result.faults else (),
    )


def _limit_faults(faults: Sequence[ServiceFault]) -> tuple[ServiceFault, ...]:
    """Return the faults within the limits of a report, with at least one fault of each code."""
    first_by_code = dict[str, ServiceFault]()
    for fault in faults:
        first_by_code.setdefault(fault.code, fault)
    ordered = list(dict.fromkeys((*first_by_code.values(), *faults)))
    return tuple(
        attrs.evolve(
            fault,
            service=sanitize_report_text(fault.service),
            ports=fault.ports[:MAX_SITES_OR_PORTS],
            sites=tuple(map(sanitize_report_text, fault.sites[:MAX_SITES_OR_PORTS])),
            message=sanitize_report_text(fault.message),
            has_fix=fault.has_fix and len(fault.message) <= MAX_REASON_CHARACTERS,
        )
        for fault in ordered[:MAX_FAULTS]
    )
