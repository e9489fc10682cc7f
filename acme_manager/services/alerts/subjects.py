"""Finds the subjects of alerts, by which silences recognize a problem in any group (domain/alerts/silence.py)."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime

import attrs
from msgspec.structs import replace

from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.explanation import ISSUER_ALERT_PREFIX
from acme_manager.domain.alerts.forecast import OutageForecast
from acme_manager.domain.alerts.silence import AlertSubject, compute_subject_digest
from acme_manager.domain.certificates.identity import has_derived_uid
from acme_manager.domain.health.health import HealthLevel, evaluate_health
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.services.alerts import system
from acme_manager.services.alerts.alerts import LEADERLESS_ALERT_KEYS, AlertCollector, AlertSnapshot
from acme_manager.services.alerts.audience import AlertAudience
from acme_manager.services.alerts.certificate_alerts import (
    find_escalation_time,
    get_problem_kind,
    list_lesser_problem_kinds,
)
from acme_manager.services.alerts.grouping import CertificateProblem
from acme_manager.services.alerts.host_alerts import (
    OMITTED_HOSTS_ALERT_KEY,
    build_host_alert,
    get_notification_key,
    group_host_problems,
)
from acme_manager.services.alerts.renewal_blockers import RATE_LIMIT_ALERT_PREFIX
from acme_manager.services.alerts.unrestricted_cas import UNRESTRICTED_CA_ALERT_PREFIX
from acme_manager.services.catalogue.host_index import HostProblemGroup
from acme_manager.services.catalogue.host_problems import HostProblemKind
from acme_manager.services.catalogue.host_status import HostStatus
from acme_manager.util.concurrency import CooperativeIterator

_SUBJECT_KIND_BY_ALERT_PREFIX = {
    ISSUER_ALERT_PREFIX: ObjectKind.ISSUER,
    system.ACCOUNT_ALERT_PREFIX: ObjectKind.ISSUER,
    system.OTHER_CA_ALERT_PREFIX: ObjectKind.ISSUER,
    system.WINDOWS_ALERT_PREFIX: ObjectKind.ISSUER,
    RATE_LIMIT_ALERT_PREFIX: ObjectKind.ISSUER,
    UNRESTRICTED_CA_ALERT_PREFIX: ObjectKind.ISSUER,
    system.DNS_CREDENTIALS_ALERT_PREFIX: ObjectKind.DNS_CREDENTIALS,
}


def can_be_silenced(alert: Alert) -> bool:
    """Return False for a summary of other alerts, and for the alerts during which no silence can be stored."""
    return alert.key != OMITTED_HOSTS_ALERT_KEY and alert.key not in LEADERLESS_ALERT_KEYS


@attrs.frozen(eq=False, repr=False)
class SubjectIndex:
    """The subjects of one audience's alerts. Outside `by_alert_key`, an alert and its parts are the subjects."""

    forecast: OutageForecast
    by_alert_key: Mapping[str, Sequence[AlertSubject]]

    def get_subjects(self, alert: Alert) -> Sequence[AlertSubject]:
        """Return the subjects of an alert; none if the alert can't be silenced."""
        if not can_be_silenced(alert):
            return ()
        keys = (alert.key, *(f"{alert.key} {part}" for part in alert.parts))
        return self.by_alert_key.get(alert.key) or [
            replace(_build_subject(replace(alert, key=key), self.forecast), ref=_find_ref(alert)) for key in keys
        ]


def _find_ref(alert: Alert) -> Ref | None:
    """Return the issuer or the DNS credentials that an alert is about."""
    for prefix, kind in _SUBJECT_KIND_BY_ALERT_PREFIX.items():
        if alert.key.startswith(prefix):
            return Ref(kind=kind, name=alert.key.removeprefix(prefix))
    return None


async def index_viewer_subjects(
    collector: AlertCollector, forecast: OutageForecast, access: CertificateAccessFilter
) -> SubjectIndex:
    """Return the index for a viewer, who gets one alert for all hosts with the same problem."""
    by_alert_key = defaultdict[str, list[AlertSubject]](list)
    hosts = await collector.hosts.list_hosts_needing_attention(access)
    async for group in CooperativeIterator(group_host_problems(hosts)):
        subjects = by_alert_key[build_host_alert(group, forecast).key]
        async for host in CooperativeIterator(group.hosts):
            subjects.extend(_iter_host_subjects(host, group, forecast))
    by_alert_key.update(await _index_endpoint_subjects(collector, forecast, access))
    return SubjectIndex(forecast, by_alert_key)


async def index_receiver_subjects(
    collector: AlertCollector, snapshot: AlertSnapshot, audience: AlertAudience
) -> SubjectIndex:
    """Return the index for a receiver, which gets one alert for each host, and for each zone or CA."""
    by_alert_key = dict(await snapshot.compute_once(_index_single_host_subjects, collector))
    by_alert_key.update(await snapshot.compute_once(_index_all_endpoint_subjects, collector))
    async for group in CooperativeIterator(await collector.group_notified_certificates(snapshot, audience)):
        by_alert_key[group.alert_key] = await list_certificate_subjects(group.cases, snapshot.forecast)
    return SubjectIndex(snapshot.forecast, by_alert_key)


async def list_certificate_subjects(
    cases: Iterable[CertificateProblem], forecast: OutageForecast
) -> list[AlertSubject]:
    """Return the subjects of failing certificates. A renewal that fails with another error is the same subject."""
    subjects = []
    async for case in CooperativeIterator(cases):
        kind = get_problem_kind(case.condition)
        alert = Alert(
            key=_build_problem_key(kind, case),
            title=case.title,
            owner=case.id.owner,
            severity=case.condition.severity,
            by=forecast.find_first_outage_time((), [case.id.key]),
            worse=find_escalation_time(case, forecast.at),
        )
        lesser_keys = (_build_problem_key(lesser_kind, case) for lesser_kind in list_lesser_problem_kinds(kind))
        subjects.append(
            replace(_build_subject(alert, forecast), supersedes=tuple(map(compute_subject_digest, lesser_keys)))
        )
    return subjects


def _build_problem_key(kind: str, case: CertificateProblem) -> str:
    """Return a key that survives a rename, but no transfer or deletion. Silences of older releases have the ID."""
    if case.has_certificate and not has_derived_uid(case.about):
        return f"certificate problem {kind} {case.id.owner} {case.about.ref.uid}"
    return f"certificate problem {kind} {case.id.key}"


async def _index_all_endpoint_subjects(
    collector: AlertCollector, snapshot: AlertSnapshot
) -> Mapping[str, list[AlertSubject]]:
    return await _index_endpoint_subjects(collector, snapshot.forecast, ALL_CERTIFICATES)


async def _index_endpoint_subjects(
    collector: AlertCollector, forecast: OutageForecast, access: CertificateAccessFilter
) -> Mapping[str, list[AlertSubject]]:
    """Return a subject for each endpoint of each alert. A problem's start is left out, because a restart resets it."""
    now = datetime.fromtimestamp(forecast.at, UTC)
    by_alert_key = defaultdict[str, list[AlertSubject]](list)
    async for status in CooperativeIterator(await collector.endpoints.list_problem_statuses(access)):
        for alert_key in {reason.alert_key for reason in status.health.reasons}:
            health = evaluate_health((reason for reason in status.health.reasons if reason.alert_key == alert_key), now)
            alert = Alert(
                key=f"{alert_key} {status.endpoint.key}",
                title=status.endpoint.title,
                owner=status.endpoint.owner,
                severity=health.severity,
                by=now if health.level is HealthLevel.OUTAGE else health.outage_at,
            )
            by_alert_key[alert_key].append(_build_subject(alert, forecast))
    return by_alert_key


async def _index_single_host_subjects(
    collector: AlertCollector, snapshot: AlertSnapshot
) -> Mapping[str, list[AlertSubject]]:
    by_alert_key = defaultdict[str, list[AlertSubject]](list)
    async for host in CooperativeIterator(await collector.hosts.list_hosts_needing_attention(ALL_CERTIFICATES)):
        for group in group_host_problems([host]):
            key = get_notification_key(host, build_host_alert(group, snapshot.forecast))
            by_alert_key[key] += _iter_host_subjects(host, group, snapshot.forecast)
    return by_alert_key


def _iter_host_subjects(host: HostStatus, group: HostProblemGroup, forecast: OutageForecast) -> Iterator[AlertSubject]:
    alert = build_host_alert(replace(group, hosts=[host], count=1), forecast)
    details = [" ".join(group.subject)]
    if group.kind is HostProblemKind.OUTDATED:
        details = [deployment.id.key for deployment in host.problem_deployments]
    for detail in details:
        yield _build_subject(replace(alert, key=f"{host.alert_key} {group.kind.name} {detail}"), forecast)


def _build_subject(alert: Alert, forecast: OutageForecast) -> AlertSubject:
    return AlertSubject.from_alert(alert, datetime.fromtimestamp(forecast.at, UTC))
