"""Tells owners about renewals that will fail for a cause that only administrators see."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.silence import compute_subject_digest
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import ANY_OWNER, Reader, Subject, Visibility, can_see
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_page_url, format_certificate_title
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow


class _BlockedCertificates(msgspec.Struct, ProblemFacts, frozen=True):
    """The certificates of one owner whose renewals a problem stops."""

    certificates: Sequence[Certificate]


async def add_blocked_renewals(
    found: ProblemList, unhealthy_rows: Sequence[CatalogueRow], forecast: OutageForecast
) -> ProblemList:
    """Return the list with one problem for each owner and hidden blocker, until a failed renewal takes its place."""
    blockers = dict[str, Problem]()  # by the key that health reasons have
    notified_owners = defaultdict[str, set[str]](set)  # by the key of a root
    async for problem in CooperativeIterator(found.problems):
        if isinstance(problem.facts, CertificateCase):
            if problem.needs_person and problem.caused_by:
                notified_owners[found.get_root(problem).key].add(problem.subject.owner)
        elif not problem.subject.owners and not can_see(ANY_OWNER, found.get_root(problem).subject):
            blockers[problem.obstacle_key or problem.key] = problem
    certificates = defaultdict[tuple[str, str], list[Certificate]](list)  # by owner and blocker
    outage_times = dict[tuple[str, str], datetime]()
    has_blocked_rows = any(key in forecast.obstacles for key in blockers)
    async for row in CooperativeIterator(unhealthy_rows if has_blocked_rows else ()):
        for reason in row.health.reasons:
            if reason.code == ReasonCode.RENEWAL_BLOCKED and reason.outage_at and reason.alert_key in blockers:
                share = (row.certificate.owner, reason.alert_key)
                certificates[share].append(row.certificate)
                outage_times[share] = min(reason.outage_at, outage_times.get(share, reason.outage_at))
    problems = list(found.problems)
    unlisted_keys = {
        _build_key(blocker, owner)
        for blocker in blockers.values()
        for owner in notified_owners[found.get_root(blocker).key]
    }
    failed_replacements = await _find_failed_replacements(found.problems if certificates else ())
    async for (owner, key), blocked in CooperativeIterator(certificates.items()):
        problem = _build_problem(blockers[key], blocked, outage_times[owner, key])
        if problem.key in unlisted_keys or all(certificate.key in failed_replacements for certificate in blocked):
            unlisted_keys.add(problem.key)
        else:
            problems.append(problem)
    return attrs.evolve(found, problems=problems, unlisted_keys=unlisted_keys)


async def _find_failed_replacements(problems: Sequence[Problem]) -> set[str]:
    """Return the keys of the certificates whose urgent replacement has failed. Their own alerts quote the failure."""
    cases = CooperativeIterator(problem.facts for problem in problems if isinstance(problem.facts, CertificateCase))
    return {
        case.id.key async for case in cases if case.condition.code in URGENT_REPLACEMENT_CODES and case.condition.cause
    }


def _build_key(blocker: Problem, owner: str) -> str:
    return f"renewal blocked {compute_subject_digest(blocker.key)} {owner}"


def _build_problem(blocker: Problem, certificates: Sequence[Certificate], outage_at: datetime) -> Problem:
    first = certificates[0]
    key = _build_key(blocker, first.owner)
    return Problem(
        key=key,
        code="renewal blocked",
        subject=Subject(ref=first.ref, visibility=Visibility.PUBLIC, resource=first),
        caused_by=blocker.key,
        outage_at=outage_at,
        fix=Fix(build_page_url("certificates", reason=ReasonCode.RENEWAL_BLOCKED), "View certificates"),
        group=_build_key(blocker, owner=""),
        notified_as=key,
        needs_person=blocker.needs_person,
        facts=_BlockedCertificates(certificates),
        describe=_describe,
    )


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    certificates = [
        certificate for facts in select_facts(problems, _BlockedCertificates) for certificate in facts.certificates
    ]
    names = format_truncated_name_list(map(format_certificate_title, certificates), len(certificates))
    return describe_from_runbook([replace(problems[0], names=(names,))], reader)
