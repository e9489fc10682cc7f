"""The rule for the problems of hosts, and the texts of their alerts."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.active_alert import ActiveAlert
from acme_manager.domain.alerts.advice import AdviceStep, Steps, build_text_steps
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.forecast import NEVER
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.text import AlertText, build_runbook_text
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.titles import build_host_page_url, build_page_url
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import MAX_LISTED_NAMES, format_names_for_title, format_truncated_name_list
from acme_manager.domain.times import format_utc_time
from acme_manager.server.services.hosts.status.automatic_texts import describe_automatic_sync_faults
from acme_manager.server.services.hosts.status.evaluator import (
    HostDeployment,
    HostState,
    HostStatus,
)
from acme_manager.server.services.hosts.status.faults import (
    AUTOMATIC_SYNC_CODES,
    FAILED_RELOAD_CODE,
    STOPPED_AGENT_KINDS,
    HostFault,
    HostFaultKind,
    list_host_faults,
)
from acme_manager.server.services.hosts.status.index import HostGroupKey, HostIndex
from acme_manager.server.services.hosts.status.names import list_affected_names
from acme_manager.server.services.hosts.status.row import (
    DISCONNECTED_SEARCH_TERM,
    OFFLINE_SEARCH_TERM,
    REFUSED_SEARCH_TERM,
    UNREPORTED_SEARCH_TERM,
    HostRow,
)
from acme_manager.server.services.hosts.status.steps import choose_group_steps
from acme_manager.server.services.hosts.status.texts import (
    append_probe_errors,
    describe_failed_deployments,
    describe_unverified_reasons,
    format_manual_steps,
    format_service_faults,
)
from acme_manager.server.services.monitoring.alerts.compatibility import (
    build_host_problem_key,
    get_host_notification_key,
)
from acme_manager.server.services.monitoring.alerts.grouping import worst_severity
from acme_manager.server.services.monitoring.alerts.health.crl_expiry import (
    build_crl_alert_key,
    describe_crl_expiry,
)
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.recovery import find_recovering_certificates

OMITTED_HOSTS_ALERT_KEY = "more hosts"
_RECOVERY_CODE = "deploying after expiry"
_UNVERIFIED_SEARCH_TERM = "not verified"
_MAX_SUMMARIZED_ALERTS_PER_KIND = 10
_MAX_GROUPS_PER_KIND_AND_REQUEST = 100
_MAX_CACHE_AGE = timedelta(hours=1)  # time alone moves an outage into the forecast's horizon
_KINDS_THAT_STOP_DEPLOYMENTS = STOPPED_AGENT_KINDS | {HostFaultKind.OUTDATED, HostFaultKind.UNREPORTED}


class _HostGroup(msgspec.Struct, frozen=True):
    """The `count` hosts of an alert. `hosts` has the most urgent hosts, and `faults` has the faults of these."""

    hosts: Sequence[HostStatus]
    faults: Sequence[HostFault]
    count: int
    may_name_token: bool = False

    @property
    def details(self) -> tuple[str, ...]:
        """The details that all faults of the alert share."""
        return self.faults[0].details

    def choose_steps(self, faults: Iterable[HostFault]) -> Steps:
        """Return the one step for some of the faults, each host's most urgent; empty without faults."""
        first_by_host = dict[str, HostFault]()
        for fault in faults:
            first_by_host.setdefault(fault.host.alert_key, fault)
        if not first_by_host:
            return ()
        return choose_group_steps(list(first_by_host.values()), may_name_token=self.may_name_token)


class _KindHandler(msgspec.Struct, frozen=True, kw_only=True):
    """The functions for one kind of problem. Never change a key: alert IDs and notifications depend on the keys."""

    build_alert_key: Callable[[_HostGroup], str]
    describe: Callable[[str, _HostGroup], AlertText]  # takes the runbook code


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
        may_recover = key[0] is HostFaultKind.OUTDATED and found[0].severity is Severity.BAD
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
            names=(format_names_for_title(list_affected_names([problem.facts])), host.name),
            reason=describe_failed_deployments([problem.facts], 1)[1],
            fix=Fix("hosts"),
            describe=None,
            needs_person=False,
            awaits_retry=True,
        )
        for problem in outdated
        if isinstance(problem.facts, HostFault) and problem.facts.certificate_key in keys
    ]
    rest = replace(host, certificates=[deployment for deployment in host.certificates if deployment.id.key not in keys])
    has_other_outage = any(
        deployment.severity is Severity.BAD or deployment.use is HostDeploymentStatus.NOT_SERVED
        for deployment in rest.problem_deployments
    )
    outage_at = outdated[0].outage_at if has_other_outage else None
    for (kind, _), others in build_problems_of_host(rest, state.reader.access, outage_at).items():
        if kind is HostFaultKind.OUTDATED:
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
    groups = defaultdict[HostGroupKey, list[HostFault]](list)
    for fault in list_host_faults(host):
        if fault.raises_alert:
            groups[fault.kind, fault.details].append(fault)
    return {key: _build_problems(faults, subject, outage_at) for key, faults in groups.items()}


def _build_problems(faults: Sequence[HostFault], subject: Subject, outage_at: datetime | None) -> Sequence[Problem]:
    """Return the problems for the faults of one host that share an alert, and so share its level."""
    first = faults[0]
    alert_key = _HANDLERS[first.kind].build_alert_key(_HostGroup([first.host], faults, 1))
    severity = worst_severity(fault.severity for fault in faults)
    escalated_at = max((fault.escalated_at for fault in faults if fault.escalated_at), default=None)
    group = " ".join(("hosts", first.kind.name, *first.details))
    return [
        Problem(
            key=build_host_problem_key(facts),
            code=first.code,
            subject=subject,
            severity=severity,
            since=facts.since,
            outage_at=outage_at if facts.kind in _KINDS_THAT_STOP_DEPLOYMENTS else facts.outage_at,
            escalated_at=escalated_at,
            group=group,
            facts=facts,
            describe=_describe,
            silence_parts=facts.silence_parts,
            notified_as=get_host_notification_key(facts, alert_key),
        )
        for facts in faults
    ]


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    members = select_facts(problems, HostFault)
    handler = _HANDLERS[members[0].kind]
    hosts = list({(facts.host.owner, facts.host.name): facts.host for facts in members}.values())
    listed_hosts = hosts[:MAX_LISTED_NAMES]
    listed_keys = {host.alert_key for host in listed_hosts}
    faults = [fault for fault in members if fault.host.alert_key in listed_keys]
    may_name_token = not reader.is_public and reader.only_token_id is None
    group = _HostGroup(listed_hosts, faults, len(hosts), may_name_token)
    text = handler.describe(problems[0].code, group)
    return replace(text, alert_key=handler.build_alert_key(group), since=problems[0].since)


def limit_host_alerts(alerts: Iterable[ActiveAlert]) -> list[ActiveAlert]:
    """Keep the most urgent alerts about hosts of each kind, and replace the others with one summary."""
    listed = list[ActiveAlert]()
    omitted = list[ActiveAlert]()
    omitted_count = 0
    counts = Counter[HostFaultKind]()
    for alert in alerts:
        facts = alert.roots[0].facts
        if isinstance(facts, _Remainder):
            omitted.append(alert)
            omitted_count += facts.count
        elif not isinstance(facts, HostFault):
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


def _build_outdated_key(group: _HostGroup) -> str:
    first = group.hosts[0]
    return first.alert_key if group.count == 1 else f"hosts with {first.problem_deployments[0].id.key}"


def _build_uncovered_names_key(group: _HostGroup) -> str:
    host_key = group.hosts[0].alert_key
    return f"{host_key} uncovered names" if group.faults[0].deployment else f"{host_key} own uncovered names"


def _build_text(code: str, group: _HostGroup, *names: str, reason: str = "", page: str) -> AlertText:
    """Return the text of a runbook entry, with the step that fits the group's hosts."""
    text = build_runbook_text(code, *names, reason=reason, page=page)
    steps = (*group.choose_steps(group.faults), *build_text_steps(get_runbook_entry(code).clears))
    return text.with_advice(text.reason, steps)


def _format_affected_names(group: _HostGroup) -> str:
    return format_names_for_title(list_affected_names(group.faults))


def _describe_risk(group: _HostGroup) -> str:
    """Say which names depend on the hosts that get no renewed certificates; empty if no name does."""
    outages = [fault for host in group.hosts for fault in list_host_faults(host) if _is_rejected_predecessor(fault)]
    sentences = [describe_failed_deployments(outages, group.count)[1]] if outages else []
    failing_names = set(list_affected_names(outages))
    names = format_truncated_name_list(name for name in list_affected_names(group.faults) if name not in failing_names)
    if names:
        sentences.append(f"Clients of {names} get errors once the installed certificates expire.")
    return " ".join(sentences)


def _is_rejected_predecessor(fault: HostFault) -> bool:
    """Return True if the host has an earlier version that is revoked, untrusted or expired."""
    deployment = fault.deployment
    if fault.kind is not HostFaultKind.OUTDATED or deployment is None:
        return False
    return deployment.is_rejected or deployment.is_expired_predecessor


def _describe_outdated(code: str, group: _HostGroup) -> AlertText:
    first = group.hosts[0]
    title, effect = describe_failed_deployments(group.faults, group.count)
    detail = append_probe_errors(effect, group.faults)
    steps = group.choose_steps(fault for fault in group.faults if first.refusal or not fault.service_faults)
    text = AlertText(title=title, page=_build_group_url(group, first.problem_deployments[0].title), runbook_key=code)
    fixes = format_service_faults(group.hosts, group.faults)
    return text.with_fixes(detail, fixes, steps) if fixes else text.with_advice(detail, steps)


def _describe_missing_chain(code: str, group: _HostGroup) -> AlertText:
    lines = format_service_faults(group.hosts, group.faults)
    page = _build_group_url(group, group.hosts[0].deployments_without_chain[0].title)
    text = _build_text(code, group, _format_affected_names(group), _format_names(group), reason=lines, page=page)
    if all(reported.has_fix for fault in group.faults for reported in fault.service_faults):
        return text.with_fixes(get_runbook_entry(code).summary, lines)
    return text


def _describe_uncovered_names(code: str, group: _HostGroup) -> AlertText:
    names = format_truncated_name_list(list_affected_names(group.faults))
    reason = f"Clients of {names} get errors, because the site's certificate does not cover all names of the site."
    deployment = group.faults[0].deployment
    page = _build_group_url(group, deployment.title if deployment else "")
    return _build_text(code, group, _format_affected_names(group), _format_names(group), reason=reason, page=page)


def _get_first_deployment(group: _HostGroup) -> HostDeployment:
    return next(fault.deployment for fault in group.faults if fault.deployment is not None)


def _describe_deleted_certificate(code: str, group: _HostGroup) -> AlertText:
    deployment = _get_first_deployment(group)
    sentences = []
    if deployment.revoked:
        names_in_use = format_truncated_name_list(list_affected_names(group.faults))
        sentences.append(f"Clients of {names_in_use} get errors if they check revocation.")
    elif deployment.until:
        sentences.append(f"Clients get errors after the certificate's expiry on {format_utc_time(deployment.until)}.")
    if group.count > 1:
        sentences.append(f"Affected hosts: {_format_names(group)}.")
    page = _build_group_url(group, deployment.title)
    names = (group.hosts[0].name, _format_affected_names(group))
    text = _build_text(code, group, *names, reason=" ".join(sentences), page=page)
    return text if deployment.revoked else replace(text, deleted=deployment.id.key)


def _describe_stopped_deliveries(search_term: str, code: str, group: _HostGroup) -> AlertText:
    """Return the text for hosts that get no renewed certificates. `search_term` finds them on the Hosts page."""
    reason = _describe_risk(group)
    destination = group.hosts[0]
    if destination.delivering_host:
        reason = f"{reason} The agent on {destination.delivering_host} delivers to {destination.name}.".lstrip()
    return _build_text(code, group, _format_names(group), reason=reason, page=_build_group_url(group, search_term))


def _describe_duplicated(code: str, group: _HostGroup) -> AlertText:
    return _build_text(code, group, group.hosts[0].name, page=_build_group_url(group))


def _describe_cloned(code: str, group: _HostGroup) -> AlertText:
    (token_id,) = group.details
    return _build_text(code, group, _format_names(group), page=_build_group_url(group, token_id))


def _describe_manual_steps(code: str, group: _HostGroup) -> AlertText:
    lines = format_manual_steps(group.hosts)
    if code == FAILED_RELOAD_CODE:
        text = build_runbook_text(
            code, _format_affected_names(group), _format_names(group), page=_build_group_url(group)
        )
        return text.with_fixes(get_runbook_entry(code).summary, lines)
    text = build_runbook_text(code, _format_names(group), reason=lines, page=_build_group_url(group))
    if any(step.has_fix for host in group.hosts for step in host.manual_steps):
        return text.with_fixes(get_runbook_entry(code).summary, lines)
    return text


def _describe_automatic_sync(code: str, group: _HostGroup) -> AlertText:
    names = [_format_affected_names(group)] if group.faults[0].names else []
    reason = describe_automatic_sync_faults(group.faults)
    return _build_text(code, group, *names, _format_names(group), reason=reason, page=_build_group_url(group))


def _describe_crl(code: str, group: _HostGroup) -> AlertText:
    (issuer,) = group.details
    crl = next(crl for crl in group.hosts[0].expiring_crls if crl.issuer == issuer)
    reason = describe_crl_expiry(crl.expires_at, expired=crl.expired, host_count=group.count)
    page = _build_group_url(group) if group.count == 1 else "hosts"
    return build_runbook_text(code, issuer, _format_names(group), reason=reason, page=page)


def _describe_unverifiable(code: str, group: _HostGroup) -> AlertText:
    page = _build_group_url(group, _UNVERIFIED_SEARCH_TERM)
    reason = describe_unverified_reasons(group.hosts)
    return _build_text(code, group, _format_affected_names(group), _format_names(group), reason=reason, page=page)


_HANDLERS: Mapping[HostFaultKind, _KindHandler] = {
    HostFaultKind.OUTDATED: _KindHandler(
        build_alert_key=_build_outdated_key,
        describe=_describe_outdated,
    ),
    HostFaultKind.MISSING_CHAIN: _KindHandler(
        build_alert_key=lambda group: f"{group.hosts[0].alert_key} missing chain",
        describe=_describe_missing_chain,
    ),
    HostFaultKind.UNCOVERED_NAMES: _KindHandler(
        build_alert_key=_build_uncovered_names_key,
        describe=_describe_uncovered_names,
    ),
    HostFaultKind.DELETED: _KindHandler(
        build_alert_key=lambda group: f"{group.hosts[0].alert_key} {group.details[1]}",
        describe=_describe_deleted_certificate,
    ),
    HostFaultKind.REFUSED: _KindHandler(
        build_alert_key=lambda group: f"refused hosts {group.details[0]}",
        describe=partial(_describe_stopped_deliveries, REFUSED_SEARCH_TERM),
    ),
    HostFaultKind.OFFLINE: _KindHandler(
        build_alert_key=lambda _group: "silent hosts",
        describe=partial(_describe_stopped_deliveries, OFFLINE_SEARCH_TERM),
    ),
    HostFaultKind.DISCONNECTED: _KindHandler(
        build_alert_key=lambda _group: "disconnected hosts",
        describe=partial(_describe_stopped_deliveries, DISCONNECTED_SEARCH_TERM),
    ),
    HostFaultKind.UNREPORTED: _KindHandler(
        build_alert_key=lambda _group: "hosts with unreported certificates",
        describe=partial(_describe_stopped_deliveries, UNREPORTED_SEARCH_TERM),
    ),
    HostFaultKind.DUPLICATED: _KindHandler(
        build_alert_key=lambda group: f"{group.hosts[0].alert_key} twice",
        describe=_describe_duplicated,
    ),
    HostFaultKind.CLONED: _KindHandler(
        build_alert_key=lambda group: f"{group.hosts[0].alert_key} cloned",
        describe=_describe_cloned,
    ),
    HostFaultKind.MANUAL_STEPS: _KindHandler(
        build_alert_key=lambda group: f"{group.hosts[0].alert_key} undone",
        describe=_describe_manual_steps,
    ),
    **dict.fromkeys(
        AUTOMATIC_SYNC_CODES,
        _KindHandler(
            build_alert_key=lambda group: f"{group.hosts[0].alert_key} {group.faults[0].code}",
            describe=_describe_automatic_sync,
        ),
    ),
    HostFaultKind.CRL: _KindHandler(
        build_alert_key=lambda group: build_crl_alert_key(group.hosts[0].alert_key, group.details[0]),
        describe=_describe_crl,
    ),
    HostFaultKind.UNVERIFIABLE: _KindHandler(
        build_alert_key=lambda _group: "hosts that nobody sees",
        describe=_describe_unverifiable,
    ),
}
