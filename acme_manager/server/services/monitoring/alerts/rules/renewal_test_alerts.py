"""The rules for what the renewal tests find."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.orders.validation_advice import build_validation_steps
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.renewal.renewal_tests import TakenName
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.certificate_alerts import find_failed_renewal_key

_TAKEN_NAME_CODE = "name at other host"


async def find_failed_renewal_tests(state: NodeState) -> Sequence[Problem]:
    """Return the predicted failures. Once the real renewal has its alert, a prediction is listed below that alert."""
    failed_tests = state.sources.failed_renewal_tests
    failing_keys = [key for key, result in state.sources.renewal_tests.table.items() if result.failures]
    if not failing_keys:
        return ()
    cases = {case.id.key: case for case in state.cases}
    problems = list[Problem]()
    async for key in CooperativeIterator(failing_keys):
        certificate = state.cluster_state.certificates.get(key)
        if certificate is not None:
            cause = find_failed_renewal_key(cases[key]) if key in cases else ""
            problems += (replace(problem, caused_by=cause) for problem in failed_tests.list_problems(certificate))
    return problems


def find_taken_names(state: NodeState) -> Iterator[Problem]:
    """Yield each certificate that a host keeps getting for names that now reach another enrolled host."""
    results = state.sources.renewal_tests
    for key in [key for key, result in results.table.items() if result.taken_names]:
        certificate = state.cluster_state.certificates.get(key)
        result = results.get(certificate) if certificate and results.is_enabled else None
        if certificate is None or result is None:
            continue
        names = set(map(str, certificate.identifiers))
        holders = {host.report.host for host, _ in state.sources.reports.hosts_with_certificate(certificate.id)}
        taken_names = [taken for taken in result.taken_names if taken.name in names and taken.former_host in holders]
        if taken_names:
            yield _build_taken_name_problem(certificate, taken_names)


def _build_taken_name_problem(certificate: Certificate, taken_names: Sequence[TakenName]) -> Problem:
    names = [taken.name for taken in taken_names]
    former_host = taken_names[0].former_host
    new_hosts = format_truncated_name_list({taken.new_host or "a host of another owner": None for taken in taken_names})
    ref = Ref(kind=ObjectKind.CERTIFICATE, name=certificate.key, owner=certificate.owner)
    return Problem(
        key=f"{_TAKEN_NAME_CODE} {certificate.key}",
        code=_TAKEN_NAME_CODE,
        subject=Subject(ref=ref, resource=certificate),
        names=(former_host,),
        reason=(
            f"Requests for {format_truncated_name_list(names)} now arrive at {new_hosts}, but {former_host} still gets "
            f"the renewals of the certificate {format_certificate_title(certificate)}"
        ),
        steps=build_validation_steps(_TAKEN_NAME_CODE, certificate, names, hosts=[former_host], sites_by_host={}),
        fix=Fix(build_certificate_page_url(certificate.id)),
    )
