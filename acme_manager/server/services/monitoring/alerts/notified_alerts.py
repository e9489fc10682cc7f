"""Selects the alerts that a receiver is notified of, under the keys of the notification history."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Collection, Container, Sequence
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.active_alert import MAX_LISTED_CONSEQUENCES, ActiveAlert
from acme_manager.domain.alerts.advice import add_commands
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.problem import Problem, select_facts
from acme_manager.domain.alerts.silence import Silence, find_covering_silence
from acme_manager.domain.alerts.visibility import OwnerFilter, Reader, can_see
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.domain.text.name_lists import MAX_LISTED_NAMES
from acme_manager.server.services.hosts.status.faults import HostFault
from acme_manager.server.services.monitoring.alerts.compatibility import list_notification_parts
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.alerts.rules.certificate_alerts import (
    format_group_title,
    get_certificate_group,
)

_MAX_TEXTS_PER_NOTIFICATION = 5
_MAX_CERTIFICATES_PER_NOTIFICATION = 50


class NotifiedAlerts(msgspec.Struct, frozen=True):
    """A receiver's alerts by key. The alerts with `silenced_keys` stay tracked, but are not sent.

    The alerts with `independent_keys` are sent even after a similar alert: each revocation or leak is a new incident.
    The alerts with `recovering_keys` are neither sent nor resolved.
    `next_outages` has each alert's earliest predicted outage that has not begun.
    """

    alerts: dict[str, Alert]
    silenced_keys: set[str]
    independent_keys: set[str]
    recovering_keys: set[str]
    next_outages: dict[str, datetime | None]


async def select_notified_alerts(
    problems: ProblemList,
    owner_filter: OwnerFilter | None,
    sent_keys: Container[str] = (),
    silences: Collection[Silence] = (),
    *,
    incidents: bool = False,
) -> NotifiedAlerts:
    """Return the alerts that need a person: of the owners that match `owner_filter`, or for administrators (None).

    A problem that was sent or silenced before its cause was known stays apart from the cause. So the problem is neither
    reported as resolved, nor sent again as part of the cause. If both become worse together, they share a notification,
    unless the receiver has opened separate `incidents` for them.
    An automatic endpoint stays with its cause while other endpoints keep the sent alert open. So does a deployment,
    if its stopped agent has the same notification key.
    """
    reader = Reader(owner_filter=owner_filter, is_receiver=True, is_admin=owner_filter is None)
    keys_of_roots = {
        problem.notification_key
        async for problem in CooperativeIterator(await problems.list_candidates(reader))
        if not problem.caused_by
    }

    def is_notified(problem: Problem) -> bool:
        awaits_retry = any(member.awaits_retry for member in (problem, *problems.list_causes(problem)))
        return problem.needs_person and (not awaits_retry or problem.notification_key in sent_keys)

    def stands_alone(problem: Problem) -> bool:
        is_automatic = isinstance(problem.facts, EndpointStatus) and problem.facts.endpoint.is_automatic
        is_key_of_others = is_automatic and problem.notification_key in keys_of_roots
        is_sent_with_agent = any(
            isinstance(cause.facts, HostFault)
            and cause.facts.is_agent_stopped
            and cause.notification_key == problem.notification_key
            for cause in problems.list_causes(problem)
        )
        if problem.notification_key in sent_keys and not is_key_of_others and not is_sent_with_agent:
            return True
        subjects = problems.iter_silence_subjects([replace(problem, caused_by="")]) if silences else ()
        return find_covering_silence(subjects, silences) is not None

    notified = NotifiedAlerts({}, set(), set(), set(), {})
    alerts_by_key = defaultdict[str, list[ActiveAlert]](list)
    async for alert in CooperativeIterator(await problems.build_alerts(reader, stands_alone)):
        if any(map(is_notified, alert.problems)):
            roots = list(filter(is_notified, alert.roots)) or alert.roots
            alerts_by_key[roots[0].notification_key].append(dataclasses.replace(alert, roots=roots))
        elif alert.roots[0].awaits_retry:
            notified.recovering_keys.add(alert.roots[0].notification_key)
    async for key, alerts in CooperativeIterator(alerts_by_key.items()):
        causes = {_identify_cause(alert, problems, incidents=incidents) for alert in alerts}
        notified.alerts[key] = _merge_alerts(key, alerts, cause=" ".join(sorted(causes)))
        members = (problem for alert in alerts for problem in alert.problems if is_notified(problem))
        if silences and find_covering_silence(problems.iter_silence_subjects(members), silences):
            notified.silenced_keys.add(key)
        if any(_needs_urgent_replacement(alert.roots[0]) for alert in alerts):
            notified.independent_keys.add(key)
        notified.next_outages[key] = _find_next_outage(alerts, problems.at)
    return notified


def _find_next_outage(alerts: Sequence[ActiveAlert], now: datetime) -> datetime | None:
    """Return the earliest future outage whose cause is not fixed. An outage in progress hides no later outage."""
    times = (problem.outage_at for alert in alerts for problem in alert.problems if not problem.awaits_retry)
    return min((time for time in times if time is not None and time > now), default=None)


def _identify_cause(alert: ActiveAlert, problems: ProblemList, *, incidents: bool) -> str:
    root = alert.roots[0] if incidents else problems.get_root(alert.roots[0])
    return alert.foreign_cause_digest or root.group_key


def _needs_urgent_replacement(problem: Problem) -> bool:
    if not isinstance(problem.facts, CertificateCase):
        return False
    condition = problem.facts.condition
    return condition.code in URGENT_REPLACEMENT_CODES or condition.needs_replacement


def _merge_alerts(key: str, alerts: Sequence[ActiveAlert], cause: str) -> Alert:
    """Return the most severe of the alerts with one notification key, extended by the texts of the other alerts."""
    alerts = sorted(alerts, key=lambda alert: alert.severity.rank)
    first, *others = alerts
    listed = alerts[:_MAX_TEXTS_PER_NOTIFICATION]
    paragraphs = [_format_text(first)]
    if others:
        paragraphs = [f"{_format_title(alert)}. {_format_text(alert)}" for alert in listed]
    if len(alerts) > len(listed):
        paragraphs.append(f"Further causes, not listed here: {len(alerts) - len(listed):,}.")
    paragraphs.append(_list_certificates(alerts))
    host_facts = _list_host_facts(key, alerts)
    summaries = [alert.summary for alert in alerts]
    return replace(
        first.summary,
        key=key,
        title=_format_merged_title(alerts),
        detail="\n\n".join(filter(None, paragraphs)),
        since=min((summary.since for summary in summaries if summary.since), default=None),
        by=min((summary.by for summary in summaries if summary.by), default=None),
        worse=max((summary.worse for summary in summaries if summary.worse), default=None),
        parts=_list_parts(alerts),
        outages=tuple(sorted({outage for facts in host_facts for outage in facts.outages})),
        fixes="",
        cause=cause,
    )


def _format_merged_title(alerts: Sequence[ActiveAlert]) -> str:
    """Return a title for all alerts of a notification, so that a further problem doesn't look like a repetition."""
    first, *others = alerts
    if not others:
        return _format_title(first)
    group = get_certificate_group(problem for alert in alerts for problem in alert.roots)
    if group is not None and _format_title(first) == first.summary.title:  # else the title has an outage or a cause
        reasons = {case.reason for alert in alerts for case in select_facts(alert.roots[:1], CertificateCase)}
        suffix = f", for {len(reasons):,} different reasons" if len(reasons) > 1 else ""
        return format_group_title(group) + suffix
    noun = "problem" if len(others) == 1 else "problems"
    return f"{_format_title(first)}, and {len(others):,} more {noun}"


def _list_certificates(alerts: Sequence[ActiveAlert]) -> str:
    """Return a paragraph that names the failing certificates; empty if the text of a single alert names them all."""
    cases = select_facts((problem for alert in alerts for problem in alert.problems), CertificateCase)
    if len(cases) <= (MAX_LISTED_NAMES if len(alerts) == 1 else 1):
        return ""
    titles = ", ".join(case.title for case in cases[:_MAX_CERTIFICATES_PER_NOTIFICATION])
    if len(cases) > _MAX_CERTIFICATES_PER_NOTIFICATION:
        return f"The first {_MAX_CERTIFICATES_PER_NOTIFICATION} of {len(cases):,} affected certificates: {titles}."
    return f"All {len(cases)} affected certificates: {titles}."


def _list_parts(alerts: Sequence[ActiveAlert]) -> tuple[str, ...]:
    """Name the problems that share a notification key, including a root that is sent only for its consequences.

    A history without parts adopts the next parts without a notification.
    """
    roots = (problem for alert in alerts for problem in alert.roots)
    return tuple(part for problem in roots for part in list_notification_parts(problem))


def _list_host_facts(key: str, alerts: Sequence[ActiveAlert]) -> list[HostFault]:
    """Return the problems that share a host's key. The outages of other objects have their own keys or escalations."""
    problems = (problem for alert in alerts for problem in alert.problems if problem.notification_key == key)
    return select_facts(problems, HostFault)


def _restore_visible_cause(alert: ActiveAlert) -> ActiveAlert:
    """Return an alert as pages show it. An owner's notification history tracks only that owner's consequences."""
    if alert.foreign_cause is None or not can_see(alert.reader, alert.foreign_cause.subject):
        return alert
    first = dataclasses.replace(alert, consequences=(), foreign_cause=None)
    return dataclasses.replace(first, roots=[alert.foreign_cause], consequences=[first, *alert.consequences])


def _format_title(alert: ActiveAlert) -> str:
    """Return the title of a consequence's outage or else of the tracked problems, followed by a visible cause."""
    outages = (part for part in alert.consequences if part.outage_at is not None and part.outage_at <= alert.at)
    effect = next(outages, alert)
    cause = _restore_visible_cause(alert)
    if cause is effect or cause.foreign_cause:
        return effect.summary.title
    return f"{effect.summary.title}. Cause: {cause.summary.title}"


def _format_text(alert: ActiveAlert) -> str:
    alert = _restore_visible_cause(alert)
    text = add_commands(alert.summary.detail, alert.summary.steps)
    if alert.who_can_fix not in text:
        text = f"{text}\n\n{alert.who_can_fix}".strip()
    if not alert.consequences:
        return text
    lines = [f"- {consequence.summary.title}" for consequence in alert.consequences[:MAX_LISTED_CONSEQUENCES]]
    if len(alert.consequences) > len(lines):
        lines.append(f"- and {len(alert.consequences) - len(lines):,} more")
    return "\n".join([text, "", "Consequences:", *lines])
