"""Decides which findings of a check count for an automatic endpoint. Nobody has set up such an endpoint."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address

from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.verdict import VerdictCode
from acme_manager.domain.endpoints.address_policy import is_lan_address
from acme_manager.domain.endpoints.certificate_rules import ServedChain
from acme_manager.domain.endpoints.probe_report import NAME_NOT_FOUND_ERROR
from acme_manager.domain.endpoints.state import (
    CHECK_INTERVAL_SECONDS,
    RETRY_INTERVAL_SECONDS,
    AddressResult,
    EndpointProblem,
    EndpointProblemCode,
    EndpointState,
    Network,
    record_check,
)
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.health.health import HealthLevel
from acme_manager.domain.hosts.host_report import InstalledCertificate


def select_automatic_problems(
    problems: Sequence[EndpointProblem], served: ServedChain, *, is_delivery_pending: bool
) -> list[EndpointProblem]:
    """Return the problems of a served certificate that count at an automatic endpoint."""
    has_expired = served.verdict.has(VerdictCode.EXPIRED)
    is_rejected = has_expired or any(problem.code is EndpointProblemCode.REJECTED for problem in problems)

    def counts(problem: EndpointProblem) -> bool:
        if problem.code is EndpointProblemCode.UNTRUSTED:
            # The owner has chosen the CA of a managed certificate, even a staging CA whose root this server lacks.
            return not is_rejected and (problem.is_outage or served.managed is None)
        if problem.code is EndpointProblemCode.EXPIRING:
            # The current version has its own renewal date and alerts.
            return not served.is_current or has_expired or bool(problem.certificate)
        if problem.code is EndpointProblemCode.OUTDATED:
            return not is_delivery_pending  # a destination may take days to apply a version, and has its own deadline
        return True

    return list(filter(counts, problems))


def record_automatic_check(
    previous: EndpointState,
    addresses: Sequence[AddressResult],
    certificate_problems: Collection[EndpointProblem],
    now: int,
    *,
    resolution_error: str = "",
) -> EndpointState:
    """Like `record_check`, without problems before a valid handshake, or for a public name that has left DNS."""
    if resolution_error == NAME_NOT_FOUND_ERROR and previous.validated_in is Network.PUBLIC:
        return EndpointState(
            due_at=now + CHECK_INTERVAL_SECONDS, checked_at=now, error=resolution_error, validated_in=Network.PUBLIC
        )
    addresses = _skip_spare_addresses(previous, addresses)
    state = record_check(previous, addresses, certificate_problems, now, resolution_error=resolution_error)
    validated_in = _find_valid_network(addresses, certificate_problems, now) or previous.validated_in
    if validated_in is not None:
        return replace(state, validated_in=validated_in)
    reasons = (problem.reason for problem in state.problems)
    return replace(state, problems=(), error=state.error or next(reasons, ""))


def has_foreign_problem(state: EndpointState, certificate: Certificate) -> bool:
    """Return True if an endpoint has a problem, and serves no version of a managed certificate."""
    return bool(state.problems) and not any(served.is_version_of(certificate) for served in state.certificates)


def defer_first_rejection(previous: EndpointState, state: EndpointState, certificate: Certificate) -> EndpointState:
    """Count the first invalid certificate in place of a managed certificate as a failed check, which is retried.

    The name of a deleted site gets the certificate of the default site, before the host has reported the deletion.
    """
    was_served = any(served.is_version_of(certificate) for served in previous.certificates)
    rejections = [problem for problem in state.problems if problem.code is EndpointProblemCode.REJECTED]
    if previous.problems or not (was_served and rejections and has_foreign_problem(state, certificate)):
        return state
    retry_at = state.checked_at + RETRY_INTERVAL_SECONDS
    return replace(state, problems=(), error=rejections[0].reason, failures=1, due_at=retry_at)


def outlasts_site(name: str, state: EndpointState, certificate: Certificate, host_addresses: Collection[str]) -> bool:
    """Return True if an endpoint's last check still shows something about a certificate after the site's deletion.

    A name of the certificate shows whether visitors get a copy, or another valid certificate. The names below a
    wildcard are unlimited, so they count only with a copy outside `host_addresses`, those of the host's other sites.
    """
    if state.validated_in is None or has_foreign_problem(state, certificate):
        return False
    if name in collect_certificate_names(certificate.domain, certificate.san):
        return state.error != NAME_NOT_FOUND_ERROR
    copy_addresses = {
        result.address
        for result in state.addresses
        if result.certificate is not None and result.certificate.is_version_of(certificate)
    }
    return bool(host_addresses) and not copy_addresses.issubset(host_addresses)


def is_explained_by_site_host(
    code: str, status: EndpointStatus, installed: InstalledCertificate, *, is_agent_stopped: bool = False
) -> bool:
    """Return True if an automatic endpoint's problem belongs to a problem of the host that has the endpoint's site.

    `installed` is that host's entry for the certificate. A site that works on the host, or that gives visitors another
    certificate than the host has seen, fails somewhere else.
    """
    if code == EndpointProblemCode.NOT_CHECKED:
        return False
    versions = status.state.certificates
    if is_agent_stopped and versions and all(installed.has_version(served.serial_number) for served in versions):
        return True  # also if the last report is from a shutdown, when no service answered
    probe = installed.served
    if probe is None:
        return False
    if code == EndpointProblemCode.UNREACHABLE:
        verified_addresses = {site.partition("/")[0] for site in installed.verified_sites}
        works_on_host = probe.ok or status.endpoint.address in verified_addresses
        return is_agent_stopped or not works_on_host
    if status.endpoint.host in probe.failing_sites:
        return True
    return {served.serial for served in status.state.certificates} == {probe.serial_number}


def serves_only_other_certificates(status: EndpointStatus, certificate: Certificate) -> bool:
    """Return True if every address of an endpoint has sent a valid certificate that is no version of this one."""
    served = status.state.certificates
    if not served or any(other.is_version_of(certificate) for other in served):
        return False
    is_valid = all(problem.code is EndpointProblemCode.EXPIRING for problem in status.state.problems)
    return is_valid and status.health.level is not HealthLevel.OUTAGE and not status.is_checked_only_on_host


def _skip_spare_addresses(previous: EndpointState, addresses: Sequence[AddressResult]) -> Sequence[AddressResult]:
    """Skip the addresses that don't answer while another address does, as visitors do. A known fault is not skipped."""
    if all(result.certificate is None for result in addresses):
        return addresses
    faulty = {address for problem in previous.problems for address in problem.addresses}
    return [
        replace(result, skipped=True) if result.certificate is None and result.address not in faulty else result
        for result in addresses
    ]


def _find_valid_network(
    addresses: Sequence[AddressResult], problems: Collection[EndpointProblem], now: int
) -> Network | None:
    """Return the network of the first address with a valid handshake; None if there is no such address.

    A valid handshake proves that the server has reached the site: clients accept the certificate, or the certificate is
    a version of a managed certificate for the name, even an expired or revoked version.
    """
    rejected = set[str]()
    mismatched = set[str]()  # addresses whose certificate is for another name or purpose
    for problem in problems:
        has_expired = problem.outage_at is not None and problem.outage_at <= now
        if problem.is_outage or has_expired or problem.code is EndpointProblemCode.UNTRUSTED:
            rejected.update(problem.addresses)
        if problem.code is EndpointProblemCode.REJECTED and not problem.certificate:
            mismatched.update(problem.addresses)
    for result in addresses:
        if result.certificate is None:
            continue
        is_managed_version = result.certificate.managed and result.address not in mismatched
        if is_managed_version or result.address not in rejected:
            return Network.LAN if is_lan_address(ip_address(result.address)) else Network.PUBLIC
    return None
