"""Builds the alerts about hosts. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from operator import itemgetter

from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.runbook_alerts import build_runbook_alert
from acme_manager.domain.certificates.titles import build_host_page_url, build_page_url
from acme_manager.domain.hosts.host_report import get_deployment_advice
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import parse_timestamp
from acme_manager.services.alerts.crl_expiry import build_crl_expiry_alert
from acme_manager.services.alerts.grouping import worst_severity
from acme_manager.services.catalogue.host_index import HostIndex, HostProblemGroup
from acme_manager.services.catalogue.host_problems import HostProblemKind, iter_host_problems
from acme_manager.services.catalogue.host_row import DISCONNECTED_SEARCH_TERM, OFFLINE_SEARCH_TERM
from acme_manager.services.catalogue.host_status import HostDeployment, HostState, HostStatus
from acme_manager.services.catalogue.host_texts import describe_deployment_problems

OMITTED_HOSTS_ALERT_KEY = "more hosts"
_UNVERIFIED_SEARCH_TERM = "not verified"
_MAX_SUMMARIZED_ALERTS_PER_KIND = 10


def group_host_problems(hosts: Iterable[HostStatus]) -> list[HostProblemGroup]:
    """Return a group for each problem, with all hosts that have the problem."""
    ranked_hosts = defaultdict[tuple[HostProblemKind, tuple[str, ...]], list[tuple[float, HostStatus]]](list)
    for host in hosts:
        for problem in iter_host_problems(host):
            ranked_hosts[problem.kind, problem.subject].append((problem.rank, host))
    groups = list[HostProblemGroup]()
    for (kind, subject), ranked in ranked_hosts.items():
        members = [host for _, host in sorted(ranked, key=itemgetter(0))]
        groups.append(HostProblemGroup(kind=kind, subject=subject, hosts=members, count=len(members)))
    groups.sort(key=lambda group: group.kind.value)
    return groups


def build_host_alert(group: HostProblemGroup, forecast: OutageForecast) -> Alert:
    """Return the alert of a group of hosts."""
    owners = {host.owner for host in group.hosts}
    return replace(_ALERT_BUILDERS[group.kind](group, forecast), owner=owners.pop() if len(owners) == 1 else "")


def get_notification_key(host: HostStatus, alert: Alert) -> str:
    """Return the key under which receivers get an alert about a single host."""
    return alert.key if alert.key.startswith(host.alert_key) else host.alert_key


def build_notified_host_alerts(host: HostStatus, forecast: OutageForecast) -> list[Alert]:
    """Return a host's alerts for receivers. The alerts that share a notification key are merged."""
    alerts_by_key = defaultdict[str, list[Alert]](list)
    for group in group_host_problems([host]):
        alert = replace(build_host_alert(group, forecast), parts=_list_alert_parts(host, group))
        alerts_by_key[get_notification_key(host, alert)].append(alert)
    return _sort_by_severity(_merge_alerts(key, alerts) for key, alerts in alerts_by_key.items())


def _list_alert_parts(host: HostStatus, group: HostProblemGroup) -> tuple[str, ...]:
    if group.kind is HostProblemKind.OUTDATED:
        return tuple(deployment.id.key for deployment in host.problem_deployments)
    if group.kind is HostProblemKind.MANUAL_STEPS:  # the reason after a step's subject can change with each run
        return tuple(step.partition(": ")[0] for step in group.subject)
    return (group.kind.name,)


def _merge_alerts(key: str, alerts: Sequence[Alert]) -> Alert:
    """Return the most severe alert, extended by the texts of the other alerts."""
    first, *others = _sort_by_severity(alerts)
    return replace(
        first,
        key=key,
        detail="\n\n".join([first.detail, *(f"{alert.title}. {alert.detail}" for alert in others)]),
        since=min((alert.since for alert in alerts if alert.since), default=None),
        worse=max((alert.worse for alert in alerts if alert.worse), default=None),
        parts=tuple(part for alert in alerts for part in alert.parts),
    )


def summarize_host_alerts(index: HostIndex, forecast: OutageForecast) -> list[Alert]:
    """Return the most urgent alerts of each kind, and one for all others. Hosts with one problem share an alert."""
    listed = list[Alert]()
    first_omitted = list[Alert]()
    for kind in HostProblemKind:
        groups = index.list_problem_groups(kind, _MAX_SUMMARIZED_ALERTS_PER_KIND + 1)
        alerts = [build_host_alert(group, forecast) for group in groups]
        listed += alerts[:_MAX_SUMMARIZED_ALERTS_PER_KIND]
        first_omitted += alerts[_MAX_SUMMARIZED_ALERTS_PER_KIND:]
    omitted_count = index.count_problem_groups() - len(listed)
    if omitted_count == 1:
        listed += first_omitted
    elif omitted_count:
        remainder = Alert(
            key=OMITTED_HOSTS_ALERT_KEY,
            severity=worst_severity(alert.severity for alert in first_omitted),
            title=f"{omitted_count:,} more alerts about hosts",
            detail="The Hosts page lists each host that needs attention, with the fix.",
            page=build_page_url("hosts", status=HostState.ATTENTION.value),
        )
        listed.append(remainder)
    return _sort_by_severity(listed)


def _sort_by_severity(alerts: Iterable[Alert]) -> list[Alert]:
    return sorted(alerts, key=lambda alert: alert.severity.rank)


def _format_names(group: HostProblemGroup) -> str:
    return format_truncated_name_list((host.name for host in group.hosts), group.count)


def _build_group_url(group: HostProblemGroup, search: str = "") -> str:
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


def _build_outdated_alert(group: HostProblemGroup, forecast: OutageForecast) -> Alert:
    first = group.hosts[0]
    is_single_host = group.count == 1
    title, detail = describe_deployment_problems(group.hosts, group.count)
    deployments = [certificate for host in group.hosts for certificate in host.problem_deployments]
    advice = get_deployment_advice({certificate.use for certificate in first.problem_deployments})
    return Alert(
        key=first.alert_key if is_single_host else f"hosts with {first.problem_deployments[0].id.key}",
        severity=worst_severity(certificate.severity for certificate in deployments),
        title=title,
        detail=f"{detail} {advice}",
        by=forecast.find_first_outage_time(host.alert_key for host in group.hosts),
        worse=max(filter(None, map(_get_escalation_time, deployments)), default=None),
        page=_build_group_url(group, first.problem_deployments[0].title),
        cause=" ".join(group.subject),
        runbook_key=first.problem_deployments[0].use.value,
    )


def _build_deleted_certificate_alert(group: HostProblemGroup, _forecast: OutageForecast) -> Alert:
    host = group.hosts[0]
    _, certificate_key = group.subject
    certificate = next(deployment for deployment in host.deleted if deployment.id.key == certificate_key)
    return build_runbook_alert(
        f"{host.alert_key} {certificate_key}",
        certificate.runbook_key,
        host.name,
        certificate.title,
        severity=certificate.severity,
        by=certificate.until,
        page=build_host_page_url(host.owner, host.name),
        cause=f"deleted {certificate_key}",
        deleted="" if certificate.revoked else certificate_key,
    )


def _build_offline_alert(group: HostProblemGroup, forecast: OutageForecast) -> Alert:
    return build_runbook_alert(
        "silent hosts",
        "silent",
        _format_names(group),
        since=group.hosts[0].reported,
        by=forecast.find_first_outage_time(host.alert_key for host in group.hosts),
        page=_build_group_url(group, OFFLINE_SEARCH_TERM),
    )


def _build_disconnected_alert(group: HostProblemGroup, forecast: OutageForecast) -> Alert:
    return build_runbook_alert(
        "disconnected hosts",
        "disconnected",
        _format_names(group),
        since=group.hosts[0].disconnected_at,
        by=forecast.find_first_outage_time(host.alert_key for host in group.hosts),
        page=_build_group_url(group, DISCONNECTED_SEARCH_TERM),
    )


def _build_duplicated_alert(group: HostProblemGroup, _forecast: OutageForecast) -> Alert:
    host = group.hosts[0]
    return build_runbook_alert(
        f"{host.alert_key} twice", "twice", host.name, page=build_host_page_url(host.owner, host.name)
    )


def _build_manual_steps_alert(group: HostProblemGroup, _forecast: OutageForecast) -> Alert:
    first = group.hosts[0]
    reason = "; ".join(group.subject)
    page = _build_group_url(group)
    return build_runbook_alert(
        f"{first.alert_key} undone", "undone", _format_names(group), reason=reason, page=page, cause=reason
    )


def _build_crl_alert(group: HostProblemGroup, _forecast: OutageForecast) -> Alert:
    return build_crl_expiry_alert(group.subject[0], group.hosts, group.count)


def _build_unverifiable_alert(group: HostProblemGroup, _forecast: OutageForecast) -> Alert:
    page = _build_group_url(group, _UNVERIFIED_SEARCH_TERM)
    return build_runbook_alert("hosts that nobody sees", "unseen", _format_names(group), page=page)


_ALERT_BUILDERS: Mapping[HostProblemKind, Callable[[HostProblemGroup, OutageForecast], Alert]] = {
    HostProblemKind.OUTDATED: _build_outdated_alert,
    HostProblemKind.DELETED: _build_deleted_certificate_alert,
    HostProblemKind.OFFLINE: _build_offline_alert,
    HostProblemKind.DISCONNECTED: _build_disconnected_alert,
    HostProblemKind.DUPLICATED: _build_duplicated_alert,
    HostProblemKind.MANUAL_STEPS: _build_manual_steps_alert,
    HostProblemKind.CRL: _build_crl_alert,
    HostProblemKind.UNVERIFIABLE: _build_unverifiable_alert,
}
