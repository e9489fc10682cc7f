"""Groups problems by the object whose clients they affect, for the health list, the totals and the metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import KeyedRow, SortKey, sort_with_keys
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.visibility import Reader, can_see
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.health.health import (
    PROBLEM_LEVELS,
    Health,
    HealthLevel,
    HealthProblem,
    HealthTotals,
    SubjectKind,
)
from acme_manager.server.services.hosts.status.index import HostIndex
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rule import FAILED_RULE_CODE
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow

ProblemRow = HealthProblem | CatalogueRow
"""A row of the list of problems. All managed certificates can be at risk, so only a page of them is converted."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HealthReport:
    """Everything in one scope that has an outage or is at risk."""

    scope: CertificateAccessFilter
    certificates: Sequence[CatalogueRow]
    unmanaged: Sequence[HealthProblem]
    hosts: HostIndex
    totals: HealthTotals
    is_complete: bool  # False if a rule has failed

    async def list_sorted_problems(self, *, level: str = "", kind: str = "") -> Sequence[KeyedRow[ProblemRow]]:
        """Return the rows that `totals` counts, the earliest outage first. Empty filters select all."""
        problems = list(self.unmanaged)
        for host_rows in self.hosts.by_health.groups.values():
            problems += [row.health_problem for row in host_rows if row.health_problem is not None]
        rows: list[ProblemRow] = [problem for problem in problems if kind in {"", problem.kind}]
        if kind in {"", SubjectKind.MANAGED}:
            rows += self.certificates
        if level:
            rows = [row async for row in CooperativeIterator(rows) if row.health.level == level]
        return await sort_with_keys(rows, _get_sort_key)


async def build_health_report(state: NodeState, problems: Sequence[Problem]) -> HealthReport:
    """Return the health that follows from problems, and from the indexes of certificates and hosts."""
    sources = state.sources
    access = state.reader.access
    unmanaged = await _list_unmanaged_problems(problems, state.reader)
    issuers_without_crls = _find_issuers_without_crls(problems, sources.context.settings.issuers)
    certificates = await sources.catalogue.list_unhealthy_rows(access)
    hosts = await sources.hosts.get_index_for_forecast(access, issuers_without_crls)
    counts = _count_unmanaged_and_hosts(unmanaged, hosts)
    counts[SubjectKind.MANAGED] = await sources.catalogue.count_by_health(access)
    return HealthReport(
        scope=access,
        certificates=certificates,
        unmanaged=unmanaged,
        hosts=hosts,
        totals=HealthTotals(counts),
        is_complete=all(problem.code != FAILED_RULE_CODE for problem in problems),
    )


async def _list_unmanaged_problems(problems: Iterable[Problem], reader: Reader) -> list[HealthProblem]:
    """Return one entry for each unmanaged object that the reader's problems affect."""
    by_object = dict[tuple[SubjectKind, str], HealthProblem]()
    async for problem in CooperativeIterator(problems):
        if can_see(reader, problem.subject):
            by_object |= {(affected.kind, affected.id): affected for affected in problem.affects}
    return list(by_object.values())


def _find_issuers_without_crls(problems: Iterable[Problem], all_issuers: Iterable[str]) -> set[str]:
    """Return the issuers from which agents get no new CRL. A blockage without an issuer affects all issuers."""
    issuers = {blockage.issuer for problem in problems for blockage in problem.blocks if blockage.stops_crls}
    if "" in issuers:
        issuers.remove("")
        issuers.update(all_issuers)
    return issuers


def _count_unmanaged_and_hosts(
    unmanaged: Iterable[HealthProblem], hosts: HostIndex
) -> dict[SubjectKind, Mapping[HealthLevel, int]]:
    counts = Counter([(affected.kind, affected.health.level) for affected in unmanaged])
    counts.update({(SubjectKind.HOST, level): len(hosts.by_health.get(level)) for level in PROBLEM_LEVELS})
    return {kind: {level: counts[kind, level] for level in PROBLEM_LEVELS} for kind in SubjectKind}


def describe_problem(row: ProblemRow, adapt_health: Callable[[Health], Health]) -> HealthProblem:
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
        health=adapt_health(row.health),
    )


def _get_sort_key(row: ProblemRow) -> SortKey:
    health = row.health
    identity = f"{row.kind} {row.id}" if isinstance(row, HealthProblem) else f"{SubjectKind.MANAGED} {row.key}"
    outage_time = 0.0 if health.outage_at is None else health.outage_at.timestamp()
    return health.level is not HealthLevel.OUTAGE, health.outage_at is None, outage_time, identity
