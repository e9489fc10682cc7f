"""The rule for the problems of hosts, and the texts of their alerts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.active_alert import ActiveAlert
from acme_manager.domain.alerts.advice import AdviceStep, Steps, format_advice
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.forecast import NEVER
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.runbook_alerts import build_runbook_alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.titles import build_host_page_url, build_page_url
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.host_report import HostDeploymentStatus
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import MAX_LISTED_NAMES, format_truncated_name_list
from acme_manager.domain.times import parse_timestamp
from acme_manager.server.services.hosts.status.evaluator import (
    HostDeployment,
    HostState,
    HostStatus,
)
from acme_manager.server.services.hosts.status.index import HostGroupKey, HostIndex
from acme_manager.server.services.hosts.status.problems import (
    HostFacts,
    HostProblemKind,
    iter_host_problems,
)
from acme_manager.server.services.hosts.status.row import (
    DISCONNECTED_SEARCH_TERM,
    OFFLINE_SEARCH_TERM,
    REFUSED_SEARCH_TERM,
    UNREPORTED_SEARCH_TERM,
    HostRow,
)
from acme_manager.server.services.hosts.status.texts import (
    append_probe_errors,
    describe_deployment_problems,
    describe_fixes,
    describe_unreported_certificates,
    describe_unverified_reasons,
    format_faults,
    get_general_steps,
)
from acme_manager.server.services.monitoring.alerts.compatibility import (
    build_host_problem_key,
    get_host_notification_key,
    list_former_host_problem_keys,
)
from acme_manager.server.services.monitoring.alerts.grouping import worst_severity
from acme_manager.server.services.monitoring.alerts.health.crl_expiry import build_crl_expiry_alert
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.recovery import find_recovering_certificates

OMITTED_HOSTS_ALERT_KEY = "more hosts"
_RECOVERY_CODE = "deploying after expiry"
_UNVERIFIED_SEARCH_TERM = "not verified"
_MAX_SUMMARIZED_ALERTS_PER_KIND = 10
_MAX_GROUPS_PER_KIND_AND_REQUEST = 100
_MAX_CACHE_AGE = timedelta(hours=1)  # time alone moves an outage into the forecast's horizon
_KINDS_THAT_STOP_DEPLOYMENTS = frozenset(
    {
        HostProblemKind.OUTDATED,
        HostProblemKind.OFFLINE,
        HostProblemKind.DISCONNECTED,
        HostProblemKind.REFUSED,
        HostProblemKind.UNREPORTED,
    }
)


class _HostGroup(msgspec.Struct, frozen=True):
    """The `count` hosts of an alert. `hosts` has the most urgent ones."""

    details: tuple[str, ...]
    hosts: Sequence[HostStatus]
    count: int


class _Remainder(msgspec.Struct, ProblemFacts, frozen=True):
    """The number of alerts that a summary stands for."""

    count: int


async def find_host_problems(state: NodeState) -> Sequence[Problem]:
    """Return the problems of hosts. A request reads only the most urgent groups, and counts the others."""
    index = await state.sources.hosts.get_index(state.reader.access)
    groups = index.list_problem_groups(None if state.reader.is_receiver else _MAX_GROUPS_PER_KIND_AND_REQUEST)
    unread_count = index.count_problem_groups() - len(groups)
    problems = list[Problem]()
    async for key, row in CooperativeIterator((key, row) for key, rows in groups for row in rows):
        found = _get_cached_problems(state, index, row)[key]
        may_recover = key[0] is HostProblemKind.OUTDATED and found[0].severity is Severity.BAD
        problems += _separate_recovery(state, row.status, found) if may_recover else found
    if unread_count:
        problems.append(_build_remainder(unread_count, Severity.WARN))
    return problems


def _separate_recovery(state: NodeState, host: HostStatus, outdated: Sequence[Problem]) -> Sequence[Problem]:
    """Move the deployments that end an outage into one alert for all hosts, and rate the others without them."""
    keys = find_recovering_certificates(state, host)
    if not keys:
        return outdated
    problems = [
        replace(
            problem,
            code=_RECOVERY_CODE,
            group=_RECOVERY_CODE,
            names=(host.name,),
            fix=Fix("hosts"),
            describe=None,
            needs_person=False,
            awaits_retry=True,
        )
        for problem in outdated
        if isinstance(problem.facts, HostFacts) and problem.facts.certificate_key in keys
    ]
    rest = replace(host, certificates=[deployment for deployment in host.certificates if deployment.id.key not in keys])
    has_other_outage = any(
        deployment.severity is Severity.BAD or deployment.use is HostDeploymentStatus.NOT_SERVED
        for deployment in rest.problem_deployments
    )
    outage_at = outdated[0].outage_at if has_other_outage else None
    for (kind, _), others in build_problems_of_host(rest, state.reader.access, outage_at).items():
        if kind is HostProblemKind.OUTDATED:
            problems += others
    return problems


def _get_cached_problems(state: NodeState, index: HostIndex, row: HostRow) -> Mapping[HostGroupKey, Sequence[Problem]]:
    now = state.now
    cached = state.sources.host_problems.get(row)
    if cached is None or not now - _MAX_CACHE_AGE < cached[0] <= now:
        outage_time = index.find_outage_time(row.status.alert_key, now.timestamp())
        outage_at = None if outage_time == NEVER else datetime.fromtimestamp(outage_time, UTC)
        cached = (now, build_problems_of_host(row.status, state.reader.access, outage_at))
        state.sources.host_problems[row] = cached
    return cached[1]


def build_problems_of_host(
    host: HostStatus, access: CertificateAccessFilter, outage_at: datetime | None
) -> Mapping[HostGroupKey, Sequence[Problem]]:
    """Return a host's problems within `access`. Without a deployment, its clients get errors from `outage_at`."""
    subject = Subject(
        ref=Ref(kind=ObjectKind.HOST, name=host.name, owner=host.owner), visibility=Visibility.PUBLIC, resource=access
    )
    problems = dict[HostGroupKey, Sequence[Problem]]()
    for (kind, details), members in groupby(iter_host_problems(host), attrgetter("kind", "details")):
        alert = _ALERT_BUILDERS[kind](_HostGroup(details, [host], 1))
        group = " ".join(("hosts", kind.name, *details))
        problems[kind, details] = [
            Problem(
                key=build_host_problem_key(facts),
                former_keys=list_former_host_problem_keys(facts),
                code=alert.runbook_key,
                subject=subject,
                severity=alert.severity,
                since=alert.since,
                outage_at=outage_at if kind in _KINDS_THAT_STOP_DEPLOYMENTS else alert.by,
                escalated_at=alert.worse,
                group=group,
                facts=facts,
                describe=_describe,
                notified_as=get_host_notification_key(facts, alert.key),
            )
            for facts in members
        ]
    return problems


def _describe(problems: Sequence[Problem], _reader: Reader) -> Alert:
    members = select_facts(problems, HostFacts)
    hosts = list({(facts.host.owner, facts.host.name): facts.host for facts in members}.values())
    return _ALERT_BUILDERS[members[0].kind](_HostGroup(members[0].details, hosts[:MAX_LISTED_NAMES], len(hosts)))


def limit_host_alerts(alerts: Iterable[ActiveAlert]) -> list[ActiveAlert]:
    """Keep the most urgent alerts about hosts of each kind, and replace the others with one summary."""
    listed = list[ActiveAlert]()
    omitted = list[ActiveAlert]()
    omitted_count = 0
    counts = Counter[HostProblemKind]()
    for alert in alerts:
        facts = alert.roots[0].facts
        if isinstance(facts, _Remainder):
            omitted.append(alert)
            omitted_count += facts.count
        elif not isinstance(facts, HostFacts):
            listed.append(alert)
        elif counts[facts.kind] < _MAX_SUMMARIZED_ALERTS_PER_KIND:
            counts[facts.kind] += 1
            listed.append(alert)
        else:
            omitted.append(alert)
            omitted_count += 1
    if len(omitted) <= 1:
        return listed + omitted
    remainder = _build_remainder(omitted_count, worst_severity(alert.severity for alert in omitted))
    return [*listed, ActiveAlert(roots=[remainder], reader=omitted[0].reader, at=omitted[0].at)]


def _build_remainder(count: int, severity: Severity) -> Problem:
    return Problem(
        key=OMITTED_HOSTS_ALERT_KEY,
        code="",
        subject=Subject(visibility=Visibility.EVERYONE),
        severity=severity,
        title=f"{count:,} more alerts about hosts",
        steps=(AdviceStep("See each host that needs attention", "on the Hosts page", "acme-manager host list"),),
        fix=Fix(build_page_url("hosts", status=HostState.ATTENTION.value)),
        facts=_Remainder(count),
    )


def _format_names(group: _HostGroup) -> str:
    return format_truncated_name_list((host.name for host in group.hosts), group.count)


def _build_group_url(group: _HostGroup, search: str = "") -> str:
    """Return the URL of the group's only host, or else of the host list filtered by `search`."""
    if group.count == 1:
        return build_host_page_url(group.hosts[0].owner, group.hosts[0].name)
    return build_page_url("hosts", q=search)


def _get_escalation_time(deployment: HostDeployment) -> datetime | None:
    """Return a time for `Alert.worse` if the host's earlier version is revoked, untrusted, leaked or expired.

    The time of a revocation is not recorded. The installation time takes its place, and is the same on every leader.
    """
    if deployment.is_rejected or deployment.has_leaked_key:
        return parse_timestamp(deployment.installed.installed_at)
    return deployment.until if deployment.is_expired_predecessor else None


def _build_outdated_alert(group: _HostGroup) -> Alert:
    first = group.hosts[0]
    is_single_host = group.count == 1
    title, effect = describe_deployment_problems(group.hosts, group.count)
    detail = append_probe_errors(effect, group.hosts)
    deployments = [certificate for host in group.hosts for certificate in host.problem_deployments]
    steps = get_general_steps(group.hosts)
    runbook_key = first.problem_deployments[0].use.value
    if first.refusal:
        steps = first.next_steps
        runbook_key = first.refusal.reason.value
    alert = Alert(
        key=first.alert_key if is_single_host else f"hosts with {first.problem_deployments[0].id.key}",
        severity=worst_severity(certificate.severity for certificate in deployments),
        title=title,
        worse=max(filter(None, map(_get_escalation_time, deployments)), default=None),
        page=_build_group_url(group, first.problem_deployments[0].title),
        runbook_key=runbook_key,
    )
    fixes = describe_fixes(group.hosts)
    return _replace_advice(alert, detail, fixes, steps) if fixes else alert.with_advice(detail, steps)


def _replace_advice(alert: Alert, effect: str, lines: str, further_steps: Steps = ()) -> Alert:
    """Return an alert that shows the agents' specific steps instead of the runbook's general advice."""
    fixes = f"{lines}\n{format_advice(further_steps)}".strip()
    steps = (*map(AdviceStep, lines.splitlines()), *further_steps)
    return replace(alert, detail=f"{effect}\n\n{fixes}", fixes=fixes, reason=effect, steps=steps)


def _iter_chain_faults(host: HostStatus) -> Iterator[ServiceFault]:
    for deployment in host.deployments_without_chain:
        if deployment.installed.served is not None:
            yield from deployment.installed.served.list_faults(ServiceFaultCode.MISSING_CHAIN)


def _build_missing_chain_alert(group: _HostGroup) -> Alert:
    host = group.hosts[0]
    deployments = host.deployments_without_chain
    lines = format_faults(group.hosts, _iter_chain_faults)
    alert = build_runbook_alert(
        f"{host.alert_key} missing chain",
        "missing chain",
        format_truncated_name_list([deployment.title for deployment in deployments]),
        _format_names(group),
        reason=lines,
        severity=Severity.BAD,
        by=host.reported,
        page=_build_group_url(group, deployments[0].title),
    )
    if all(fault.has_fix for fault in _iter_chain_faults(host)):
        return _replace_advice(alert, get_runbook_entry(alert.runbook_key).summary, lines)
    return alert


def _build_deleted_certificate_alert(group: _HostGroup) -> Alert:
    host = group.hosts[0]
    _, certificate_key = group.details
    certificate = next(deployment for deployment in host.deleted if deployment.id.key == certificate_key)
    return build_runbook_alert(
        f"{host.alert_key} {certificate_key}",
        certificate.runbook_key,
        host.name,
        certificate.title,
        severity=certificate.severity,
        reason=f"Affected hosts: {_format_names(group)}" if group.count > 1 else "",
        by=certificate.until,
        page=_build_group_url(group, certificate.title),
        deleted="" if certificate.revoked else certificate_key,
    )


def _build_offline_alert(group: _HostGroup) -> Alert:
    return build_runbook_alert(
        "silent hosts",
        "silent",
        _format_names(group),
        since=group.hosts[0].reported,
        page=_build_group_url(group, OFFLINE_SEARCH_TERM),
    )


def _build_disconnected_alert(group: _HostGroup) -> Alert:
    return build_runbook_alert(
        "disconnected hosts",
        "disconnected",
        _format_names(group),
        since=group.hosts[0].disconnected_at,
        page=_build_group_url(group, DISCONNECTED_SEARCH_TERM),
    )


def _build_unreported_alert(group: _HostGroup) -> Alert:
    return build_runbook_alert(
        "hosts with unreported certificates",
        "unreported certificates",
        _format_names(group),
        reason=describe_unreported_certificates(group.hosts),
        since=group.hosts[0].oldest_report_at,
        page=_build_group_url(group, UNREPORTED_SEARCH_TERM),
    )


def _build_refused_alert(group: _HostGroup) -> Alert:
    (reason,) = group.details
    page = _build_group_url(group, REFUSED_SEARCH_TERM)
    alert = build_runbook_alert(f"refused hosts {reason}", reason, _format_names(group), page=page)
    return _adapt_install_command(alert, group)


def _adapt_install_command(alert: Alert, group: _HostGroup) -> Alert:
    if all(host.has_only_trust_targets for host in group.hosts):
        return alert.with_advice(alert.reason, group.hosts[0].get_runbook_steps(alert.runbook_key))
    return alert


def _build_duplicated_alert(group: _HostGroup) -> Alert:
    host = group.hosts[0]
    return build_runbook_alert(
        f"{host.alert_key} twice", "twice", host.name, page=build_host_page_url(host.owner, host.name)
    )


def _build_cloned_alert(group: _HostGroup) -> Alert:
    (token_id,) = group.details
    page = _build_group_url(group, token_id)
    alert = build_runbook_alert(f"{group.hosts[0].alert_key} cloned", "cloned host", _format_names(group), page=page)
    return _adapt_install_command(alert, group)


def _build_manual_steps_alert(group: _HostGroup) -> Alert:
    first = group.hosts[0]
    steps = [step for host in group.hosts for step in host.manual_steps]
    lines = format_faults(group.hosts, attrgetter("manual_steps"))
    page = _build_group_url(group)
    runbook_key = "broken web server" if first.has_broken_web_server else "undone"
    alert = build_runbook_alert(f"{first.alert_key} undone", runbook_key, _format_names(group), reason=lines, page=page)
    if any(step.has_fix for step in steps):
        return _replace_advice(alert, get_runbook_entry(alert.runbook_key).summary, lines)
    return alert


def _build_crl_alert(group: _HostGroup) -> Alert:
    return build_crl_expiry_alert(group.details[0], group.hosts, group.count)


def _build_unverifiable_alert(group: _HostGroup) -> Alert:
    page = _build_group_url(group, _UNVERIFIED_SEARCH_TERM)
    reasons = describe_unverified_reasons(group.hosts)
    return build_runbook_alert("hosts that nobody sees", "unseen", _format_names(group), reason=reasons, page=page)


_ALERT_BUILDERS: Mapping[HostProblemKind, Callable[[_HostGroup], Alert]] = {
    HostProblemKind.OUTDATED: _build_outdated_alert,
    HostProblemKind.MISSING_CHAIN: _build_missing_chain_alert,
    HostProblemKind.DELETED: _build_deleted_certificate_alert,
    HostProblemKind.REFUSED: _build_refused_alert,
    HostProblemKind.OFFLINE: _build_offline_alert,
    HostProblemKind.DISCONNECTED: _build_disconnected_alert,
    HostProblemKind.UNREPORTED: _build_unreported_alert,
    HostProblemKind.DUPLICATED: _build_duplicated_alert,
    HostProblemKind.CLONED: _build_cloned_alert,
    HostProblemKind.MANUAL_STEPS: _build_manual_steps_alert,
    HostProblemKind.CRL: _build_crl_alert,
    HostProblemKind.UNVERIFIABLE: _build_unverifiable_alert,
}
