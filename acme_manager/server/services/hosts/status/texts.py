"""Describes the failed deployments of hosts: the affected names, the effect, and the agent's own messages."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.facts import ServiceFault
from acme_manager.domain.hosts.report_phrases import shorten_failed_reload
from acme_manager.domain.text.name_lists import format_names_for_title, format_truncated_name_list
from acme_manager.domain.text.sentences import append_error, punctuate
from acme_manager.domain.times import format_utc_time
from acme_manager.server.services.hosts.status.evaluator import HostDeployment, HostStatus
from acme_manager.server.services.hosts.status.faults import HostFault
from acme_manager.server.services.hosts.status.names import list_affected_names

_MAX_LINES_PER_ALERT = 10


class _Wording(NamedTuple):
    """The parts of the title for one kind of failed deployment, and its effect on the clients of `{names}`."""

    applies_to: Callable[[HostDeployment], bool]
    singular_verb: str
    plural_verb: str
    singular_object: str
    plural_object: str
    effect: str


def _is_refused(deployment: HostDeployment) -> bool:
    return deployment.display_state is HostDeploymentStatus.REFUSED


def _has_reported_expiry(deployment: HostDeployment) -> bool:
    return deployment.is_expired and deployment.until is not None  # otherwise the expiry is an estimate


def _has_wrong_site(deployment: HostDeployment) -> bool:
    served = deployment.installed.served
    return served is not None and bool(served.failing_sites)


_EFFECT_OF_OLD_VERSION = "Clients of {names} get errors once the old certificate expires{expiry}."
_EFFECT_OF_EXPIRY = "Clients of {names} get errors, because the certificate expired{expiry}."
_WORDINGS_WORST_FIRST = (
    _Wording(
        attrgetter("revoked"),
        "serves",
        "serve",
        "a revoked certificate",
        "revoked certificates",
        "Clients of {names} get errors if they check revocation.",
    ),
    _Wording(
        attrgetter("untrusted"),
        "serves",
        "serve",
        "an untrusted certificate",
        "untrusted certificates",
        "Clients of {names} get errors, because the certificate has no valid path to a trusted root.",
    ),
    _Wording(
        attrgetter("has_leaked_key"),
        "uses",
        "use",
        "a compromised key",
        "compromised keys",
        "Anyone who has the old key can impersonate {names}.",
    ),
    _Wording(
        _is_refused,
        "has not installed",
        "have not installed",
        "the certificate",
        "certificates",
        _EFFECT_OF_OLD_VERSION,
    ),
    _Wording(
        _has_reported_expiry,
        "serves",
        "serve",
        "an expired certificate",
        "expired certificates",
        _EFFECT_OF_EXPIRY,
    ),
    _Wording(
        attrgetter("display_state.is_outdated"),
        "serves",
        "serve",
        "an old certificate",
        "old certificates",
        _EFFECT_OF_OLD_VERSION,
    ),
    _Wording(
        _has_wrong_site,
        "serves",
        "serve",
        "a wrong certificate",
        "wrong certificates",
        "Clients of {names} get the wrong certificate.",
    ),
    _Wording(
        lambda _: True,
        "does not serve",
        "do not serve",
        "the certificate",
        "certificates",
        "Clients of {names} may get errors.",
    ),
)


def describe_failed_deployments(faults: Sequence[HostFault], host_count: int) -> tuple[str, str]:
    """Return the title and the effect for the faults on the first of `host_count` hosts with the same problems."""
    groups = defaultdict[_Wording, list[HostFault]](list)
    for fault in faults:
        if fault.deployment is not None:
            groups[_select_wording(fault.deployment)].append(fault)
    wordings = [wording for wording in _WORDINGS_WORST_FIRST if wording in groups]
    worst = wordings[0]
    hosts = format_truncated_name_list(dict.fromkeys(fault.host.name for fault in faults), host_count)
    verb = worst.singular_verb if host_count == 1 else worst.plural_verb
    certificate_count = len({fault.certificate_key for fault in groups[worst]})
    certificates = worst.singular_object if certificate_count == 1 else f"{certificate_count} {worst.plural_object}"
    title = f"{hosts} {verb} {certificates} for {format_names_for_title(list_affected_names(groups[worst]))}"
    return title, " ".join(_describe_effect(wording, groups[wording]) for wording in wordings)


def _select_wording(deployment: HostDeployment) -> _Wording:
    return next(wording for wording in _WORDINGS_WORST_FIRST if wording.applies_to(deployment))


def _describe_effect(wording: _Wording, faults: Sequence[HostFault]) -> str:
    deployments = [fault.deployment for fault in faults if fault.deployment is not None]
    expires_at = min((deployment.until for deployment in deployments if deployment.until), default=None)
    effect = wording.effect
    if effect == _EFFECT_OF_OLD_VERSION and any(map(_has_reported_expiry, deployments)):
        effect = _EFFECT_OF_EXPIRY
    return effect.format(
        names=format_truncated_name_list(list_affected_names(faults)),
        expiry=f" on {format_utc_time(expires_at)}" if expires_at else "",
    )


def append_probe_errors(effect: str, faults: Iterable[HostFault]) -> str:
    """Return the effect, followed by a line for each failed probe for which no specific fix is known."""
    deployments = (fault.deployment for fault in faults if fault.deployment and not fault.service_faults)
    probes = (deployment.installed.served for deployment in deployments)
    errors = format_lines(probe.why for probe in probes if probe is not None)
    return append_error(effect, errors) if errors else effect


def format_service_faults(hosts: Sequence[HostStatus], faults: Sequence[HostFault]) -> str:
    """Return a line for each failing service or site, with its cause and its fix, in the agent's words."""
    reported = defaultdict[str, list[ServiceFault]](list)
    for fault in faults:
        reported[fault.host.alert_key] += fault.service_faults
    return _format_host_messages(hosts, lambda host: (fault.message for fault in reported[host.alert_key]))


def format_manual_steps(hosts: Sequence[HostStatus]) -> str:
    """Return a line for each step that no other alert covers. Failed reloads come first."""
    return _format_host_messages(hosts, _list_manual_step_messages)


def _list_manual_step_messages(host: HostStatus) -> list[str]:
    reloads = host.failed_reloads
    others = (step for step in host.manual_steps if step not in reloads and not host.is_fault_of_deployment(step))
    return [*map(shorten_failed_reload, reloads), *(step.message for step in others)]


def describe_unverified_reasons(hosts: Sequence[HostStatus]) -> str:
    """Return a line for each reason that the agents give for an unverified deployment."""
    return _format_host_messages(
        hosts, lambda host: (deployment.installed.unseen for deployment in host.unverifiable_certificates)
    )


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
