"""When visitors see the first error if nobody does anything."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime

import attrs

from acme_manager.dns.challenge import split_method
from acme_manager.domain.access import EVERYTHING, Access
from acme_manager.domain.alerts import Trouble
from acme_manager.domain.budget import ACCOUNT, Bucket, bucket_of, paused_until
from acme_manager.domain.bulk_operation import plain_serial
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.condition import ConditionFacts, Tone
from acme_manager.domain.forecast import HORIZON, Forecast, Kept, Outage, Term, has_room, order_times
from acme_manager.domain.host_report import HostUse
from acme_manager.domain.issued import others_of
from acme_manager.domain.rate_limits import Exempt, Limit, LimitKind
from acme_manager.domain.renewal_plan import life_of
from acme_manager.domain.runbook_alerts import known_trouble
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.domain.titles import address, of_certificate
from acme_manager.domain.token import Token, end_of
from acme_manager.errors import IN_FILE, InvalidRequest
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.activity.fetches import Fetches
from acme_manager.services.activity.host_reports import QUIET, HostReport, Reports
from acme_manager.services.alerts.crl_expiry import crl_outages, explain_crl_outage
from acme_manager.services.alerts.system import Surroundings, halting
from acme_manager.services.catalogue.catalogue import Catalogue
from acme_manager.services.catalogue.hosts import host_trouble, requested_by, shows_deleted
from acme_manager.services.limits.budgets import Budgets
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.state.state import State
from acme_manager.util.concurrency import Gently


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Forecasts:
    """Makes forecasts from what this node knows."""

    around: Surroundings
    state: State
    catalogue: Catalogue
    tokens: Tokens
    fetches: Fetches
    reports: Reports
    plans: Plans
    budgets: Budgets

    async def of(self, access: Access) -> Forecast:
        """Return the forecast for all visible certificates."""
        return await self.make(await self.catalogue.kept(access), access)

    async def make(self, kept: Iterable[Kept], access: Access = EVERYTHING) -> Forecast:
        """Return the forecast for these certificates: all that are visible."""
        at, unseen = self.around.clock.now(), 0
        now = at.timestamp()
        found = _Outages(now + HORIZON)
        there = Obstacles.now(self.around, self.tokens, self.fetches, self.budgets)
        queues = Queues(self.budgets, there.alone, at)
        async for one in Gently(kept):
            queues.add(one)
            certificate, expires = one.certificate, one.expires
            unseen += not one.seen
            obstacles = there.of(one)
            if certificate.revoked_at or obstacles is None or self._is_stuck(one, now):
                found.add(certificate.revoked_at / 1000 or expires, certificate.key)
                continue
            if obstacles and (life := life_of(certificate)) is not None:
                term = Term(expires, one.due, life.length.total_seconds())
                for obstacle, works in obstacles.items():
                    found.add(term.lasts(works, now), certificate.key, obstacle)
        if access != EVERYTHING and queues.counted:
            await queues.fill(await self.catalogue.kept(EVERYTHING))
        for outage in await queues.outages(access):
            found.add(outage.at, outage.certificate, outage.obstacle)
        await self._look_at_hosts(access, at, found)
        return Forecast.of(now, found.first.values(), unseen)

    async def why(self, outage: Outage, known: Iterable[Trouble]) -> Trouble:
        """Return what leads to an outage, and what helps; `known` are the problems that people see already."""
        if outage.crl_issuer:
            return explain_crl_outage(outage, known, self.around.clock.now())
        key = outage.obstacle
        if found := next((one for one in known if one.key == key), None):
            return found
        if outage.host:
            title = f"The agent on {outage.host} is offline, or a service on that host serves an old certificate"
            if self.state.certificates.get(outage.certificate) is None:
                title = f"{outage.host} serves a certificate that this server no longer has"
            return Trouble(key=key, tone=Tone.WARN, title=title, page=address("hosts", q=outage.host))
        if key in ENDING or key.startswith(EXPIRY):
            return known_trouble(key, key, key.removeprefix(EXPIRY), tone=Tone.GOOD)
        if key.startswith(TOKEN):
            title = "A token that downloads the certificate will expire"
            detail = "Rotate the token before it expires."
            return Trouble(key=key, tone=Tone.GOOD, title=title, detail=detail, page="tokens")
        if key.startswith(LIMITS):
            title = f"The rate limits of {key.removeprefix(LIMITS)} don't allow all certificates to be renewed in time"
            detail = f"Give the issuer a `fallback` CA, or higher `limits` if the CA allows them, {IN_FILE}."
            return Trouble(key=key, tone=Tone.WARN, title=title, detail=detail, page="issuers")
        if key:
            title = "This server can't renew the certificate at the moment"
            detail = "Contact your administrator, who can see the cause on the Overview page."
            return Trouble(key=key, tone=Tone.WARN, title=title, detail=detail)
        said = (await self.catalogue.entry(CertificateId.from_key(outage.certificate))).condition
        page = of_certificate(CertificateId.from_key(outage.certificate))
        return Trouble(key=outage.certificate, tone=said.tone, title=said.sentence, detail=said.advice, page=page)

    def _is_stuck(self, one: Kept, now: float) -> bool:
        """Return whether a certificate has expired, or its renewal is late, fails, or waits for a person."""
        certificate = one.certificate
        known = self.state.renewals.get(certificate.key)  # most have none
        if min(one.expires, one.late) <= now or (known is not None and known.of(certificate.fingerprint).error):
            return True
        return bool(self.state.open_operations and self.state.demands_on(certificate).held)

    async def _look_at_hosts(self, access: Access, now: datetime, found: _Outages) -> None:
        unavailable = self._issuers_without_new_crls()
        async for host in Gently(tuple(self.reports.all().values())):
            if access.owner not in {None, host.owner}:
                continue
            self._look_at_host(host, access, now, found)
            if not access.limited:
                for outage in crl_outages(host, now, unavailable):
                    found.keep(outage)

    def _issuers_without_new_crls(self) -> Collection[str]:
        """Return the issuers from which agents can't get a new CRL at the moment."""
        if any(halting(self.around)):
            return self.around.settings.issuers.keys()
        return {name for name, finding in self.around.issuer_findings.all().items() if not finding.ok}

    def _look_at_host(self, host: HostReport, access: Access, now: datetime, found: _Outages) -> None:
        """Find what a host goes on serving although there is a newer one, or doesn't serve at all."""
        for installed in host.report.certificates:
            key, served, at = installed.key(host.owner), installed.served, None
            trouble = host_trouble(host.owner, host.report.host)
            certificate, end = self.state.certificates.get(key), served.end if served else None
            silent = host.reported(installed) < milliseconds(now - QUIET)
            if certificate is None:
                fine = access.limited or (not silent and (requested_by(installed) or now) > now)
                if served and not fine and shows_deleted(self.state, self.reports, host, installed):
                    at, trouble = end or (None if served.ok else now), f"{trouble} {key}"
            elif access.covers(certificate) and (life := life_of(certificate)) is not None:
                facts = ConditionFacts(life=life, plan=self.plans.readable_plan(certificate, now))
                use = self.reports.use_of(host, installed, certificate)
                if use is HostUse.NOT_SERVED:
                    at = now
                elif use.old or self.reports.is_outdated(installed, certificate):
                    serial = (served.serial if served else "") or installed.serial
                    at = end or _expiry(serial, certificate, facts)
                    if not (silent or facts.has_settled(now) or (end is not None and end <= now)):
                        at = None  # the current one is on its way
                elif silent:
                    at = life.end
            if at is not None:
                found.add(at.timestamp(), key, trouble, host.report.host)


def _expiry(serial: str, certificate: Certificate, facts: ConditionFacts) -> datetime:
    """Return when an older version of a certificate expires, as far as that is known."""
    for one in others_of(certificate):
        if one.serial == plain_serial(serial):
            return from_milliseconds(one.expires_at)
    return facts.predecessor_gone or datetime.min.replace(tzinfo=UTC)


class _Outages:
    """Keeps the first outage that each obstacle, or each certificate, leads to."""

    def __init__(self, horizon: float) -> None:
        self._horizon = horizon
        self.first: dict[tuple[str, str], Outage] = {}

    def add(self, at: float, certificate: str, obstacle: str = "", host: str = "") -> None:
        key = obstacle, "" if obstacle else certificate
        known = self.first.get(key)
        if at < (self._horizon if known is None else known.at):
            self.first[key] = Outage(at=at, certificate=certificate, obstacle=obstacle, host=host)

    def keep(self, outage: Outage) -> None:
        """Add an outage that has an obstacle."""
        key = outage.obstacle, ""
        known = self.first.get(key)
        if outage.at < (self._horizon if known is None else known.at):
            self.first[key] = outage


Ends = Mapping[str, float]
"""Until when something works that certificates need (Unix seconds), by the key of the problem (Trouble.key)."""

BROKEN = -math.inf
TOKEN, EXPIRY = "token ", "expiry "  # how keys of problems begin
ENDING = ("secret id", "expiry server certificate")
"""What ends at a known time, although nobody has to do anything yet."""
_DNS, _HOOK, _RENEWAL = "dns ", "plugin ", "renewal"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Obstacles:
    """What is in the way of renewals and deliveries, or will be from a known time on. Make it with `now`."""

    around: Surroundings
    fetches: Fetches
    _of_issuers: Mapping[str, Ends]  # also what concerns all certificates
    alone: Collection[str]  # issuers without another one that takes over
    _pauses: Mapping[str, float]  # until when issuers want no orders
    _of_tokens: Mapping[str, Ends]  # by owner
    _of_choices: Mapping[tuple[str, str], str]  # keys of problems by what has been chosen for certificates

    @classmethod
    def now(cls, around: Surroundings, tokens: Tokens, fetches: Fetches, budgets: Budgets) -> Obstacles:
        """Look for all of them."""
        at, for_all = around.clock.now(), _for_all(around)
        alone = [name for name in around.settings.issuers if not _has_substitute(around, name)]
        pauses = {name: paused_until(budgets.ledger(name), ACCOUNT, at) for name in alone}
        own = {name: _of_issuer(around, name) for name in alone}
        return cls(
            around=around,
            fetches=fetches,
            of_issuers={name: {**for_all, **own.get(name, {})} for name in around.settings.issuers},
            alone=alone,
            pauses={name: until.timestamp() for name, until in pauses.items() if until > at},
            of_tokens=_ending_tokens(tokens, at.timestamp()),
            of_choices=_refused(around),
        )

    def of(self, one: Kept) -> Ends | None:
        """Return what is in the way of one certificate; None if its issuer is not configured."""
        certificate, issuer = one.certificate, one.certificate.next_issuer
        found = self._of_issuers.get(issuer)
        if found is None:
            return None
        if certificate.owner in self._of_tokens:
            found = {**found, **self._of_callers(certificate, self._of_tokens[certificate.owner])}
        if self._pauses.get(issuer, 0.0) >= one.expires:
            found = {**found, f"{LIMITS}{issuer}": BROKEN}
        if self._of_choices:
            refused = (self._of_choices.get(chosen) for chosen in self._choices(certificate))
            found = {**found, **dict.fromkeys(filter(None, refused), BROKEN)}
        return found

    def _choices(self, certificate: Certificate) -> Iterator[tuple[str, str]]:
        """Yield its profile at its issuer, and its DNS provider after an empty text."""
        config, issuer = self.around.settings.config, certificate.next_issuer
        yield issuer, "" if certificate.moved_to else certificate.profile
        challenge = certificate.dns_challenge
        if not (challenge or certificate.http_challenge) and issuer in config.issuers:
            challenge = config.issuers[issuer].dns_challenge
        _, name = split_method(challenge)
        credentials = config.dns_credentials.get(name)
        yield "", name if credentials is None else credentials.provider

    def _of_callers(self, certificate: Certificate, tokens: Ends) -> Ends:
        """Return those tokens with which programs have fetched a certificate last."""
        fetches = reversed(self.fetches.of(certificate.id))
        latest = {(fetch.address, fetch.program.partition("/")[0]): fetch.by for fetch in fetches}
        return {by: tokens[by] for by in latest.values() if by in tokens}


def _for_all(around: Surroundings) -> Ends:
    """Return what stops orders at every CA, or deliveries to every host."""
    ends, now = around.dependencies.ends, around.clock.now()
    workers = [one for one in around.worker_runs.all() if one.worker == _RENEWAL and (one.error or one.late(now))]
    hooks = [part for part in _not_working(around) if part.startswith(_HOOK)]
    broken = [*(one.key for one in halting(around)), *(f"worker {one.worker}" for one in workers), *hooks]
    return {part: ends[part] for part in ENDING if part in ends} | dict.fromkeys(broken, BROKEN)


def _of_issuer(around: Surroundings, name: str) -> Ends:
    """Return what stops orders at one CA."""
    ends, finding = dict[str, float](), around.issuer_findings.get(name)
    if (part := f"{EXPIRY}issuer.{name}.ca_bundle") in around.dependencies.ends:
        ends[part] = around.dependencies.ends[part]
    if finding is not None and not finding.ok:
        ends[f"issuer {name}"] = BROKEN
    return ends


def _has_substitute(around: Surroundings, name: str) -> bool:
    """Return whether another CA takes over if one can't be used."""
    findings = map(around.issuer_findings.get, around.settings.issuers[name].fallback)
    return any(one is not None and one.ok for one in findings)


def _refused(around: Surroundings) -> Mapping[tuple[str, str], str]:
    """Return which choices nothing can be ordered with any more, as `_choices` has them."""
    found = {("", part.removeprefix(_DNS)): part for part in _not_working(around) if part.startswith(_DNS)}
    for name, finding in around.issuer_findings.all().items():
        found |= {(name, profile): f"account at {name}" for profile in finding.withdrawn}
    return found


def _not_working(around: Surroundings) -> Iterator[str]:
    return (part for part, wrong in around.dependencies.all().items() if wrong)


def _ending_tokens(tokens: Tokens, now: float) -> Mapping[str, Ends]:
    """Return the tokens that end within the horizon, and can't be renewed by whoever uses them, by owner."""
    found = defaultdict[str, dict[str, float]](dict)
    for token in tokens.list():
        if (end := _last_end(token)) < now + HORIZON:
            found[token.username][f"{TOKEN}{token.id}"] = end
    return found


def _last_end(token: Token) -> float:
    """Return when nobody can use a token any more, if its holder renews it as long as that is allowed."""
    until: datetime = end_of(token.expires)
    if token.renewal is not None and token.renewal.until:
        until = max(until, end_of(token.renewal.until))
    return until.timestamp()


LIMITS = "limits of "  # how keys of problems begin
_KINDS = (LimitKind.ORDERS, LimitKind.DOMAIN)
_Renewals = Sequence[tuple[Term, Certificate]]


class Queues:
    """The renewals that count towards the limits of CAs: each waits for those before it."""

    def __init__(self, budgets: Budgets, issuers: Collection[str], at: datetime) -> None:
        self._budgets, self._at, self._now = budgets, at, at.timestamp()
        limits = {name: budgets.limits(name) for name in issuers}
        self._limits = {name: one for name, one in limits.items() if any(map(one.of, _KINDS))}
        self._kept = defaultdict[str, list[Kept]](list)

    @property
    def counted(self) -> bool:
        """Whether any renewal counts."""
        return bool(self._kept)

    async def fill(self, kept: Iterable[Kept]) -> None:
        """Take note of these certificates instead: those of all owners, who wait for each other."""
        self._kept.clear()
        async for one in Gently(kept):
            self.add(one)

    def add(self, one: Kept) -> None:
        """Take note of a certificate, if its renewals count."""
        certificate = one.certificate
        issuer = certificate.next_issuer
        limits = self._limits.get(issuer)
        if limits is None or (limits.renewals_exempt is not Exempt.NONE and certificate.actual_issuer == issuer):
            return  # with Exempt.ARI, too, as they are renewed in the window that the CA suggests
        if min(one.expires, one.late) > self._now:
            self._kept[issuer].append(one)

    async def outages(self, access: Access) -> Sequence[Outage]:
        """Return the first visible certificate that expires while it waits, for each limit."""
        found = list[Outage | None]()
        for issuer, kept in self._kept.items():
            pause = paused_until(self._budgets.ledger(issuer), ACCOUNT, self._at).timestamp()
            shortest = min(one.expires - max(one.due, pause) for one in kept)
            for kind in _KINDS:
                limit = self._limits[issuer].of(kind)
                if limit is None or has_room(len(kept), shortest, limit):
                    continue
                renewals = await _renewals(kept)
                for bucket, some in (await _by_bucket(kind, renewals)).items():
                    found.append(await self._first(issuer, bucket, limit, some, pause, access))
        return [one for one in found if one is not None]

    async def _first(
        self, issuer: str, bucket: Bucket, limit: Limit, renewals: _Renewals, pause: float, access: Access
    ) -> Outage | None:
        full = self._budgets.ledger(issuer).get(bucket.key, self._at)
        full = full if full <= limit.latest(self._at) else self._at
        terms = [term for term, _ in renewals]
        end, late = self._now + HORIZON, ""
        async for at, error, number in Gently(order_times(terms, limit, full.timestamp(), pause)):
            if error < end and access.covers(renewals[number][1]):
                end, late = error, renewals[number][1].key
            if at >= end:
                break
        return Outage(at=end, certificate=late, obstacle=f"{LIMITS}{issuer}") if late else None


async def _renewals(kept: Iterable[Kept]) -> _Renewals:
    return [
        (Term(one.expires, one.due, life.length.total_seconds()), one.certificate)
        async for one in Gently(kept)
        if (life := life_of(one.certificate)) is not None
    ]


async def _by_bucket(kind: LimitKind, renewals: _Renewals) -> Mapping[Bucket, _Renewals]:
    if kind is LimitKind.ORDERS:
        return {ACCOUNT: renewals}
    found = defaultdict[Bucket, list[tuple[Term, Certificate]]](list)
    async for one in Gently(renewals):
        try:
            for bucket in bucket_of(kind, one[1].identifiers):
                found[bucket].append(one)
        except InvalidRequest:  # a record of another program, with names that can't be ordered
            continue
    return found
