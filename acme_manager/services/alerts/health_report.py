"""Lists and counts the health of everything that a viewer may see: certificates of all kinds, and hosts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Protocol

import attrs

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.health.health import PROBLEM_LEVELS, HealthLevel, HealthProblem, HealthTotals, SubjectKind
from acme_manager.services.alerts.system import SystemAlertContext, find_issuance_blockers
from acme_manager.services.catalogue.catalogue import CertificateCatalogue
from acme_manager.services.catalogue.host_index import HostIndex
from acme_manager.services.catalogue.hosts import HostCatalogue
from acme_manager.services.catalogue.row import CatalogueRow
from acme_manager.util.concurrency import CooperativeIterator
from acme_manager.util.paging import KeyedRow, SortKey, sort_with_keys

ProblemRow = HealthProblem | CatalogueRow
"""A row of the list of problems. All managed certificates can be at risk, so only a page of them is converted."""


class ProblemSource(Protocol):
    """A service that knows the health of something other than managed certificates and their hosts."""

    async def list_health_problems(self, access: CertificateAccessFilter) -> Sequence[HealthProblem]:
        """Return the visible problems. Every page calls this method, so it must be fast."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HealthReporter:
    """Answers queries about health. Anonymous viewers (`is_public`) see nothing from the `problem_sources`.

    Queries raise StillStarting until this node has loaded all certificates.
    """

    context: SystemAlertContext
    catalogue: CertificateCatalogue
    hosts: HostCatalogue
    problem_sources: Sequence[ProblemSource]

    async def count(self, access: CertificateAccessFilter, *, is_public: bool = False) -> HealthTotals:
        """Return the totals. They need no pass over certificates or hosts, unless patterns restrict the viewer."""
        managed = await self.catalogue.count_by_health(access)
        problems = await self.list_unmanaged_problems(access, is_public=is_public)
        counts = Counter([(problem.kind, problem.health.level) for problem in problems])
        hosts = await self.get_host_index(access)
        counts.update({(SubjectKind.HOST, level): len(hosts.by_health.get(level)) for level in PROBLEM_LEVELS})
        by_kind: dict[SubjectKind, Mapping[HealthLevel, int]] = {
            kind: {level: counts[kind, level] for level in PROBLEM_LEVELS} for kind in SubjectKind
        }
        by_kind[SubjectKind.MANAGED] = managed
        return HealthTotals(by_kind)

    async def list_sorted_problems(
        self, access: CertificateAccessFilter, *, level: str = "", kind: str = "", is_public: bool = False
    ) -> Sequence[KeyedRow[ProblemRow]]:
        """Return the problems that `count` counts, the earliest outage first. Empty filters select all."""
        problems = await self.list_unmanaged_problems(access, is_public=is_public)
        hosts = await self.get_host_index(access)
        for host_rows in hosts.by_health.groups.values():
            problems += [row.health_problem for row in host_rows if row.health_problem is not None]
        rows: list[ProblemRow] = [problem for problem in problems if kind in {"", problem.kind}]
        if kind in {"", SubjectKind.MANAGED}:
            rows += await self.catalogue.list_unhealthy_rows(access)
        if level:
            rows = [row async for row in CooperativeIterator(rows) if row.health.level == level]
        return await sort_with_keys(rows, _get_sort_key)

    async def list_unmanaged_problems(self, access: CertificateAccessFilter, *, is_public: bool) -> list[HealthProblem]:
        """Return the visible problems of all `problem_sources`."""
        problems = list[HealthProblem]()
        for source in () if is_public else self.problem_sources:
            problems += await source.list_health_problems(access)
        return problems

    async def get_host_index(self, access: CertificateAccessFilter) -> HostIndex:
        """Return the visible hosts, including the outages that follow if an issuer provides no new CRLs."""
        if any(find_issuance_blockers(self.context)):
            unavailable = set(self.context.settings.issuers)
        else:
            unavailable = {name for name, finding in self.context.issuer_findings.all().items() if not finding.ok}
        return await self.hosts.get_index_for_forecast(access, unavailable)


def describe_problem(row: ProblemRow) -> HealthProblem:
    """Return a row of the list of problems in the form that all kinds share."""
    if isinstance(row, HealthProblem):
        return row
    certificate = row.certificate
    return HealthProblem(
        kind=SubjectKind.MANAGED,
        id=row.key,
        title=format_certificate_title(certificate),
        owner=certificate.owner,
        page=build_certificate_page_url(certificate.id),
        health=row.health,
    )


def _get_sort_key(row: ProblemRow) -> SortKey:
    health = row.health
    identity = f"{row.kind} {row.id}" if isinstance(row, HealthProblem) else f"{SubjectKind.MANAGED} {row.key}"
    outage_time = 0.0 if health.outage_at is None else health.outage_at.timestamp()
    return health.level is not HealthLevel.OUTAGE, health.outage_at is None, outage_time, identity
