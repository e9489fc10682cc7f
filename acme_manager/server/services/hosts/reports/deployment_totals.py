"""The totals of one certificate's deployments, updated host by host."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import msgspec

from acme_manager.common.util.sorted_groups import SortedGroups
from acme_manager.domain.hosts.host_report import HostDeploymentStatus


class CountedDeployment(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The contribution of one host to a certificate's totals."""

    host: str
    status: HostDeploymentStatus
    is_unknown: bool = False  # offline, without a failed verification
    is_outdated: bool = False  # has an old certificate installed
    is_not_served: bool = False  # was checked, and does not serve what it should
    is_never_delivered: bool = False  # a destination whose first delivery has failed
    is_site_removed: bool = False  # the files are still installed, until `sync` removes them
    has_revoked_version: bool = False  # has installed or serves an earlier version that is revoked
    has_untrusted_version: bool = False  # the same for an earlier version whose chain clients reject
    has_leaked_version: bool = False  # the same for an earlier version whose key is compromised
    lacks_chain: bool = False  # serves the certificate without its intermediate
    uncovered_names: tuple[str, ...] = ()  # see `HostReportRegistry.list_uncovered_names`
    removed_names: tuple[str, ...] = ()  # the host's sites whose names the certificate no longer has
    predecessor_expiry: datetime | None = None  # of the old certificate that the host serves


class HostDeploymentCounts(msgspec.Struct, frozen=True):
    """The numbers of a certificate's hosts that are not up to date."""

    outdated: int  # have an old certificate installed
    not_served: int  # were checked, and do not serve what they should


def _place_by_status(deployment: CountedDeployment) -> Mapping[HostDeploymentStatus, str]:
    return {deployment.status: deployment.host}


def _place_by_problem(deployment: CountedDeployment) -> Mapping[str, object]:
    problems = {
        "unknown": deployment.is_unknown,
        "outdated": deployment.is_outdated,
        "not served": deployment.is_not_served,
        "site removed": deployment.is_site_removed,
        "revoked": deployment.has_revoked_version,
        "untrusted": deployment.has_untrusted_version,
        "leaked": deployment.has_leaked_version,
        "no chain": deployment.lacks_chain,
        "uncovered names": bool(deployment.uncovered_names),
        "removed names": bool(deployment.removed_names),
        "never delivered": deployment.is_never_delivered,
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
        self._by_problem = SortedGroups(_place_by_problem)

    def update_host(self, host_key: str, deployment: CountedDeployment | None) -> None:
        """Replace a host's contribution. None means that the host no longer has the certificate."""
        old = self._deployments.pop(host_key, None)
        if deployment is not None:
            self._deployments[host_key] = deployment
        if deployment != old:
            self._by_status.replace(old, deployment)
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
    def earliest_predecessor_expiry(self) -> datetime | None:
        """The earliest reported expiry of the old certificates that hosts serve."""
        deployments = self._by_problem.get("predecessor")
        return deployments[0].predecessor_expiry if deployments else None

    @property
    def hosts_with_revoked(self) -> Sequence[str]:
        """The sorted names of the hosts that still have a revoked earlier version."""
        return self._by_problem.sort_keys.get("revoked", ())

    @property
    def hosts_with_untrusted(self) -> Sequence[str]:
        """The sorted names of the hosts that still have an earlier version whose chain clients reject."""
        return self._by_problem.sort_keys.get("untrusted", ())

    @property
    def hosts_with_leaked_key(self) -> Sequence[str]:
        """The sorted names of the hosts that still have an earlier version whose key is compromised."""
        return self._by_problem.sort_keys.get("leaked", ())

    @property
    def hosts_without_chain(self) -> Sequence[str]:
        """The sorted names of the hosts that serve the certificate without its intermediate."""
        return self._by_problem.sort_keys.get("no chain", ())

    @property
    def hosts_with_uncovered_names(self) -> Sequence[str]:
        """The sorted names of the hosts that serve the certificate for a name that the certificate does not cover."""
        return self._by_problem.sort_keys.get("uncovered names", ())

    @property
    def uncovered_names(self) -> Sequence[str]:
        """The uncovered names that the first of `hosts_with_uncovered_names` reports."""
        deployments = self._by_problem.get("uncovered names")
        return deployments[0].uncovered_names if deployments else ()

    @property
    def hosts_with_removed_names(self) -> Sequence[str]:
        """The sorted names of the hosts that still have a site for a name that was removed from the certificate."""
        return self._by_problem.sort_keys.get("removed names", ())

    @property
    def removed_names(self) -> Sequence[str]:
        """The removed names that the first of `hosts_with_removed_names` reports."""
        deployments = self._by_problem.get("removed names")
        return deployments[0].removed_names if deployments else ()

    @property
    def hosts_with_removed_site(self) -> Sequence[str]:
        """The sorted names of the hosts that have the certificate only for a site that is gone."""
        return self._by_problem.sort_keys.get("site removed", ())

    @property
    def never_delivered(self) -> Sequence[str]:
        """The sorted names of the destinations where the first delivery has failed."""
        return self._by_problem.sort_keys.get("never delivered", ())
