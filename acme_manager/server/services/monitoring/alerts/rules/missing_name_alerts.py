"""The rule for certificates whose current version lacks wanted names."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.advice import build_text_steps, fill_arguments
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.orders.validation_advice import Http01Fault, build_validation_steps
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.name_history import NameReadiness, NameRecord
from acme_manager.domain.renewal.omitted_names import NameSituation
from acme_manager.domain.renewal.rejected_names import (
    MOVED_ZONE_PROBLEM,
    OPEN_VALIDATION_PROBLEM,
    REUSED_FAILURE_PROBLEM,
)
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.name_lookup import collect_sites_by_host
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_CODE = "missing names"
_CAUSE_BY_PROBLEM = {
    MOVED_ZONE_PROBLEM: "The zone has moved to other name servers.",
    OPEN_VALIDATION_PROBLEM: "The CA has left the validation open, without reporting an error.",
    REUSED_FAILURE_PROBLEM: "The CA keeps reusing a failed validation.",
}


class MissingNames(msgspec.Struct, ProblemFacts, frozen=True):
    """The wanted names that the current version of a certificate lacks."""

    certificate_key: str
    names: tuple[str, ...]


async def find_missing_names(state: NodeState) -> Sequence[Problem]:
    """Return one problem for each certificate with missing names."""
    problems = []
    async for certificate in CooperativeIterator(await state.cluster_state.list_certificates_with_missing_names()):
        situation = state.sources.omitted_names.find_situation(certificate)
        if situation is not None and not _is_reported_as_abandoned(situation, state):
            problems.append(_build_problem(situation, state))
    return problems


def _is_reported_as_abandoned(situation: NameSituation, state: NodeState) -> bool:
    """Return True if the other names have left too. The alert about their renewal removes the whole certificate."""
    names = situation.issued_names | situation.missing_names
    have_all_left = all(situation.history.get(name).readiness is NameReadiness.ELSEWHERE for name in names)
    return have_all_left and bool(state.sources.failed_renewal_tests.list_problems(situation.current))


def _build_problem(situation: NameSituation, state: NodeState) -> Problem:
    certificate = situation.current
    records = {name: situation.history.get(name) for name in map(str, certificate.missing_identifiers)}
    names = tuple(records)
    entry = get_runbook_entry(_CODE)
    other_names = format_truncated_name_list(map(str, certificate.issued_identifiers))
    failure = f"The CA has rejected {format_truncated_name_list(names)}"
    have_zones_moved = all(record.problem == MOVED_ZONE_PROBLEM for record in records.values())
    if have_zones_moved or all(record.readiness is NameReadiness.ELSEWHERE for record in records.values()):
        cause = "The server finds no address, or another machine."
        if have_zones_moved:
            failure = f"DNS-01 can't validate {format_truncated_name_list(names)}"
            cause = _CAUSE_BY_PROBLEM[MOVED_ZONE_PROBLEM]
        sites_by_host = collect_sites_by_host(state.sources.reports, certificate)
        steps = build_validation_steps(Http01Fault.NAME_MOVED, certificate, names, (), sites_by_host)
    else:
        codes = sorted({record.problem for record in records.values() if record.problem})
        cause = " ".join(_CAUSE_BY_PROBLEM.get(code, f"The CA's last error was '{code}'.") for code in codes)
        steps = fill_arguments(entry.steps, {"CERTIFICATE": certificate.key})
    ref = Ref(kind=ObjectKind.CERTIFICATE, name=certificate.key, owner=certificate.owner)
    return Problem(
        key=f"{_CODE} {certificate.key}",
        code=_CODE,
        subject=Subject(ref=ref, visibility=Visibility.PUBLIC, resource=certificate),
        severity=Severity.BAD if any(map(_affects_visitors, records.values())) else Severity.WARN,
        names=(format_truncated_name_list(names),),
        reason=f"{failure}, so the certificate is valid only for {other_names}. {cause}".strip(),
        steps=steps + build_text_steps(entry.clears),
        fix=Fix(build_certificate_page_url(certificate.id)),
        facts=MissingNames(certificate.key, names),
    )


def _affects_visitors(record: NameRecord) -> bool:
    """Return True if a missing name has not left, and is not about to return."""
    if record.problem == MOVED_ZONE_PROBLEM:
        return False
    if record.readiness is NameReadiness.READY:
        return record.failed_returns > 0
    return record.readiness is NameReadiness.FAULTY
