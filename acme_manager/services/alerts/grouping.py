"""Groups the alerts of certificates and hosts by cause, because a thousand failures may need one fix. Does no I/O."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from urllib.parse import urlencode

import msgspec

from acme_manager.domain.alerts import Trouble
from acme_manager.domain.certificate import Certificate, CertificateId, is_own
from acme_manager.domain.condition import Code, Condition, Tone
from acme_manager.domain.forecast import NOTHING, Forecast
from acme_manager.domain.host_report import advice_on
from acme_manager.domain.names import zone_of
from acme_manager.domain.request import listed
from acme_manager.domain.runbook_alerts import known_trouble
from acme_manager.domain.times import parse_time
from acme_manager.domain.titles import title_of
from acme_manager.services.alerts.crl_expiry import crl_troubles
from acme_manager.services.catalogue.hosts import Host, HostCertificate
from acme_manager.services.catalogue.views import CatalogueEntry, Overview
from acme_manager.services.discovery.inventory import News

# Causes that have nothing to do with the certificate itself.
_ELSEWHERE = frozenset(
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
_OF_ZONES = frozenset({"unknown_zone", "dns", "caa"})
OF_HOSTS = frozenset({Code.NOT_SERVED, Code.OLD_SERVED, Code.NOT_INSTALLED})
_NUMBER = re.compile(r"\d+")


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate with a problem, or a failed request that has left no certificate."""

    id: CertificateId
    kept: bool
    about: Certificate  # has no names if the request did not record them
    condition: Condition

    @property
    def domain(self) -> str:
        """The first name, if known."""
        return self.about.domain or self.id.domain

    @property
    def title(self) -> str:
        """The title on pages."""
        return title_of(self.about) or title_of(self.id)

    @property
    def expired(self) -> datetime | None:
        """The expiry time, if the certificate has expired."""
        return parse_time(self.about.expires) if self.condition.code is Code.EXPIRED else None

    @property
    def issuer(self) -> str:
        """The issuer that renews the certificate, or was to issue it."""
        return self.about.next_issuer or self.id.issuer

    @property
    def cause(self) -> tuple[str, ...]:
        """The grouping key of the cause. An issuer's refusals are distinguished by their error messages."""
        condition = self.condition
        issuer = self.issuer
        if condition.cause in _OF_ZONES:
            return condition.cause, zone_of(self.domain)
        names = (self.id.domain, self.about.domain, self.id.name, *self.about.san.split(","))
        reason = without_names(condition.error or condition.sentence, names)
        return at_issuer(condition, issuer) or (condition.cause or condition.code, issuer, reason)


class CaseGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Problems with the same cause, the most urgent first. `cases` is never empty."""

    cases: Sequence[Case]

    @property
    def first(self) -> Case:
        """The case that represents the group."""
        return self.cases[0]

    @property
    def of_server(self) -> bool:
        """Whether the group is about a certificate of the server itself."""
        return is_own(self.first.about)

    @property
    def condition(self) -> Condition:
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
        return zone_of(self.first.domain) if self.condition.cause in _OF_ZONES else ""

    @property
    def retried(self) -> Sequence[Case]:
        """The cases that can be tried again as they are: renewals, and first requests."""
        return [case for case in self.cases if case.condition.next_try or case.condition.code is Code.REQUEST_FAILED]

    @property
    def kept(self) -> Sequence[Case]:
        """The cases that have a certificate."""
        return [case for case in self.cases if case.kept]

    @property
    def codes(self) -> Mapping[Code, int]:
        """How many cases are in which condition, the most urgent first."""
        return Counter(case.condition.code for case in self.cases)

    @property
    def issuer(self) -> str:
        """The issuer of all cases; empty if there are several."""
        issuers = {case.issuer for case in self.cases}
        return issuers.pop() if len(issuers) == 1 else ""


def grouped(overview: Overview) -> Sequence[CaseGroup]:
    """Group all problems in an overview, the most urgent group first; without those of hosts, see hosts.py."""
    cases = [case_of(entry) for entry in overview.wrong if entry.condition.code not in OF_HOSTS]
    cases += [
        Case(id=work.id, kept=False, about=work.about, condition=work.condition)
        for work in overview.requests
        if work.condition is not None
    ]
    return by_cause(cases)


def by_cause(cases: Iterable[Case]) -> Sequence[CaseGroup]:
    """Group problems by cause, the most urgent group first."""
    groups: dict[object, list[Case]] = {}
    for case in cases:
        groups.setdefault(case.cause, []).append(case)
    return sorted(
        (CaseGroup(cases=group_cases) for group_cases in groups.values()), key=lambda group: group.condition.urgency
    )


def case_of(one: CatalogueEntry) -> Case:
    """Return the case of a certificate with a problem."""
    return Case(id=one.id, kept=True, about=one.certificate, condition=one.condition)


def worst(tones: Iterable[Tone]) -> Tone:
    """Return the worst severity; GOOD if there are none."""
    return min(tones, key=lambda severity: severity.rank, default=Tone.GOOD)


def at_issuer(said: Condition, issuer: str) -> tuple[str, ...]:
    """Return the cause that all certificates of an issuer share; empty if it is not of that kind."""
    return (said.cause or said.code, issuer) if said.code is Code.NO_ISSUER or said.cause in _ELSEWHERE else ()


def without_names(sentence: str, names: Iterable[str]) -> str:
    """Replace names and numbers, so that sentences are equal if they differ in nothing else."""
    for name in sorted({name.strip().removeprefix("*.") for name in names} - {""}, key=len, reverse=True):
        sentence = sentence.replace(name, "…")
    return _NUMBER.sub("#", sentence)


# Search terms that find these hosts on the Hosts page.
SILENT = "silent"
UNSEEN = "not verified"
_SOURCES = 10
_REVIEW_DISCOVERED = "On the Discovery page, replace each with a managed certificate, or ignore it."
_REASONS = 3  # the Hosts page has all


def host_troubles(hosts: Sequence[Host], forecast: Forecast = NOTHING) -> list[Trouble]:
    """Return the alerts of these hosts, the most severe first, with the forecast time at which visitors are affected.

    There is one alert for each host, or for all hosts on which the same certificates are outdated.
    """
    outdated_groups = defaultdict[object, list[Host]](list)
    for host in hosts:
        if host.wrong and not host.silent:
            outdated_groups[tuple((certificate.id.key, certificate.use) for certificate in host.wrong)].append(host)
    alerts = [_behind(group, forecast) for group in outdated_groups.values()]
    alerts += [_deleted(host, certificate) for host in hosts for certificate in host.deleted if not host.silent]
    alerts += _silent([host for host in hosts if host.silent and host.has_ours], forecast)
    hosts_by_manual_steps = defaultdict[str, list[Host]](list)
    for host in hosts:
        if host.undone and not host.silent:
            hosts_by_manual_steps["; ".join(host.undone[:_REASONS])].append(host)
        if host.doubled:
            alerts.append(known_trouble(f"{host.trouble} twice", "twice", host.name, page=_page(host.name)))
    for reason, group in hosts_by_manual_steps.items():  # hosts with one configuration have the same mistakes
        names = listed(host.name for host in group)
        page = _page(group[0].name) if len(group) == 1 else "hosts"
        alerts.append(known_trouble(f"{group[0].trouble} undone", "undone", names, why=reason, page=page, cause=reason))
    alerts += crl_troubles(hosts)
    alerts += _blind([host for host in hosts if host.blind and not host.silent])
    return sorted(alerts, key=lambda alert: alert.tone.rank)


def _behind(hosts: Sequence[Host], forecast: Forecast) -> Trouble:
    first = hosts[0]
    is_single_host = len(hosts) == 1
    old_count = sum(certificate.shown_as.old for certificate in first.wrong)
    if old_count:
        verb = "serves" if is_single_host else "serve"
        subject = "an old certificate" if old_count == 1 else f"{old_count} old certificates"
    else:
        verb = "does not serve" if is_single_host else "do not serve"
        subject = "a certificate" if len(first.wrong) == 1 else f"{len(first.wrong)} certificates"
    names = listed(host.name for host in hosts)
    served_results = (certificate.installed.served for host in hosts for certificate in host.wrong)
    reasons = list(
        dict.fromkeys(served.why.rstrip(".") for served in served_results if served is not None and served.why)
    )
    certificates = listed(certificate.title for certificate in first.wrong)
    reported = f"The agent reports: {'; '.join(reasons[:_REASONS])}. " if reasons else ""
    return Trouble(
        key=first.trouble if is_single_host else f"hosts with {first.wrong[0].id.key}",
        tone=worst(certificate.tone for host in hosts for certificate in host.wrong),
        title=f"{names} {verb} {subject}",
        detail=f"Affected: {certificates}. {reported}{advice_on({certificate.use for certificate in first.wrong})}",
        by=forecast.by(host.trouble for host in hosts),
        page=_page(first.name if is_single_host else first.wrong[0].title),
        cause=" ".join(f"{certificate.use} {certificate.id.key}" for certificate in first.wrong),
        runbook_key=first.wrong[0].use.value,
    )


def _deleted(host: Host, one: HostCertificate) -> Trouble:
    return known_trouble(
        f"{host.trouble} {one.id.key}",
        "deleted",
        host.name,
        one.title,
        tone=one.tone,
        by=one.until,
        page=_page(host.name),
        cause=f"deleted {one.id.key}",
        deleted=one.id.key,
    )


def _silent(hosts: Sequence[Host], forecast: Forecast) -> Iterator[Trouble]:
    if hosts:
        since = min(host.reported for host in hosts)
        deadline = forecast.by(host.trouble for host in hosts)
        names = listed(host.name for host in hosts)
        yield known_trouble("silent hosts", "silent", names, since=since, by=deadline, page=_page(SILENT))


def _blind(hosts: Sequence[Host]) -> Iterator[Trouble]:
    if hosts:
        page = _page(hosts[0].name if len(hosts) == 1 else UNSEEN)
        yield known_trouble("hosts that nobody sees", "unseen", listed(host.name for host in hosts), page=page)


def strangers(news: News, now: datetime) -> Iterator[Trouble]:
    """Yield alerts for newly discovered, expiring, and expired but still served certificates: at most one of each.

    An alert covers one day or one week. So later discoveries cause a new notification, and the end of a period is not
    reported as a resolution.
    """
    timestamp = now.timestamp()
    today = now.replace(hour=0, minute=0, second=0, microsecond=0)
    expiring = [discovered for discovered in news.ending if discovered.about.ends > timestamp]
    expired = [discovered for discovered in news.ending if discovered.about.ends <= timestamp and discovered.served]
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
                where = f"{discovered.names[0]}{separator}{listed(discovered.served)}"
                sources[f"{discovered.about.by} on {seen:%-d %b}"].append(where)
            # Sources with few certificates come first, so that a flood from one source can't hide them.
            listed_sources = sorted(sources.items(), key=lambda item: len(item[1]))[:_SOURCES]
            yield Trouble(
                key=f"{key} {day:%Y-%m-%d}",
                tone=Tone.WARN,
                title=(
                    f"{len(certificates):,} {title.format('certificate' if len(certificates) == 1 else 'certificates')}"
                ),
                detail=" ".join(
                    (*(f"Found by {by}: {listed(names)}." for by, names in listed_sources), _REVIEW_DISCOVERED)
                ),
                until=day + timedelta(days=days),
                page="findings",
            )


def _page(search: str) -> str:
    return f"hosts?{urlencode({'q': search})}"
