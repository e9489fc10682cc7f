"""Describes the failed deployments of hosts: the effect first, then the agent's own messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.hosts.facts import ManualStep, ServiceFault
from acme_manager.domain.hosts.host_report import HostDeploymentStatus, get_deployment_steps
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import append_error, punctuate
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostStatus

_MAX_LINES_PER_ALERT = 10


class _Wording(NamedTuple):
    """The parts of the title for one kind of failed deployment."""

    applies_to: Callable[[HostDeployment], bool]
    singular_verb: str
    plural_verb: str
    singular_object: str
    plural_object: str


def _is_refused(deployment: HostDeployment) -> bool:
    return deployment.display_state is HostDeploymentStatus.REFUSED


def _has_reported_expiry(deployment: HostDeployment) -> bool:
    return deployment.is_expired and deployment.until is not None  # otherwise the expiry is an estimate


def _has_wrong_site(deployment: HostDeployment) -> bool:
    served = deployment.installed.served
    return served is not None and bool(served.failing_sites)


_WORDINGS_WORST_FIRST = (
    _Wording(attrgetter("revoked"), "serves", "serve", "a revoked certificate", "revoked certificates"),
    _Wording(attrgetter("untrusted"), "serves", "serve", "an untrusted certificate", "untrusted certificates"),
    _Wording(attrgetter("has_leaked_key"), "uses", "use", "a compromised key", "compromised keys"),
    _Wording(_is_refused, "has not installed", "have not installed", "the certificate {title}", "certificates"),
    _Wording(_has_reported_expiry, "serves", "serve", "an expired certificate", "expired certificates"),
    _Wording(attrgetter("display_state.is_outdated"), "serves", "serve", "an old certificate", "old certificates"),
    _Wording(_has_wrong_site, "serves", "serve", "a wrong certificate", "wrong certificates"),
    _Wording(lambda _: True, "does not serve", "do not serve", "the certificate {title}", "certificates"),
)


def describe_deployment_problems(hosts: Sequence[HostStatus], count: int) -> tuple[str, str]:
    """Return the title and the effect for the first of `count` hosts with the same problems."""
    detail = _describe_affected_certificates(hosts[0].problem_deployments)
    probes = [deployment.installed.served for host in hosts for deployment in host.problem_deployments]
    sites = dict.fromkeys(name for probe in probes if probe is not None for name in probe.failing_sites)
    if sites:
        effect = f"Clients of {format_truncated_name_list(sites)} get the wrong certificate."
        detail = effect if len(hosts[0].problem_deployments) == 1 else f"{effect} {detail}"
    return _format_title(hosts, count), detail


def append_probe_errors(effect: str, hosts: Sequence[HostStatus]) -> str:
    """Return the effect, followed by a line for each failed probe for which no specific fix is known."""
    deployments = (deployment for host in hosts for deployment in host.problem_deployments)
    probes = (deployment.installed.served for deployment in deployments if not deployment.explaining_faults)
    errors = format_lines(probe.why for probe in probes if probe is not None)
    return append_error(effect, errors) if errors else effect


def describe_fixes(hosts: Sequence[HostStatus]) -> str:
    """Return a line for each failing place with its fix; empty if the agents know no fix."""
    return format_faults(
        hosts, lambda host: (fault for deployment in host.problem_deployments for fault in deployment.explaining_faults)
    )


def get_general_steps(hosts: Sequence[HostStatus]) -> Steps:
    """Return the runbook's advice for the deployments for which no specific fix is known."""
    deployments = (deployment for host in hosts for deployment in host.problem_deployments)
    return get_deployment_steps({deployment.use for deployment in deployments if not deployment.explaining_faults})


def format_faults(
    hosts: Sequence[HostStatus], select: Callable[[HostStatus], Iterable[ServiceFault | ManualStep]]
) -> str:
    """Return a line for each selected fault or step."""
    return _format_host_messages(hosts, lambda host: (fault.message for fault in select(host)))


def describe_unverified_reasons(hosts: Sequence[HostStatus]) -> str:
    """Return a line for each reason that the agents give for an unverified deployment."""
    return _format_host_messages(
        hosts, lambda host: (deployment.installed.unseen for deployment in host.unverifiable_certificates)
    )


def describe_unreported_certificates(hosts: Sequence[HostStatus]) -> str:
    """Return the sentence that names the certificates which no agent of these hosts reports any more."""
    titles = dict.fromkeys(deployment.title for host in hosts for deployment in host.unreported)
    return f"This affects {format_truncated_name_list(titles)}."


def _format_host_messages(hosts: Sequence[HostStatus], select: Callable[[HostStatus], Iterable[str]]) -> str:
    """Return a line for each selected message. A line names its hosts, unless it applies to all hosts."""
    hosts_by_line = dict[str, set[str]]()
    for host in hosts:
        for message in select(host):
            hosts_by_line.setdefault(message, set()).add(host.name)
    return format_lines(
        line if len(names) == len(hosts) else f"{format_truncated_name_list(sorted(names))}: {line}"
        for line, names in hosts_by_line.items()
    )


def format_lines(messages: Iterable[str]) -> str:
    """Return the different messages of agents, one on each line, and count the messages above the limit."""
    distinct = list(dict.fromkeys(punctuate(message) for message in messages if message))
    lines = distinct[:_MAX_LINES_PER_ALERT]
    if len(distinct) > len(lines):
        lines.append(f"Further problems, not listed here: {len(distinct) - len(lines):,}.")
    return "\n".join(lines)


def _format_title(hosts: Sequence[HostStatus], count: int) -> str:
    deployments = hosts[0].problem_deployments
    wording = next(wording for wording in _WORDINGS_WORST_FIRST if any(map(wording.applies_to, deployments)))
    matching = list(filter(wording.applies_to, deployments))
    names = format_truncated_name_list((host.name for host in hosts), count)
    verb = wording.singular_verb if count == 1 else wording.plural_verb
    if len(matching) == 1:
        return f"{names} {verb} {wording.singular_object.format(title=matching[0].title)}"
    return f"{names} {verb} {len(matching)} {wording.plural_object}"


def _describe_affected_certificates(deployments: Sequence[HostDeployment]) -> str:
    """List the certificates. Revoked versions are listed apart, because the title counts them."""
    revoked = [deployment.title for deployment in deployments if deployment.revoked]
    others = [deployment.title for deployment in deployments if not deployment.revoked]
    if revoked and others:
        return (
            f"Revoked: {format_truncated_name_list(revoked)}. "
            f"Not revoked, but outdated or not served: {format_truncated_name_list(others)}."
        )
    return f"This affects {format_truncated_name_list(revoked or others)}."
