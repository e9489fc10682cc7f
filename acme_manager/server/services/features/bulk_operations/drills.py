"""Runs drills, which replace a share of the certificates to measure how long clients wait for the new ones.

A drill is a bulk operation that also records when each certificate was first seen in use, and ends after a day.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import attrs

from acme_manager.common.ports.clock import Clock
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.bulk_operations.operation import (
    MAX_RECORDED_FAILURES,
    BulkOperation,
    BulkOperationFailure,
    CertificateSelector,
    DrillResult,
)
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.renewal.plan import compute_jitter_fraction
from acme_manager.domain.times import MILLISECONDS_PER_DAY, from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.state import ClusterState


def sample_certificates_for_drill(
    hosts_by_certificate: Mapping[str, Sequence[str]], percent: int, salt: str
) -> Sequence[str]:
    """Return a percentage of the certificate keys, covering as many hosts as possible, then as many owners."""
    owners = Counter[str]()
    hosts = Counter[str]()
    ranked = list[tuple[int, int, str]]()
    for key in sorted(hosts_by_certificate, key=lambda candidate: compute_jitter_fraction(f"{salt} {candidate}")):
        owner = key.partition("/")[0]
        ranked.append((max((hosts[host] for host in hosts_by_certificate[key]), default=0), owners[owner], key))
        owners[owner] += 1
        hosts.update(hosts_by_certificate[key])
    ranked.sort(key=lambda entry: entry[:2])
    sample_size = math.ceil(len(hosts_by_certificate) * percent / 100)
    return sorted(key for _, _, key in ranked[:sample_size])


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ReplacementDrills:
    """Selects the certificates of drills and measures their deployment. Only the leader records measurements."""

    state: ClusterState
    directives: BulkDirectives
    reports: HostReportRegistry
    clock: Clock

    def narrow_to_sample(self, draft: BulkOperation, certificate_keys: Sequence[str]) -> BulkOperation:
        """Return the operation limited to a sample of its certificates. Each drill gets a different sample."""
        hosts_by_certificate = {
            key: [host.report.host for host, _ in self.reports.hosts_with_certificate(CertificateId.from_key(key))]
            for key in certificate_keys
        }
        salt = str(
            max(
                (int(operation_id) for operation_id, _ in self.directives.table.items() if operation_id.isdecimal()),
                default=0,
            )
        )
        keys = tuple(sample_certificates_for_drill(hosts_by_certificate, draft.share, salt))
        # An empty selector would select everything.
        return attrs.evolve(draft, selector=CertificateSelector(keys=keys or ("",)))

    def record_deployments_and_check_deadline(self, operation: BulkOperation) -> bool:
        """As the leader, record newly served certificates, and return True if the drill's time is up.

        Raises OutcomeUnknown.
        """
        recorded = self.directives.drill_deployment_times(operation)
        for key in operation.selector.keys:
            certificate = self.state.certificates.get(key)
            if key in recorded or certificate is None:
                continue
            served_at = self._get_deployment_time_ms(operation, certificate)
            if served_at:
                self.directives.record_drill_deployment(operation, key, served_at - operation.started_at)
        now = to_unix_milliseconds(self.clock.now())
        return operation.compute_running_time(now) >= MILLISECONDS_PER_DAY + max(
            operation.until - operation.started_at, 0
        )

    def compute_outcome(self, operation: BulkOperation) -> DrillResult:
        """Return the drill's deployment times: so far, or final if it has ended."""
        if operation.outcome is not None:
            return operation.outcome
        times = sorted(self.directives.drill_deployment_times(operation).values())
        if not times:
            return DrillResult(reached=0, first=0, median=0, last=0)
        return DrillResult(
            reached=len(times), first=times[0] // 1000, median=times[len(times) // 2] // 1000, last=times[-1] // 1000
        )

    def with_final_outcome(self, operation: BulkOperation) -> BulkOperation:
        """Return the operation with its final outcome, and a failure for each certificate that was not deployed."""
        recorded = self.directives.drill_deployment_times(operation)
        missed = [
            self._explain_missed_certificate(operation, key) for key in operation.selector.keys if key not in recorded
        ]
        return attrs.evolve(
            operation, outcome=self.compute_outcome(operation), failures=tuple(missed[:MAX_RECORDED_FAILURES])
        )

    def _get_deployment_time_ms(self, operation: BulkOperation, certificate: Certificate) -> int:
        """Return when the last host was first seen to serve the new certificate, or 0 if not all hosts do yet."""
        if certificate.issued_at < operation.started_at or {*self.reports.hosts_by_deployment_state(certificate)} != {
            HostDeploymentStatus.CURRENT
        }:
            return 0
        probe_times = (
            installed.served.probe_time
            for _, installed in self.reports.hosts_with_certificate(certificate.id)
            if installed.served and installed.served.probe_time
        )
        last_probe = max(map(to_unix_milliseconds, probe_times), default=0)
        # Clocks of hosts may be wrong.
        return min(max(last_probe, certificate.issued_at), to_unix_milliseconds(self.clock.now()))

    def _explain_missed_certificate(self, operation: BulkOperation, key: str) -> BulkOperationFailure:
        certificate = self.state.certificates.get(key)
        if certificate is None:
            return BulkOperationFailure(key=key, cause="removed", error="the certificate was deleted during the drill")
        renewal = self.state.get_renewal_state(certificate)
        owner = f"owner {certificate.owner}"
        if certificate.issued_at >= operation.started_at:
            reason = "; ".join(self._describe_host_problems(certificate)) or "no host reports using the certificate"
            return BulkOperationFailure(key=key, cause="not_seen", error=f"{owner}: {reason}")
        if renewal.error:
            return BulkOperationFailure(key=key, cause=renewal.cause, error=f"{owner}: {renewal.error}")
        if certificate.renewer is Renewer.CLIENT:
            client = certificate.acme_client or "the ACME client"
            return BulkOperationFailure(
                key=key, cause="client", error=f"{owner}: {client} has not renewed the certificate"
            )
        reason = "the drill ended before the replacement was due"
        if renewal.waits_for:
            reason = f"the replacement was waiting for {renewal.waits_for}"
        return BulkOperationFailure(key=key, cause="not_replaced", error=f"{owner}: {reason}")

    def _describe_host_problems(self, certificate: Certificate) -> Iterator[str]:
        for host, installed in self.reports.hosts_with_certificate(certificate.id):
            use = self.reports.deployment_state(host, installed, certificate)
            name = host.report.host
            if host.last_reported_at(installed) <= certificate.issued_at:
                yield (
                    f"{name} has not reported since "
                    f"{from_unix_milliseconds(host.last_reported_at(installed)):%-d %b, %H:%M} UTC"
                )
            elif use.needs_attention:
                yield f"{name}: {get_runbook_entry(use).title}"
            elif use is not HostDeploymentStatus.CURRENT:
                yield f"{name}: the deployment was not verified"
