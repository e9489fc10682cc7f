"""The queries about hosts, and their results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from acme_manager.common.util.paging import PagePosition, SortKey
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostState, HostStatus


class HostQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Selects a page of hosts. An empty filter selects all hosts, and a `limit` of None all pages.

    `q` has words that must all occur. `certificate` is the key of a certificate that the hosts report.
    """

    q: str = ""
    status: HostState | None = None
    owner: str = ""
    certificate: str = ""
    offset: int = 0
    limit: int | None = 50
    after: SortKey | None = None  # overrides `offset`


class HostPage(PagePosition, frozen=True, kw_only=True):
    """A page of the `total` hosts that match a query, the most urgent first."""

    hosts: Sequence[HostStatus]


class HostTotals(msgspec.Struct, frozen=True, kw_only=True):
    """The numbers of visible hosts."""

    total: int
    by_state: Mapping[HostState, int]
    by_owner: Mapping[str, int]
    removable_by_owner: Mapping[str, int]  # offline hosts that can be dismissed
    outdated_agents: int  # online hosts whose agent can be upgraded

    @property
    def with_problems(self) -> int:
        """The number of hosts that need attention or are offline."""
        return self.total - self.by_state[HostState.OK]


class DeploymentPage(PagePosition, frozen=True, kw_only=True):
    """A page of the `total` hosts that report a certificate: the worst deployment status first, then by name."""

    deployments: Sequence[tuple[HostReport, HostDeployment]]
    by_status: Mapping[HostDeploymentStatus, int]  # only statuses that occur
