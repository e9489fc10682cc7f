"""The totals of one certificate's deployments, updated host by host."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import msgspec

from acme_manager.common.util.sorted_groups import SortedGroups
from acme_manager.domain.health.places import CertificatePlaces, FaultCode
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus


class CountedDeployment(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The contribution of one host to a certificate's totals."""

    host: str
    status: HostDeploymentStatus
    is_unknown: bool = False  # offline, without a failed verification
    is_outdated: bool = False  # has an old certificate installed
    is_not_served: bool = False  # was checked, and does not serve what it should
    is_site_removed: bool = False  # the files are still installed, until `sync` removes them
    faults: Mapping[FaultCode, Sequence[str]] = {}  # with the affected names; see `CertificatePlaces.hosts_by_fault`
    predecessor_expiry: datetime | None = None  # of the old certificate that the host serves


class HostDeploymentCounts(msgspec.Struct, frozen=True):
    """The numbers of a certificate's hosts that are not up to date."""

    outdated: int  # have an old certificate installed
    not_served: int  # were checked, and do not serve what they should


def _place_by_status(deployment: CountedDeployment) -> Mapping[HostDeploymentStatus, str]:
    return {deployment.status: deployment.host}


def _place_by_fault(deployment: CountedDeployment) -> Mapping[FaultCode, str]:
    return dict.fromkeys(deployment.faults, deployment.host)


def _place_by_problem(deployment: CountedDeployment) -> Mapping[str, object]:
    problems = {
        "unknown": deployment.is_unknown,
        "outdated": deployment.is_outdated,
        "not served": deployment.is_not_served,
        "site removed": deployment.is_site_removed,
    }
    places: dict[str, object] = {problem: deployment.host for problem, applies in problems.items() if applies}
    if deployment.predecessor_expiry is not None:
        places["predecessor"] = (deployment.predecessor_expiry, deployment.host)
    return places


class DeploymentTotals:
    """Summarizes the hosts of one certificate. Don't keep its lists of names across a checkpoint."""

    def __init__(self) -> None:
        self._deployments: dict[str, CountedDeployment] = {}
        self._by_status = SortedGroups(_place_by_status)
        self._by_fault = SortedGroups(_place_by_fault)
        self._by_problem = SortedGroups(_place_by_problem)

    def update_host(self, host_key: str, deployment: CountedDeployment | None) -> None:
        """Replace a host's contribution. None means that the host no longer has the certificate."""
        old = self._deployments.pop(host_key, None)
        if deployment is not None:
            self._deployments[host_key] = deployment
        if deployment != old:
            self._by_status.replace(old, deployment)
            self._by_fault.replace(old, deployment)
            self._by_problem.replace(old, deployment)

    @property
    def _is_unreported(self) -> bool:
        return len(self._by_problem.get("unknown")) == len(self._deployments)

    @property
    def hosts_by_status(self) -> Mapping[HostDeploymentStatus, Sequence[str]]:
        """The sorted host names of each status that occurs, the worst status first; empty if no host still reports."""
        if self._is_unreported:
            return {}
        names = self._by_status.sort_keys
        return {status: names[status] for status in HostDeploymentStatus if status in names}

    @property
    def counts(self) -> HostDeploymentCounts | None:
        """How many hosts are not up to date; None if no host still reports the certificate."""
        if self._is_unreported:
            return None
        return HostDeploymentCounts(
            outdated=len(self._by_problem.get("outdated")), not_served=len(self._by_problem.get("not served"))
        )

    @property
    def places(self) -> CertificatePlaces:
        """The hosts and destinations, as the input for the certificate's faults."""
        outdated = self._by_problem.get("predecessor")
        return CertificatePlaces(
            hosts=self.hosts_by_status,
            hosts_by_fault=self._by_fault.sort_keys,
            names_by_fault={code: hosts[0].faults[code] for code, hosts in self._by_fault.groups.items()},
            predecessor_end=outdated[0].predecessor_expiry if outdated else None,
            hosts_with_removed_site=self._by_problem.sort_keys.get("site removed", ()),
        )
