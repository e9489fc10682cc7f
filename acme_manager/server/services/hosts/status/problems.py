"""Finds what is wrong with a host."""

from __future__ import annotations

import enum
from collections.abc import Iterator

import msgspec

from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.hosts.facts import ServiceFaultCode
from acme_manager.domain.hosts.legacy_reports import identify_step
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostStatus

_MAX_STEPS_IN_KEY = 3  # never change this number, because silences store the key


class HostProblemKind(enum.IntEnum):
    """The kinds of alerts about hosts, in the order in which alerts of equal severity are listed."""

    OUTDATED = enum.auto()
    MISSING_CHAIN = enum.auto()
    UNCOVERED_NAMES = enum.auto()
    DELETED = enum.auto()
    REFUSED = enum.auto()
    OFFLINE = enum.auto()
    DISCONNECTED = enum.auto()
    UNREPORTED = enum.auto()
    DUPLICATED = enum.auto()
    CLONED = enum.auto()
    MANUAL_STEPS = enum.auto()
    CRL = enum.auto()
    UNVERIFIABLE = enum.auto()


class HostFacts(msgspec.Struct, ProblemFacts, frozen=True):
    """A problem of a host. All hosts with the same `kind` and `details` share an alert, the lowest `rank` first."""

    host: HostStatus
    kind: HostProblemKind
    details: tuple[str, ...] = ()
    rank: float = 0.0
    certificate_key: str = ""
    outages: tuple[str, ...] = ()  # see `Alert.outages`; never change these names, because their digests are stored
    silence_parts: tuple[str, ...] = ()  # the affected names and services; see `Problem.silence_parts`


def iter_host_problems(host: HostStatus) -> Iterator[HostFacts]:
    """Yield the problems of a host that cause alerts."""
    if host.doubled:
        yield HostFacts(host, HostProblemKind.DUPLICATED, (host.alert_key,))
    if host.cloned_token_id:
        yield HostFacts(host, HostProblemKind.CLONED, (host.cloned_token_id,))
    for crl in host.expiring_crls:
        yield HostFacts(host, HostProblemKind.CRL, (crl.issuer,), crl.expires_at.timestamp())
    if host.refusal and host.has_managed_certificates:
        yield HostFacts(host, HostProblemKind.REFUSED, (host.refusal.reason.value,), host.reported.timestamp())
    # A disconnected host keeps its alert after a week, because the end of that alert would announce a recovery.
    elif host.disconnected_at and host.has_managed_certificates:
        yield HostFacts(host, HostProblemKind.DISCONNECTED, rank=host.disconnected_at.timestamp())
    elif host.is_offline and host.has_managed_certificates:
        yield HostFacts(host, HostProblemKind.OFFLINE, rank=host.reported.timestamp())
    elif host.unreported:
        yield HostFacts(host, HostProblemKind.UNREPORTED, rank=host.oldest_report_at.timestamp())
    keys_without_chain = tuple(deployment.id.key for deployment in host.deployments_without_chain)
    for deployment in host.deployments_without_chain:
        key = deployment.id.key
        yield HostFacts(
            host,
            HostProblemKind.MISSING_CHAIN,
            keys_without_chain,
            certificate_key=key,
            outages=(f"{key} missing chain",),
            silence_parts=_list_places_without_chain(deployment),
        )
    yield from _iter_uncovered_name_problems(host)
    if not host.is_offline or host.failed_verifications:
        yield from _iter_reported_problems(host)


def _iter_uncovered_name_problems(host: HostStatus) -> Iterator[HostFacts]:
    deployments = host.deployments_with_uncovered_names
    keys = tuple(deployment.id.key for deployment in deployments)
    for deployment in deployments:
        key = deployment.id.key
        outages = tuple(f"{key} does not cover {name}" for name in deployment.uncovered_names)
        yield HostFacts(
            host,
            HostProblemKind.UNCOVERED_NAMES,
            keys,
            certificate_key=key,
            outages=outages,
            silence_parts=tuple(deployment.uncovered_names),
        )


def _list_places_without_chain(deployment: HostDeployment) -> tuple[str, ...]:
    served = deployment.installed.served
    faults = served.list_faults(ServiceFaultCode.MISSING_CHAIN) if served else ()
    return tuple(f"{fault.service} {site}" for fault in faults for site in fault.sites or ("",))


def _list_failing_places(deployment: HostDeployment) -> tuple[str, ...]:
    """Return the names that get a wrong certificate, and the failing services if there are several services."""
    served = deployment.installed.served
    services = (f"service {state.service_name}" for state in deployment.services if state.use.needs_attention)
    return (*(served.failing_sites if served else ()), *services)


def _iter_reported_problems(host: HostStatus) -> Iterator[HostFacts]:
    deployments = host.problem_deployments
    if deployments:
        details = tuple(f"{deployment.use} {deployment.id.key}" for deployment in deployments)
        details += tuple(f"leaked {deployment.id.key}" for deployment in deployments if deployment.has_leaked_key)
        if host.refusal:  # the advice depends on the reason
            details += (f"token {host.refusal.reason.name.lower()}",)
        worst_rank = min(deployment.severity.rank for deployment in deployments)
        for deployment in deployments:
            yield HostFacts(
                host,
                HostProblemKind.OUTDATED,
                details,
                worst_rank,
                deployment.id.key,
                deployment.outages,
                _list_failing_places(deployment),
            )
    for deployment in host.deleted:
        key = deployment.id.key
        yield HostFacts(host, HostProblemKind.DELETED, (deployment.runbook_key, key), deployment.severity.rank, key)
    if host.manual_step_messages:  # hosts with one configuration have the same mistakes
        steps = sorted(map(identify_step, host.manual_steps[:_MAX_STEPS_IN_KEY]))
        further_steps = tuple(map(identify_step, host.manual_steps[_MAX_STEPS_IN_KEY:]))
        yield HostFacts(host, HostProblemKind.MANUAL_STEPS, tuple(steps), silence_parts=further_steps)
    if host.unverifiable_certificates:
        yield HostFacts(host, HostProblemKind.UNVERIFIABLE)
