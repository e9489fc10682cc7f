"""Reduces a host's faults to the one status that people see."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.health import HEALTHY, NOT_VERIFIED
from acme_manager.domain.health.status import Status, describe_health
from acme_manager.domain.health.status_labels import DEPLOYING_LABEL
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.server.services.hosts.status.evaluator import HostState, HostStatus
from acme_manager.server.services.hosts.status.faults import (
    HostFault,
    HostFaultKind,
    list_host_faults,
)

_UNVERIFIED_STATES = frozenset({HostDeploymentStatus.UNSEEN, HostDeploymentStatus.INSTALLED})


class HostSummary(msgspec.Struct, frozen=True):
    """A host with its faults, and what follows from them for lists and totals."""

    host: HostStatus
    faults: Sequence[HostFault]

    @property
    def displayed_faults(self) -> list[HostFault]:
        """The faults that have a badge, the worst first."""
        return sorted((fault for fault in self.faults if fault.label), key=lambda fault: fault.severity.rank)

    @property
    def badges(self) -> list[Status]:
        """A status for each kind of fault, the worst first."""
        return list(dict.fromkeys(Status(fault.severity, fault.label) for fault in self.displayed_faults))

    @property
    def status(self) -> Status:
        """The worst fault. If the agent is gone too, that is given as the reason."""
        faults = self.displayed_faults
        if faults:
            worst, *others = faults
            reason = next((fault.label for fault in others if fault.is_agent_stopped), "")
            return Status(worst.severity, worst.label, reason)
        if self.severity is Severity.BUSY:
            return Status(Severity.BUSY, DEPLOYING_LABEL)
        is_unverified = any(deployment.use in _UNVERIFIED_STATES for deployment in self.host.certificates)
        return describe_health(NOT_VERIFIED if is_unverified else HEALTHY)

    @property
    def severity(self) -> Severity:
        """The severity by which hosts are sorted. An impossible verification shows no harm, and doesn't count."""
        severities = {fault.severity for fault in self.displayed_faults if fault.kind is not HostFaultKind.UNVERIFIABLE}
        if not severities:
            severities = {Severity.GOOD, *(deployment.severity for deployment in self.host.certificates)}
        return min(severities, key=lambda severity: severity.rank)

    @property
    def state(self) -> HostState:
        """The state for filters and totals."""
        if self.host.is_offline and not self.host.refusal:
            return HostState.OFFLINE
        return HostState.ATTENTION if self.faults else HostState.OK


def summarize_host(host: HostStatus) -> HostSummary:
    """Find the faults of a host."""
    return HostSummary(host, list_host_faults(host))
