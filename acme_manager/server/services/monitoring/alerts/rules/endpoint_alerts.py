"""The rule for the problems of monitored endpoints."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import OwnerData
from acme_manager.domain.alerts.advice import AdviceStep
from acme_manager.domain.alerts.problem import Problem, select_facts
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.endpoints.certificate_rules import is_earlier_version
from acme_manager.domain.endpoints.endpoint import AutomaticEndpoint
from acme_manager.domain.endpoints.state import AddressResult, EndpointProblemCode
from acme_manager.domain.endpoints.status import EndpointStatus, build_endpoint_alert_key, describe_endpoints
from acme_manager.domain.health.health import HealthLevel, HealthProblem, SubjectKind, evaluate_health
from acme_manager.domain.hosts.sharing import adapt_steps_to_host_keys
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_NO_AGENT_CASE = "no agent"
_ENROLLED_HOST_CASE = "enrolled host"
_HostsByAddress = Mapping[str, Sequence[HostReport]]


async def find_endpoint_problems(state: NodeState) -> Sequence[Problem]:
    """Return each problem of each endpoint.

    An owner's endpoints with one kind of problem share a notification. They also share an alert, except that each
    machine without the current version has its own alert, because it has its own step.
    """
    registry = state.sources.endpoints
    problems = list[Problem]()
    hosts_by_owner = dict[str, _HostsByAddress]()
    async for status in CooperativeIterator(registry.iter_problem_statuses()):
        endpoint = status.endpoint
        ref = Ref(kind=ObjectKind.ENDPOINT, name=endpoint.key, owner=endpoint.owner)
        subject = Subject(ref=ref, resource=registry.list_resources(endpoint))
        if not state.is_wanted(subject):
            continue
        codes = sorted({reason.code for reason in status.health.reasons})
        addresses_by_code = {code: _list_addresses_without_deployment(code, status, state) for code in codes}
        if any(addresses_by_code.values()) and endpoint.owner not in hosts_by_owner:
            hosts_by_owner[endpoint.owner] = await state.sources.host_names.index_hosts_by_address(endpoint.owner)
        problems += _iter_problems(status, subject, state, addresses_by_code, hosts_by_owner.get(endpoint.owner, {}))
    return problems


def _iter_problems(
    status: EndpointStatus,
    subject: Subject,
    state: NodeState,
    addresses_by_code: Mapping[str, Sequence[str]],
    hosts_by_address: _HostsByAddress,
) -> Iterator[Problem]:
    """Yield an endpoint's problems, without their start: a restart resets the start, which must not end a silence."""
    now = state.now
    endpoint = status.endpoint
    affected = HealthProblem(
        kind=SubjectKind.ENDPOINT,
        id=endpoint.id,
        title=endpoint.title,
        owner=endpoint.owner,
        page=endpoint.page,
        health=status.health,
    )
    for code, addresses in addresses_by_code.items():
        health = evaluate_health((reason for reason in status.health.reasons if reason.code == code), now)
        group = build_endpoint_alert_key(code, endpoint.owner)
        outage_at = health.outage_at
        if outage_at is None and health.level is HealthLevel.OUTAGE:
            outage_at = now
        yield Problem(
            key=f"{group} {endpoint.key}",
            code=code,
            subject=subject,
            severity=health.severity,
            outage_at=outage_at,
            affects=() if endpoint.is_automatic else (affected,),  # the certificate's row has the same reasons
            group=" ".join((group, *addresses)),
            notified_as=group,
            facts=status,
            describe=partial(_describe, state, addresses, hosts_by_address),
        )


def _list_addresses_without_deployment(code: str, status: EndpointStatus, state: NodeState) -> Sequence[str]:
    """Return the addresses of the machines on which a working agent would end an automatic endpoint's problem."""
    endpoint = status.endpoint
    if not isinstance(endpoint, AutomaticEndpoint):
        return ()
    certificate = state.cluster_state.certificates.get(endpoint.source_certificate)
    if certificate is None:
        return ()
    results = [result for result in status.state.addresses if not result.skipped]
    if code == EndpointProblemCode.UNREACHABLE:
        has_host = state.sources.reports.hosts_with_certificate(certificate.id)
        return () if has_host else sorted({result.address for result in results})
    if code not in {EndpointProblemCode.OUTDATED, EndpointProblemCode.EXPIRING}:
        return ()

    def has_old_version(result: AddressResult) -> bool:
        """Accept an enrolled host's address as evidence too, because the server forgets long-expired versions."""
        if result.certificate is None:
            return False
        if result.certificate.managed:
            return is_earlier_version(result.certificate, certificate)
        hosts = state.sources.host_names.list_hosts_of_certificate(certificate, endpoint.host, result.address)
        return any(host.has_address for host in hosts)

    faulty = {address for problem in status.state.problems if problem.code == code for address in problem.addresses}
    return sorted({result.address for result in results if result.address in faulty and has_old_version(result)})


def _find_enrolled_hosts(
    state: NodeState, addresses: Sequence[str], hosts_by_address: _HostsByAddress, statuses: Sequence[EndpointStatus]
) -> list[str]:
    """Return the online hosts at these addresses that have none of the endpoints' certificates, as after a move.

    Any other machine needs an install command, which also repairs an agent that has stopped or lost its token.
    """
    reports = state.sources.reports
    endpoints = (status.endpoint for status in statuses)
    keys = {endpoint.source_certificate for endpoint in endpoints if isinstance(endpoint, AutomaticEndpoint)}
    holders = {
        host.report.host for key in keys for host, _ in reports.hosts_with_certificate(CertificateId.from_key(key))
    }
    hosts = (host for address in addresses for host in hosts_by_address.get(address, ()))
    names = {host.report.host for host in hosts if not reports.is_offline(host)}
    return sorted(names) if names.isdisjoint(holders) else []


def _describe(
    state: NodeState,
    addresses: Sequence[str],
    hosts_by_address: _HostsByAddress,
    problems: Sequence[Problem],
    reader: Reader,
) -> AlertText:
    now = state.now
    code = problems[0].code
    statuses = select_facts(problems, EndpointStatus)
    if not addresses:
        return describe_endpoints(code, statuses, now)
    cause = f"Visitors reach the machine at {format_truncated_name_list(addresses)}."
    hosts = _find_enrolled_hosts(state, addresses, hosts_by_address, statuses)
    if hosts:
        visible_hosts = hosts if reader.access.covers(OwnerData(statuses[0].endpoint.owner)) else []
        names = f": {format_truncated_name_list(visible_hosts)}" if visible_hosts else ""
        cause += f" That machine is probably an enrolled host{names}."
        return describe_endpoints(code, statuses, now, cause=cause, case=_ENROLLED_HOST_CASE)
    if not any(problem.caused_by for problem in problems):
        cause += " No agent reports this fault."
    text = describe_endpoints(code, statuses, now, cause=cause, case=_NO_AGENT_CASE)
    first_key, *other_keys = dict.fromkeys(key for status in statuses for key in status.certificate_keys)
    for certificate in map(state.cluster_state.certificates.get, (first_key, *other_keys)):
        if certificate is not None and certificate.key_token:  # one command covers all sites of the machine
            return text.with_advice(text.reason, adapt_steps_to_host_keys(text.steps, certificate.owner))
    if other_keys:
        repetition = AdviceStep(f"Repeat this step for {format_truncated_name_list(other_keys)}.")
        text = text.with_advice(text.reason, (*text.steps[:-1], repetition, text.steps[-1]))
    return text.with_arguments({"CERTIFICATE": first_key})
