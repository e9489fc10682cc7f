"""Derives each service's result from the probes of its certificate, and allows the service time to start."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime

import attrs
from msgspec.structs import replace

from acme_manager.agent.config.services import LocalService
from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.state.local_deployments import START_GRACE_SECONDS
from acme_manager.agent.verification.advice import combine_observations_into_result
from acme_manager.agent.verification.attribution import assign_listeners
from acme_manager.agent.verification.boot import Boot
from acme_manager.agent.verification.evidence import CertificateEvidence, ServiceEvidence
from acme_manager.agent.verification.observations import ServedCertificateObservation
from acme_manager.agent.verification.probe import TlsProbeResult, select_worst_probe_result
from acme_manager.agent.verification.results import HookActivity, ServiceVerification
from acme_manager.agent.verification.tls_versions import describe_refused_handshakes
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.clock_skew import should_wait_until


@attrs.frozen(kw_only=True)
class CertificateProbes:
    """Everything that one verification has found for a certificate."""

    services: Sequence[LocalService]  # the entry, followed by its exports; empty for a certificate without an entry
    identity: str
    leaf: LeafCertificate | None  # None: not readable
    known: CertificateEvidence
    checks: Mapping[str, TlsProbeResult]  # by address
    on_host: TlsProbeResult | None
    observations: Sequence[ServedCertificateObservation]
    activity: HookActivity
    boot: Boot
    now: datetime

    async def evaluate_services(self) -> tuple[Mapping[str, ServiceVerification], CertificateEvidence]:
        """Return the results by service key, and the evidence that includes these results."""
        if not self.services:
            return {self.identity: ServiceVerification(identity=self.identity, served=self.on_host)}, self.known
        listeners = {observation.listener for observation in self.observations}
        assigned = assign_listeners(self.services, listeners, self.known.other_endpoints)
        other_endpoints = self.known.other_endpoints.intersection(self.known.ports)
        other_endpoints |= {listener.endpoint for listener in listeners}
        other_endpoints -= {listener.endpoint for listener in assigned[self.identity]}
        results = {}
        evidence = {}
        for service in self.services:
            on_host = self.on_host
            if len(self.services) > 1 or other_endpoints:
                on_host = await self._combine_observations(assigned[service.key])
            start_deadline = self._compute_start_deadline(service)
            result = self._evaluate_service(service, on_host, assigned[service.key], start_deadline)
            results[service.key] = result
            if result.served:
                evidence[service.key] = ServiceEvidence(
                    status=result.status, detail=result.detail, boot_id=self.boot.id, start_deadline=start_deadline
                )
        return results, replace(self.known, services=evidence, other_endpoints=other_endpoints)

    async def _combine_observations(self, listeners: Collection[TcpListener]) -> TlsProbeResult | None:
        observations = [observation for observation in self.observations if observation.listener in listeners]
        return await combine_observations_into_result(observations, self.leaf, self.now) if self.leaf else None

    def _compute_start_deadline(self, service: LocalService) -> float | None:
        """Return until when a silent service counts as starting; None if all its checks got an answer.

        The deadline is set when the silence begins, so that neither another hook nor a boot hides an outage.
        """
        if not any(self.checks[address].silent for address in self.checks.keys() & service.checks):
            return None
        previous = self.known.services.get(service.key)
        if previous and previous.start_deadline is not None:
            return previous.start_deadline
        elapsed_seconds = self.activity.seconds_since_hook.get(service.key, math.inf)
        # Without any check, the boot is not recorded.
        if previous and previous.boot_id and previous.boot_id != self.boot.id:
            elapsed_seconds = min(elapsed_seconds, self.boot.age_seconds)
        if elapsed_seconds >= START_GRACE_SECONDS:
            return 0.0
        return self.now.timestamp() + START_GRACE_SECONDS - elapsed_seconds

    def _evaluate_service(
        self,
        service: LocalService,
        on_host: TlsProbeResult | None,
        listeners: Collection[TcpListener],
        start_deadline: float | None,
    ) -> ServiceVerification:
        is_starting = should_wait_until(start_deadline or 0.0, self.now.timestamp(), START_GRACE_SECONDS)
        checks = {address: self.checks[address] for address in service.checks if address in self.checks}
        earlier_failures = [self.known.check_failures.get(address) for address in checks]
        counted = [result for result in checks.values() if not (is_starting and result.silent)]
        endpoints = {listener.endpoint for listener in listeners}
        lost_versions = [
            failure
            for address, failure in describe_refused_handshakes(self.known).items()
            if address in checks or address.partition("/")[0] in endpoints
        ]
        silent = next((result for result in checks.values() if result.silent), None)
        return ServiceVerification(
            identity=self.identity,
            name=_choose_display_name(service, listeners),
            checks=checks,
            checked=_select_worst(*counted, *earlier_failures),
            served=silent if is_starting else _select_worst(*checks.values(), *earlier_failures, on_host),
            lost_tls_version=_select_worst(*lost_versions),
            is_starting=is_starting,
        )


def _choose_display_name(service: LocalService, listeners: Collection[TcpListener]) -> str:
    """Return a service's name. For an entry that names no service, the discovered programs say more."""
    if service.export or service.settings.service or not (service.is_source_only or service.name == service.identity):
        return service.name
    programs = ", ".join(sorted({listener.program for listener in listeners}))
    return programs or (service.name if service.hook or service.checks else "")


def _select_worst(*results: TlsProbeResult | None) -> TlsProbeResult | None:
    present = list(filter(None, results))
    return select_worst_probe_result(present) if present else None
