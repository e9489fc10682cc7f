"""Answers queries about hosts: pages, totals, and the deployments of a certificate."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import chain
from operator import attrgetter

from acme_manager import __version__
from acme_manager.common.build import is_older_version
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.common.util.paging import PageRequest, SortKey, select_page
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.text.search import parse_search_terms
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.evaluator import (
    HostDeployment,
    HostEvaluator,
    HostState,
    HostStatus,
    build_host_alert_key,
    parse_host_alert_key,
)
from acme_manager.server.services.hosts.status.faults import AUTOMATIC_SYNC_CODES, HostFaultKind
from acme_manager.server.services.hosts.status.index import HostIndex
from acme_manager.server.services.hosts.status.indexes import HostIndexes
from acme_manager.server.services.hosts.status.queries import DeploymentPage, HostPage, HostQuery, HostTotals
from acme_manager.server.services.hosts.status.row import HostRow
from acme_manager.server.services.state.state import ClusterState

_OUTDATED_AGENT_SEARCH_TEXT = "outdated agent"
_SERVICE_FAULT_KEY_SUFFIXES = (" uncovered names", " undone")  # of a hostname mismatch, and of a missing chain
_SYNC_FAULT_KEY_SUFFIXES = tuple(
    f" {code}" for kind, code in AUTOMATIC_SYNC_CODES.items() if kind is not HostFaultKind.SYNC_ERROR
)
_STATUS_ORDER = tuple(HostDeploymentStatus)


class HostCatalogue:
    """Answers queries about hosts. `access` is what the viewer may see.

    `get_offered_version` returns the version to which agents can upgrade; empty if this server has no packages.
    """

    def __init__(
        self,
        evaluator: HostEvaluator,
        indexes: HostIndexes,
        state: ClusterState,
        reports: HostReportRegistry,
        get_offered_version: Callable[[], str],
    ) -> None:
        self._evaluator = evaluator
        self._reports = reports
        self._state = state
        self._indexes = indexes
        self._get_offered_version = get_offered_version
        self.evaluate_deployment = evaluator.evaluate_deployment
        self.can_dismiss_host = evaluator.can_dismiss_host

    async def get_index(self, access: CertificateAccessFilter) -> HostIndex:
        """Return the index of the visible hosts, which is correct until the next checkpoint."""
        return await self._indexes.get_index(access)

    async def get_index_for_forecast(
        self, access: CertificateAccessFilter, unavailable_issuers: Collection[str]
    ) -> HostIndex:
        """Like `get_index`, with outages that assume that agents can't get new CRLs from these issuers."""
        return await self._indexes.get_index(access, unavailable_issuers)

    async def query_hosts(self, access: CertificateAccessFilter, query: HostQuery) -> HostPage:
        """Return the page of visible hosts that a query selects."""
        rows = _apply_filters(await self.get_index(access), query)
        if query.q:
            rows = await self._search(list(rows), query.q)
        page = select_page(rows, attrgetter("urgency"), PageRequest(query.offset, query.limit, query.after))
        hosts = [row.status for row in page.rows]
        return HostPage(hosts=hosts, total=page.total, offset=page.offset, limit=page.limit, last_key=page.last_key)

    async def _search(self, rows: list[HostRow], text: str) -> list[HostRow]:
        checkpoints = PeriodicYielder()
        for spellings in parse_search_terms(text):
            matches = [[row for row in rows if spelling in row.search_text] for spelling in spellings]
            if any(spelling in _OUTDATED_AGENT_SEARCH_TEXT for spelling in spellings):
                outdated = self._select_outdated_versions({row.status.version for row in rows})
                matches.append([row for row in rows if row.status.version in outdated])
            matches = [match for match in matches if match]
            if len(matches) == 1:
                rows = matches[0]
            else:
                matching = set[HostRow]().union(*matches)
                rows = list(filter(matching.__contains__, rows))
            await checkpoints.yield_if_due()
        return rows

    async def count_hosts(self, access: CertificateAccessFilter) -> HostTotals:
        """Return the totals of the visible hosts."""
        index = await self.get_index(access)
        outdated_versions = self._select_outdated_versions(index.online_by_version.groups)
        return HostTotals(
            total=len(index),
            by_state={state: len(index.by_state.get(state)) for state in HostState},
            by_owner={owner: len(rows) for owner, rows in index.by_owner.groups.items()},
            removable_by_owner={owner: len(rows) for owner, rows in index.removable_by_owner.groups.items()},
            outdated_agents=sum(len(index.online_by_version.get(version)) for version in outdated_versions),
        )

    def list_offline_hosts(self) -> list[HostReport]:
        """Return the hosts of which no agent reports, except refused hosts, whose agents may be running."""
        hosts = filter(self.can_dismiss_host, self._reports.offline_hosts())
        return [host for host in hosts if not self._evaluator.find_refusal(host)]

    def get_host(self, access: CertificateAccessFilter, owner: str, name: str) -> HostStatus | None:
        """Return a host's status; None if the host is unknown or not visible."""
        report = self._reports.all_reports().get(f"{owner}/{name}")
        return None if report is None else self._evaluator.evaluate_host(report, access)

    async def query_deployments(
        self, certificate_id: CertificateId, *, offset: int = 0, limit: int | None = 50, after: SortKey | None = None
    ) -> DeploymentPage:
        """Return a page of the hosts that report a certificate. The caller must check access to the certificate."""
        index = await self.get_index(ALL_CERTIFICATES)
        key = certificate_id.key
        groups = {status: index.by_deployment.get((key, status)) for status in HostDeploymentStatus}
        page = select_page(
            list(chain.from_iterable(groups.values())),
            lambda row: get_deployment_sort_key(row, key),
            PageRequest(offset, limit, after),
        )
        return DeploymentPage(
            deployments=[(row.report, row.status.deployments_by_key[key]) for row in page.rows],
            total=page.total,
            offset=page.offset,
            limit=limit,
            last_key=page.last_key,
            by_status={status: len(rows) for status, rows in groups.items() if rows},
        )

    async def list_rows_with_certificate(self, certificate_key: str) -> Sequence[HostRow]:
        """Return the hosts that report a certificate, in the order of `get_deployment_sort_key`."""
        index = await self.get_index(ALL_CERTIFICATES)
        return list(chain.from_iterable(index.by_deployment.get((certificate_key, use)) for use in _STATUS_ORDER))

    def list_deployments(self, certificate_id: CertificateId) -> Sequence[tuple[HostReport, HostDeployment]]:
        """Return all hosts that report a certificate, sorted by name, each with its deployment state."""
        return [
            (host, self.evaluate_deployment(host, installed))
            for host, installed in self._reports.hosts_with_certificate(certificate_id)
        ]

    def read_newest_agent_version(self) -> str:
        """Return the offered agent version, or else this server's version. Scans the package folder."""
        return self._get_offered_version() or __version__

    def _select_outdated_versions(self, versions: Collection[str]) -> Collection[str]:
        current_version = self.read_newest_agent_version()
        return {version for version in versions if is_older_version(version, current_version)}

    def select_visible(
        self, host: HostReport, access: CertificateAccessFilter
    ) -> Sequence[InstalledCertificate] | None:
        """Return a host's visible certificates; None if the host is not visible."""
        return self._evaluator.select_visible(host, access)

    def can_view_installed_certificate(
        self, access: CertificateAccessFilter, owner: str, installed: InstalledCertificate
    ) -> bool:
        """Return True if an installed certificate is visible. If the server lacks it, the reported names decide."""
        certificate = self._state.certificates.get(installed.build_certificate_key(owner))
        if certificate is None and not installed.domain:
            return True
        return self._evaluator.is_covered(owner, installed, access)

    def is_alert_of_dismissed_host(self, alert_key: str) -> bool:
        """Return True if an alert key belongs to a host that is no longer known."""
        host_key = parse_host_alert_key(alert_key)
        return host_key is not None and host_key not in self._reports.all_reports()

    def is_fault_unobservable(self, alert_key: str) -> bool:
        """Return True if a host can't show whether the fault with this notification key is over.

        The host's own key is also the key of its offline alert, whose end the server sees without the host.
        """
        host = self._reports.all_reports().get(parse_host_alert_key(alert_key) or "")
        if host is None or alert_key == build_host_alert_key(host.owner, host.report.host):
            return False
        if self._reports.is_offline(host):
            return True
        if alert_key.endswith(_SERVICE_FAULT_KEY_SUFFIXES):
            return host.report.has_silent_service
        automatic_sync = host.report.automatic_sync
        return alert_key.endswith(_SYNC_FAULT_KEY_SUFFIXES) and automatic_sync is not None and automatic_sync.is_blocked


def get_deployment_sort_key(row: HostRow, certificate_key: str) -> SortKey:
    """Return a host's place among the hosts of a certificate: the worst status first, then by name."""
    return _STATUS_ORDER.index(row.status.deployments_by_key[certificate_key].use), row.key


def _apply_filters(index: HostIndex, query: HostQuery) -> Sequence[HostRow]:
    """Return the rows that pass a query's filters. Only a combination of filters needs a pass over hosts."""
    groups = list[Sequence[HostRow]]()
    if query.status is not None:
        groups.append(index.by_state.get(query.status))
    if query.owner:
        groups.append(index.by_owner.get(query.owner))
    if query.certificate:
        groups.append(index.by_certificate.get(query.certificate))
    if not groups:
        return index.by_state.get(None)
    rows, *larger_groups = sorted(groups, key=len)
    for group in larger_groups:
        rows = list(filter(set(group).__contains__, rows))
    return rows
