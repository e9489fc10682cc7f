"""Groups the alerts of certificates and hosts by cause, because a thousand failures may need one fix. Does no I/O."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from urllib.parse import urlencode

import msgspec

from acme_manager.domain.alerts import Alert
from acme_manager.domain.certificate import Certificate, CertificateId, is_server_certificate
from acme_manager.domain.condition import CertificateCondition, ConditionCode
from acme_manager.domain.forecast import EMPTY_FORECAST, OutageForecast
from acme_manager.domain.host_report import get_deployment_advice
from acme_manager.domain.names import guess_dns_zone
from acme_manager.domain.request import format_truncated_name_list
from acme_manager.domain.runbook_alerts import build_runbook_alert
from acme_manager.domain.severity import Severity
from acme_manager.domain.times import parse_go_time
from acme_manager.domain.titles import format_certificate_title
from acme_manager.services.alerts.crl_expiry import crl_expiry_alerts
from acme_manager.services.catalogue.hosts import HostDeployment, HostStatus
from acme_manager.services.catalogue.views import CatalogueEntry, DashboardOverview
from acme_manager.services.discovery.inventory import DiscoveryNotifications

# Causes that have nothing to do with the certificate itself.
_EXTERNAL_CAUSES = frozenset(
    {
        "rate_limit",
        "ca_unavailable",
        "private_ca",
        "timeout",
        "credentials",
        "account",
        "storage",
        "cluster",
        "internal",
    }
)
# Causes that are fixed once for a whole zone, regardless of the issuer.
_ZONE_CAUSES = frozenset({"unknown_zone", "dns", "caa"})
HOST_CONDITION_CODES = frozenset({ConditionCode.NOT_SERVED, ConditionCode.OLD_SERVED, ConditionCode.NOT_INSTALLED})
_NUMBER = re.compile(r"\d+")


class CertificateProblem(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate with a problem, or a failed request that has left no certificate."""

    id: CertificateId
    kept: bool
    about: Certificate  # has no names if the request did not record them
    condition: CertificateCondition

    @property
    def domain(self) -> str:
        """The first name, if known."""
        return self.about.domain or self.id.domain

    @property
    def title(self) -> str:
        """The title on pages."""
        return format_certificate_title(self.about) or format_certificate_title(self.id)

    @property
    def expired(self) -> datetime | None:
        """The expiry time, if the certificate has expired."""
        return parse_go_time(self.about.expires) if self.condition.code is ConditionCode.EXPIRED else None

    @property
    def issuer(self) -> str:
        """The issuer that renews the certificate, or was to issue it."""
        return self.about.next_issuer or self.id.issuer

    @property
    def cause(self) -> tuple[str, ...]:
        """The grouping key of the cause. An issuer's refusals are distinguished by their error messages."""
        condition = self.condition
        issuer = self.issuer
        if condition.cause in _ZONE_CAUSES:
            return condition.cause, guess_dns_zone(self.domain)
        names = (self.id.domain, self.about.domain, self.id.name, *self.about.san.split(","))
        reason = mask_names_and_numbers(condition.error or condition.sentence, names)
        return issuer_wide_cause(condition, issuer) or (condition.cause or condition.code, issuer, reason)


class CertificateProblemGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Problems with the same cause, the most urgent first. `cases` is never empty."""

    cases: Sequence[CertificateProblem]

    @property
    def first(self) -> CertificateProblem:
        """The case that represents the group."""
        return self.cases[0]

    @property
    def of_server(self) -> bool:
        """Whether the group is about a certificate of the server itself."""
        return is_server_certificate(self.first.about)

    @property
    def condition(self) -> CertificateCondition:
        """The condition of the first case."""
        return self.first.condition

    @property
    def count(self) -> int:
        """The number of cases."""
        return len(self.cases)

    @property
    def next_try(self) -> datetime | None:
        """The time of the earliest automatic retry."""
        return min((case.condition.next_try for case in self.cases if case.condition.next_try), default=None)

    @property
    def under_way(self) -> int:
        """The number of cases with an attempt in progress."""
        return sum(case.condition.under_way for case in self.cases)

    @property
    def zone(self) -> str:
        """The DNS zone that has the problem; empty if the cause is not a zone."""
        return guess_dns_zone(self.first.domain) if self.condition.cause in _ZONE_CAUSES else ""

    @property
    def retryable_cases(self) -> Sequence[CertificateProblem]:
        """The cases that can be tried again as they are: renewals, and first requests."""
        return [
            case
            for case in self.cases
            if case.condition.next_try or case.condition.code is ConditionCode.REQUEST_FAILED
        ]

    @property
    def kept(self) -> Sequence[CertificateProblem]:
        """The cases that have a certificate."""
        return [case for case in self.cases if case.kept]

    @property
    def codes(self) -> Mapping[ConditionCode, int]:
        """How many cases are in which condition, the most urgent first."""
        return Counter(case.condition.code for case in self.cases)

    @property
    def issuer(self) -> str:
        """The issuer of all cases; empty if there are several."""
        issuers = {case.issuer for case in self.cases}
        return issuers.pop() if len(issuers) == 1 else ""


def group_overview_problems(overview: DashboardOverview) -> Sequence[CertificateProblemGroup]:
    """Group all problems in an overview, the most urgent group first; without those of hosts, see hosts.py."""
    cases = [
        problem_from_catalogue_entry(entry)
        for entry in overview.wrong
        if entry.condition.code not in HOST_CONDITION_CODES
    ]
    cases += [
        CertificateProblem(id=work.id, kept=False, about=work.about, condition=work.condition)
        for work in overview.requests
        if work.condition is not None
    ]
    return group_problems_by_cause(cases)


def group_problems_by_cause(cases: Iterable[CertificateProblem]) -> Sequence[CertificateProblemGroup]:
    """Group problems by cause, the most urgent group first."""
    groups: dict[object, list[CertificateProblem]] = {}
    for case in cases:
        groups.setdefault(case.cause, []).append(case)
    return sorted(
        (CertificateProblemGroup(cases=group_cases) for group_cases in groups.values()),
        key=lambda group: group.condition.urgency,
    )


def problem_from_catalogue_entry(entry: CatalogueEntry) -> CertificateProblem:
    """Return the case of a certificate with a problem."""
    return CertificateProblem(id=entry.id, kept=True, about=entry.certificate, condition=entry.condition)


def worst_severity(severities: Iterable[Severity]) -> Severity:
    """Return the worst severity; GOOD if there are none."""
    return min(severities, key=lambda severity: severity.rank, default=Severity.GOOD)


def issuer_wide_cause(condition: CertificateCondition, issuer: str) -> tuple[str, ...]:
    """Return the cause that all certificates of an issuer share; empty if it is not of that kind."""
    return (
        (condition.cause or condition.code, issuer)
        if condition.code is ConditionCode.NO_ISSUER or condition.cause in _EXTERNAL_CAUSES
        else ()
    )


def mask_names_and_numbers(sentence: str, names: Iterable[str]) -> str:
    """Replace names and numbers, so that sentences are equal if they differ in nothing else."""
    for name in sorted({name.strip().removeprefix("*.") for name in names} - {""}, key=len, reverse=True):
        sentence = sentence.replace(name, "…")
    return _NUMBER.sub("#", sentence)


# Search terms that find these hosts on the Hosts page.
OFFLINE_SEARCH_TERM = "silent"
UNVERIFIED_SEARCH_TERM = "not verified"
_MAX_DISCOVERY_SOURCES = 10
_REVIEW_DISCOVERED = "On the Discovery page, replace each with a managed certificate, or ignore it."
_MAX_REASONS_PER_ALERT = 3  # the Hosts page has all


def compute_host_alerts(hosts: Sequence[HostStatus], forecast: OutageForecast = EMPTY_FORECAST) -> list[Alert]:
    """Return the alerts of these hosts, the most severe first, with the forecast time at which visitors are affected.

    There is one alert for each host, or for all hosts on which the same certificates are outdated.
    """
    outdated_groups = defaultdict[object, list[HostStatus]](list)
    for host in hosts:
        if host.wrong and not host.silent:
            outdated_groups[tuple((certificate.id.key, certificate.use) for certificate in host.wrong)].append(host)
    alerts = [_outdated_hosts_alert(group, forecast) for group in outdated_groups.values()]
    alerts += [
        _deleted_certificate_on_host_alert(host, certificate)
        for host in hosts
        for certificate in host.deleted
        if not host.silent
    ]
    alerts += _offline_host_alerts([host for host in hosts if host.silent and host.has_managed_certificates], forecast)
    hosts_by_manual_steps = defaultdict[str, list[HostStatus]](list)
    for host in hosts:
        if host.undone and not host.silent:
            hosts_by_manual_steps["; ".join(host.undone[:_MAX_REASONS_PER_ALERT])].append(host)
        if host.doubled:
            alerts.append(
                build_runbook_alert(f"{host.trouble} twice", "twice", host.name, page=_hosts_page_url(host.name))
            )
    for reason, group in hosts_by_manual_steps.items():  # hosts with one configuration have the same mistakes
        names = format_truncated_name_list(host.name for host in group)
        page = _hosts_page_url(group[0].name) if len(group) == 1 else "hosts"
        alerts.append(
            build_runbook_alert(f"{group[0].trouble} undone", "undone", names, reason=reason, page=page, cause=reason)
        )
    alerts += crl_expiry_alerts(hosts)
    alerts += _unverified_host_alerts([host for host in hosts if host.unverifiable_certificates and not host.silent])
    return sorted(alerts, key=lambda alert: alert.tone.rank)


def _outdated_hosts_alert(hosts: Sequence[HostStatus], forecast: OutageForecast) -> Alert:
    first = hosts[0]
    is_single_host = len(hosts) == 1
    old_count = sum(certificate.display_state.is_outdated for certificate in first.wrong)
    if old_count:
        verb = "serves" if is_single_host else "serve"
        subject = "an old certificate" if old_count == 1 else f"{old_count} old certificates"
    else:
        verb = "does not serve" if is_single_host else "do not serve"
        subject = "a certificate" if len(first.wrong) == 1 else f"{len(first.wrong)} certificates"
    names = format_truncated_name_list(host.name for host in hosts)
    served_results = (certificate.installed.served for host in hosts for certificate in host.wrong)
    reasons = list(
        dict.fromkeys(served.why.rstrip(".") for served in served_results if served is not None and served.why)
    )
    certificates = format_truncated_name_list(certificate.title for certificate in first.wrong)
    reported = f"The agent reports: {'; '.join(reasons[:_MAX_REASONS_PER_ALERT])}. " if reasons else ""
    return Alert(
        key=first.trouble if is_single_host else f"hosts with {first.wrong[0].id.key}",
        tone=worst_severity(certificate.tone for host in hosts for certificate in host.wrong),
        title=f"{names} {verb} {subject}",
        detail=(
            f"Affected: {certificates}. "
            f"{reported}{get_deployment_advice({certificate.use for certificate in first.wrong})}"
        ),
        by=forecast.find_first_outage_time(host.trouble for host in hosts),
        page=_hosts_page_url(first.name if is_single_host else first.wrong[0].title),
        cause=" ".join(f"{certificate.use} {certificate.id.key}" for certificate in first.wrong),
        runbook_key=first.wrong[0].use.value,
    )


def _deleted_certificate_on_host_alert(host: HostStatus, certificate: HostDeployment) -> Alert:
    return build_runbook_alert(
        f"{host.trouble} {certificate.id.key}",
        "deleted",
        host.name,
        certificate.title,
        severity=certificate.tone,
        by=certificate.until,
        page=_hosts_page_url(host.name),
        cause=f"deleted {certificate.id.key}",
        deleted=certificate.id.key,
    )


def _offline_host_alerts(hosts: Sequence[HostStatus], forecast: OutageForecast) -> Iterator[Alert]:
    if hosts:
        since = min(host.reported for host in hosts)
        deadline = forecast.find_first_outage_time(host.trouble for host in hosts)
        names = format_truncated_name_list(host.name for host in hosts)
        yield build_runbook_alert(
            "silent hosts", "silent", names, since=since, by=deadline, page=_hosts_page_url(OFFLINE_SEARCH_TERM)
        )


def _unverified_host_alerts(hosts: Sequence[HostStatus]) -> Iterator[Alert]:
    if hosts:
        page = _hosts_page_url(hosts[0].name if len(hosts) == 1 else UNVERIFIED_SEARCH_TERM)
        yield build_runbook_alert(
            "hosts that nobody sees", "unseen", format_truncated_name_list(host.name for host in hosts), page=page
        )


def discovered_certificate_alerts(news: DiscoveryNotifications, now: datetime) -> Iterator[Alert]:
    """Yield alerts for newly discovered, expiring, and expired but still served certificates: at most one of each.

    An alert covers one day or one week. So later discoveries cause a new notification, and the end of a period is not
    reported as a resolution.
    """
    timestamp = now.timestamp()
    today = now.replace(hour=0, minute=0, second=0, microsecond=0)
    expiring = [discovered for discovered in news.expiring if discovered.about.ends > timestamp]
    expired = [discovered for discovered in news.expiring if discovered.about.ends <= timestamp and discovered.served]
    for certificates, days, key, title in (  # the keys are stored with sent notifications, so they must not change
        (news.new, 1, "unknown {} for your domains since yesterday", "unmanaged {} discovered since yesterday"),
        (expiring, 7, "{} seen elsewhere will end soon", "discovered {} will expire soon"),
        (expired, 7, "expired {} still served elsewhere", "discovered {} expired but still being served"),
    ):
        if certificates:
            day = today - timedelta(days=today.weekday() if days > 1 else 0)
            sources = defaultdict[str, list[str]](list)
            for discovered in certificates:
                seen = datetime.fromtimestamp(discovered.about.seen, now.tzinfo)  # a scan may be weeks old
                separator = " at " if discovered.served else ""
                where = f"{discovered.names[0]}{separator}{format_truncated_name_list(discovered.served)}"
                sources[f"{discovered.about.by} on {seen:%-d %b}"].append(where)
            # Sources with few certificates come first, so that a flood from one source can't hide them.
            listed_sources = sorted(sources.items(), key=lambda item: len(item[1]))[:_MAX_DISCOVERY_SOURCES]
            yield Alert(
                key=f"{key} {day:%Y-%m-%d}",
                tone=Severity.WARN,
                title=(
                    f"{len(certificates):,} {title.format('certificate' if len(certificates) == 1 else 'certificates')}"
                ),
                detail=" ".join(
                    (
                        *(f"Found by {by}: {format_truncated_name_list(names)}." for by, names in listed_sources),
                        _REVIEW_DISCOVERED,
                    )
                ),
                until=day + timedelta(days=days),
                page="findings",
            )


def _hosts_page_url(search: str) -> str:
    return f"hosts?{urlencode({'q': search})}"
