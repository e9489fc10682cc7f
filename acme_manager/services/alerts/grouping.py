"""Problems grouped by cause, of certificates and of hosts: a thousand failures may need just one fix. Pure."""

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
# Causes that are mended once for a whole zone, whoever issues.
_OF_ZONES = frozenset({"unknown_zone", "dns", "caa"})
OF_HOSTS = frozenset({Code.NOT_SERVED, Code.OLD_SERVED, Code.NOT_INSTALLED})
_NUMBER = re.compile(r"\d+")


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate with a problem, or (`kept` is false) a failed request that has left no certificate."""

    id: CertificateId
    kept: bool
    about: Certificate  # without names if a request has not told them
    condition: Condition

    @property
    def domain(self) -> str:
        """Its first name, as far as that is known."""
        return self.about.domain or self.id.domain

    @property
    def title(self) -> str:
        """Its title on pages."""
        return title_of(self.about) or title_of(self.id)

    @property
    def expired(self) -> datetime | None:
        """When it has expired, if it has."""
        return parse_time(self.about.expires) if self.condition.code is Code.EXPIRED else None

    @property
    def issuer(self) -> str:
        """The one that renews it, or was to issue it."""
        return self.about.next_issuer or self.id.issuer

    @property
    def cause(self) -> tuple[str, ...]:
        """What has to be mended. What an issuer refuses for different reasons is told apart by its errors."""
        said, issuer = self.condition, self.issuer
        if said.cause in _OF_ZONES:
            return said.cause, zone_of(self.domain)
        names = (self.id.domain, self.about.domain, self.id.name, *self.about.san.split(","))
        reason = without_names(said.error or said.sentence, names)
        return at_issuer(said, issuer) or (said.cause or said.code, issuer, reason)


class CaseGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Cases with the same cause, the most urgent first. `cases` is never empty."""

    cases: Sequence[Case]

    @property
    def first(self) -> Case:
        """The case that is shown for all."""
        return self.cases[0]

    @property
    def of_server(self) -> bool:
        """Whether it is about a certificate of the server itself."""
        return is_own(self.first.about)

    @property
    def condition(self) -> Condition:
        """The condition of that case."""
        return self.first.condition

    @property
    def count(self) -> int:
        """The number of cases."""
        return len(self.cases)

    @property
    def next_try(self) -> datetime | None:
        """When the first of them is retried automatically."""
        return min((case.condition.next_try for case in self.cases if case.condition.next_try), default=None)

    @property
    def under_way(self) -> int:
        """The number of cases with an attempt in progress."""
        return sum(case.condition.under_way for case in self.cases)

    @property
    def zone(self) -> str:
        """The zone that has the problem; empty if something else has."""
        return zone_of(self.first.domain) if self.condition.cause in _OF_ZONES else ""

    @property
    def retried(self) -> Sequence[Case]:
        """The cases that can be tried again as they are: renewals, and first requests."""
        return [case for case in self.cases if case.condition.next_try or case.condition.code is Code.REQUEST_FAILED]

    @property
    def kept(self) -> Sequence[Case]:
        """The cases that are certificates."""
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
    cases = [case_of(one) for one in overview.wrong if one.condition.code not in OF_HOSTS]
    cases += [
        Case(id=work.id, kept=False, about=work.about, condition=work.condition)
        for work in overview.requests
        if work.condition is not None
    ]
    return by_cause(cases)


def by_cause(cases: Iterable[Case]) -> Sequence[CaseGroup]:
    """Group cases by what has to be mended, the most urgent group first."""
    groups: dict[object, list[Case]] = {}
    for case in cases:
        groups.setdefault(case.cause, []).append(case)
    return sorted((CaseGroup(cases=found) for found in groups.values()), key=lambda group: group.condition.urgency)


def case_of(one: CatalogueEntry) -> Case:
    """Return the case of a certificate with a problem."""
    return Case(id=one.id, kept=True, about=one.certificate, condition=one.condition)


def worst(tones: Iterable[Tone]) -> Tone:
    """Return the worst tone; good if there are none."""
    return min(tones, key=lambda tone: tone.rank, default=Tone.GOOD)


def at_issuer(said: Condition, issuer: str) -> tuple[str, ...]:
    """Return the cause that all certificates of an issuer share; empty if it is not of that kind."""
    return (said.cause or said.code, issuer) if said.code is Code.NO_ISSUER or said.cause in _ELSEWHERE else ()


def without_names(sentence: str, names: Iterable[str]) -> str:
    """Replace names and numbers, so that sentences are equal if they differ in nothing else."""
    for name in sorted({name.strip().removeprefix("*.") for name in names} - {""}, key=len, reverse=True):
        sentence = sentence.replace(name, "…")
    return _NUMBER.sub("#", sentence)


SILENT, UNSEEN = "silent", "not verified"  # find these hosts on their page
_SOURCES = 10
_REVIEW_DISCOVERED = "On the Discovery page, replace each with a managed certificate, or ignore it."
_REASONS = 3  # in one problem; their page has all


def host_troubles(hosts: Sequence[Host], forecast: Forecast = NOTHING) -> list[Trouble]:
    """Return the problems of these hosts, the worst first, with the time at which visitors notice by the forecast.

    There is one for each host, or for all that are behind with the same certificates.
    """
    behind = defaultdict[object, list[Host]](list)
    for host in hosts:
        if host.wrong and not host.silent:
            behind[tuple((one.id.key, one.use) for one in host.wrong)].append(host)
    found = [_behind(same, forecast) for same in behind.values()]
    found += [_deleted(host, one) for host in hosts for one in host.deleted if not host.silent]
    found += _silent([host for host in hosts if host.silent and host.has_ours], forecast)
    left = defaultdict[str, list[Host]](list)
    for host in hosts:
        if host.undone and not host.silent:
            left["; ".join(host.undone[:_REASONS])].append(host)
        if host.doubled:
            found.append(known_trouble(f"{host.trouble} twice", "twice", host.name, page=_page(host.name)))
    for why, same in left.items():  # hosts with one configuration have the same mistakes
        names, page = listed(host.name for host in same), _page(same[0].name) if len(same) == 1 else "hosts"
        found.append(known_trouble(f"{same[0].trouble} undone", "undone", names, why=why, page=page, cause=why))
    found += crl_troubles(hosts)
    found += _blind([host for host in hosts if host.blind and not host.silent])
    return sorted(found, key=lambda one: one.tone.rank)


def _behind(hosts: Sequence[Host], forecast: Forecast) -> Trouble:
    first, alone = hosts[0], len(hosts) == 1
    old = sum(one.shown_as.old for one in first.wrong)
    if old:
        does = "serves" if alone else "serve"
        what = "an old certificate" if old == 1 else f"{old} old certificates"
    else:
        does = "does not serve" if alone else "do not serve"
        what = "a certificate" if len(first.wrong) == 1 else f"{len(first.wrong)} certificates"
    names = listed(host.name for host in hosts)
    shown = (one.installed.served for host in hosts for one in host.wrong)
    reasons = list(dict.fromkeys(served.why.rstrip(".") for served in shown if served is not None and served.why))
    certificates = listed(one.title for one in first.wrong)
    reported = f"The agent reports: {'; '.join(reasons[:_REASONS])}. " if reasons else ""
    return Trouble(
        key=first.trouble if alone else f"hosts with {first.wrong[0].id.key}",
        tone=worst(one.tone for host in hosts for one in host.wrong),
        title=f"{names} {does} {what}",
        detail=f"Affected: {certificates}. {reported}{advice_on({one.use for one in first.wrong})}",
        by=forecast.by(one.trouble for one in hosts),
        page=_page(first.name if alone else first.wrong[0].title),
        cause=" ".join(f"{one.use} {one.id.key}" for one in first.wrong),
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
        since, by = min(host.reported for host in hosts), forecast.by(one.trouble for one in hosts)
        names = listed(host.name for host in hosts)
        yield known_trouble("silent hosts", "silent", names, since=since, by=by, page=_page(SILENT))


def _blind(hosts: Sequence[Host]) -> Iterator[Trouble]:
    if hosts:
        page = _page(hosts[0].name if len(hosts) == 1 else UNSEEN)
        yield known_trouble("hosts that nobody sees", "unseen", listed(host.name for host in hosts), page=page)


def strangers(news: News, now: datetime) -> Iterator[Trouble]:
    """Yield what is new about certificates of others, and what clients get of them, but not for long: one of each.

    Each day has its own, or each week: so people hear of what comes later, and nobody is told that a day is over.
    """
    at, today = now.timestamp(), now.replace(hour=0, minute=0, second=0, microsecond=0)
    expiring = [one for one in news.ending if one.about.ends > at]
    expired = [one for one in news.ending if one.about.ends <= at and one.served]
    for found, days, key, title in (  # the keys are stored with sent notifications, so they must not change
        (news.new, 1, "unknown {} for your domains since yesterday", "unmanaged {} discovered since yesterday"),
        (expiring, 7, "{} seen elsewhere will end soon", "discovered {} will expire soon"),
        (expired, 7, "expired {} still served elsewhere", "discovered {} expired but still being served"),
    ):
        if found:
            day = today - timedelta(days=today.weekday() if days > 1 else 0)
            sources = defaultdict[str, list[str]](list)
            for one in found:
                seen = datetime.fromtimestamp(one.about.seen, now.tzinfo)  # a scan may be weeks old
                where = f"{one.names[0]}{' at ' * bool(one.served)}{listed(one.served)}"
                sources[f"{one.about.by} on {seen:%-d %b}"].append(where)
            # Those with few come first: somebody's flood must not hide them.
            told = sorted(sources.items(), key=lambda it: len(it[1]))[:_SOURCES]
            yield Trouble(
                key=f"{key} {day:%Y-%m-%d}",
                tone=Tone.WARN,
                title=f"{len(found):,} {title.format('certificate' if len(found) == 1 else 'certificates')}",
                detail=" ".join((*(f"Found by {by}: {listed(names)}." for by, names in told), _REVIEW_DISCOVERED)),
                until=day + timedelta(days=days),
                page="findings",
            )


def _page(search: str) -> str:
    return f"hosts?{urlencode({'q': search})}"
