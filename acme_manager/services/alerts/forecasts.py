"""Forecasts when visitors will see the first certificate error if no operator intervenes."""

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
    """Computes outage forecasts from this node's state."""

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
        """Return the forecast for these certificates, which must be all that `access` can see."""
        current_time = self.around.clock.now()
        unverified_count = 0
        now = current_time.timestamp()
        outages = _Outages(now + HORIZON)
        blockers = Obstacles.now(self.around, self.tokens, self.fetches, self.budgets)
        renewal_queues = Queues(self.budgets, blockers.alone, current_time)
        async for managed in Gently(kept):
            renewal_queues.add(managed)
            certificate = managed.certificate
            expires = managed.expires
            if not managed.seen:
                unverified_count += 1
            certificate_blockers = blockers.of(managed)
            if certificate.revoked_at or certificate_blockers is None or self._is_stuck(managed, now):
                outages.add(certificate.revoked_at / 1000 or expires, certificate.key)
                continue
            validity = life_of(certificate) if certificate_blockers else None
            if validity is not None:
                term = Term(expires, managed.due, validity.length.total_seconds())
                for blocker, works_until in certificate_blockers.items():
                    outages.add(term.lasts(works_until, now), certificate.key, blocker)
        if access != EVERYTHING and renewal_queues.counted:
            await renewal_queues.fill(await self.catalogue.kept(EVERYTHING))
        for outage in await renewal_queues.outages(access):
            outages.add(outage.at, outage.certificate, outage.obstacle)
        await self._look_at_hosts(access, current_time, outages)
        return Forecast.of(now, outages.first.values(), unverified_count)

    async def why(self, outage: Outage, known: Iterable[Trouble]) -> Trouble:
        """Return the alert that explains an outage and its remedy, preferably one of `active_alerts`."""
        if outage.crl_issuer:
            return explain_crl_outage(outage, known, self.around.clock.now())
        key = outage.obstacle
        existing = next((alert for alert in known if alert.key == key), None)
        if existing:
            return existing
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
        condition = (await self.catalogue.entry(CertificateId.from_key(outage.certificate))).condition
        page = of_certificate(CertificateId.from_key(outage.certificate))
        return Trouble(
            key=outage.certificate, tone=condition.tone, title=condition.sentence, detail=condition.advice, page=page
        )

    def _is_stuck(self, one: Kept, now: float) -> bool:
        """Return whether a certificate has expired, or its renewal is late, fails, or waits for a person."""
        certificate = one.certificate
        renewal_state = self.state.renewals.get(certificate.key)  # most have none
        if min(one.expires, one.late) <= now or (
            renewal_state is not None and renewal_state.of(certificate.fingerprint).error
        ):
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
        """Add an outage for each certificate that a host doesn't serve, or keeps serving despite a newer one."""
        for installed in host.report.certificates:
            key = installed.key(host.owner)
            served = installed.served
            outage_at = None
            alert_key = host_trouble(host.owner, host.report.host)
            certificate = self.state.certificates.get(key)
            served_expiry = served.end if served else None
            is_report_stale = host.reported(installed) < milliseconds(now - QUIET)
            if certificate is None:
                can_ignore = access.limited or (not is_report_stale and (requested_by(installed) or now) > now)
                if served and not can_ignore and shows_deleted(self.state, self.reports, host, installed):
                    outage_at = served_expiry or (None if served.ok else now)
                    alert_key = f"{alert_key} {key}"
            elif access.covers(certificate) and (validity := life_of(certificate)) is not None:
                facts = ConditionFacts(life=validity, plan=self.plans.readable_plan(certificate, now))
                use = self.reports.use_of(host, installed, certificate)
                if use is HostUse.NOT_SERVED:
                    outage_at = now
                elif use.old or self.reports.is_outdated(installed, certificate):
                    serial = (served.serial if served else "") or installed.serial
                    outage_at = served_expiry or _expiry(serial, certificate, facts)
                    if not (
                        is_report_stale
                        or facts.has_settled(now)
                        or (served_expiry is not None and served_expiry <= now)
                    ):
                        outage_at = None  # the current certificate is being deployed
                elif is_report_stale:
                    outage_at = validity.end
            if outage_at is not None:
                found.add(outage_at.timestamp(), key, alert_key, host.report.host)


def _expiry(serial: str, certificate: Certificate, facts: ConditionFacts) -> datetime:
    """Return when an older version of a certificate expires, as far as that is known."""
    for other in others_of(certificate):
        if other.serial == plain_serial(serial):
            return from_milliseconds(other.expires_at)
    return facts.predecessor_gone or datetime.min.replace(tzinfo=UTC)


class _Outages:
    """Keeps the earliest outage that each blocker, or each certificate, leads to."""

    def __init__(self, horizon: float) -> None:
        self._horizon = horizon
        self.first: dict[tuple[str, str], Outage] = {}

    def add(self, at: float, certificate: str, obstacle: str = "", host: str = "") -> None:
        key = obstacle, "" if obstacle else certificate
        earliest = self.first.get(key)
        if at < (self._horizon if earliest is None else earliest.at):
            self.first[key] = Outage(at=at, certificate=certificate, obstacle=obstacle, host=host)

    def keep(self, outage: Outage) -> None:
        """Record an outage that has a blocker, if it is that blocker's earliest."""
        key = outage.obstacle, ""
        earliest = self.first.get(key)
        if outage.at < (self._horizon if earliest is None else earliest.at):
            self.first[key] = outage


Ends = Mapping[str, float]
"""The time (Unix seconds) until which each prerequisite of certificates works, by alert key."""

BROKEN = -math.inf
# Prefixes of alert keys:
TOKEN = "token "  # noqa: S105 a key prefix
EXPIRY = "expiry "
ENDING = ("secret id", "expiry server certificate")
"""Dependencies that expire at a known time, even if no action is needed yet."""
_DNS = "dns "
_HOOK = "plugin "
_RENEWAL = "renewal"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Obstacles:
    """The conditions that block renewals and deliveries, now or from a known time. Create with `collect`."""

    around: Surroundings
    fetches: Fetches
    _of_issuers: Mapping[str, Ends]  # by issuer; includes blockers of all certificates
    alone: Collection[str]  # no healthy fallback CA
    _pauses: Mapping[str, float]  # until when each issuer accepts no orders
    _of_tokens: Mapping[str, Ends]  # by owner
    _of_choices: Mapping[tuple[str, str], str]  # alert keys, by profile or DNS provider

    @classmethod
    def now(cls, around: Surroundings, tokens: Tokens, fetches: Fetches, budgets: Budgets) -> Obstacles:
        """Collect the current blockers."""
        at = around.clock.now()
        global_blockers = _for_all(around)
        without_fallback = [name for name in around.settings.issuers if not _has_substitute(around, name)]
        paused_until_by_issuer = {name: paused_until(budgets.ledger(name), ACCOUNT, at) for name in without_fallback}
        issuer_blockers = {name: _of_issuer(around, name) for name in without_fallback}
        return cls(
            around=around,
            fetches=fetches,
            of_issuers={name: {**global_blockers, **issuer_blockers.get(name, {})} for name in around.settings.issuers},
            alone=without_fallback,
            pauses={name: until.timestamp() for name, until in paused_until_by_issuer.items() if until > at},
            of_tokens=_ending_tokens(tokens, at.timestamp()),
            of_choices=_refused(around),
        )

    def of(self, one: Kept) -> Ends | None:
        """Return the blockers of a certificate, or None if its issuer is not configured."""
        certificate = one.certificate
        issuer = one.certificate.next_issuer
        blockers = self._of_issuers.get(issuer)
        if blockers is None:
            return None
        if certificate.owner in self._of_tokens:
            blockers = {**blockers, **self._of_callers(certificate, self._of_tokens[certificate.owner])}
        if self._pauses.get(issuer, 0.0) >= one.expires:
            blockers = {**blockers, f"{LIMITS}{issuer}": BROKEN}
        if self._of_choices:
            refused = (self._of_choices.get(chosen) for chosen in self._choices(certificate))
            blockers = {**blockers, **dict.fromkeys(filter(None, refused), BROKEN)}
        return blockers

    def _choices(self, certificate: Certificate) -> Iterator[tuple[str, str]]:
        """Yield a certificate's lookup keys: (issuer, profile), then an empty string and the DNS provider."""
        config = self.around.settings.config
        issuer = certificate.next_issuer
        yield issuer, "" if certificate.moved_to else certificate.profile
        challenge = certificate.dns_challenge
        if not (challenge or certificate.http_challenge) and issuer in config.issuers:
            challenge = config.issuers[issuer].dns_challenge
        _, name = split_method(challenge)
        credentials = config.dns_credentials.get(name)
        yield "", name if credentials is None else credentials.provider

    def _of_callers(self, certificate: Certificate, tokens: Ends) -> Ends:
        """Return the subset of `tokens` with which clients last downloaded a certificate."""
        fetches = reversed(self.fetches.of(certificate.id))
        latest = {(fetch.address, fetch.program.partition("/")[0]): fetch.by for fetch in fetches}
        return {by: tokens[by] for by in latest.values() if by in tokens}


def _for_all(around: Surroundings) -> Ends:
    """Return the blockers of orders at every CA, or of deliveries to every host."""
    expiry_times = around.dependencies.ends
    now = around.clock.now()
    workers = [run for run in around.worker_runs.all() if run.worker == _RENEWAL and (run.error or run.late(now))]
    hooks = [part for part in _not_working(around) if part.startswith(_HOOK)]
    broken = [alert.key for alert in halting(around)]
    broken += [f"worker {run.worker}" for run in workers]
    broken += hooks
    return {part: expiry_times[part] for part in ENDING if part in expiry_times} | dict.fromkeys(broken, BROKEN)


def _of_issuer(around: Surroundings, name: str) -> Ends:
    """Return the blockers of orders at one CA."""
    deadlines = dict[str, float]()
    finding = around.issuer_findings.get(name)
    part = f"{EXPIRY}issuer.{name}.ca_bundle"
    if part in around.dependencies.ends:
        deadlines[part] = around.dependencies.ends[part]
    if finding is not None and not finding.ok:
        deadlines[f"issuer {name}"] = BROKEN
    return deadlines


def _has_substitute(around: Surroundings, name: str) -> bool:
    """Return whether another CA takes over if one can't be used."""
    findings = map(around.issuer_findings.get, around.settings.issuers[name].fallback)
    return any(finding is not None and finding.ok for finding in findings)


def _refused(around: Surroundings) -> Mapping[tuple[str, str], str]:
    """Return the alert key of each unusable profile and DNS provider, by `_profile_and_dns_provider_keys`."""
    alert_keys = {("", part.removeprefix(_DNS)): part for part in _not_working(around) if part.startswith(_DNS)}
    for name, finding in around.issuer_findings.all().items():
        alert_keys |= {(name, profile): f"account at {name}" for profile in finding.withdrawn}
    return alert_keys


def _not_working(around: Surroundings) -> Iterator[str]:
    return (part for part, error in around.dependencies.all().items() if error)


def _ending_tokens(tokens: Tokens, now: float) -> Mapping[str, Ends]:
    """Return the tokens that expire within the horizon and that their holders can't renew, by owner."""
    expiring = defaultdict[str, dict[str, float]](dict)
    for token in tokens.list():
        end = _last_end(token)
        if end < now + HORIZON:
            expiring[token.username][f"{TOKEN}{token.id}"] = end
    return expiring


def _last_end(token: Token) -> float:
    """Return when a token finally expires if its holder renews it for as long as allowed."""
    until: datetime = end_of(token.expires)
    if token.renewal is not None and token.renewal.until:
        until = max(until, end_of(token.renewal.until))
    return until.timestamp()


LIMITS = "limits of "
_KINDS = (LimitKind.ORDERS, LimitKind.DOMAIN)
_Renewals = Sequence[tuple[Term, Certificate]]


class Queues:
    """Simulates the renewals that count towards the CAs' rate limits, each waiting for those before it."""

    def __init__(self, budgets: Budgets, issuers: Collection[str], at: datetime) -> None:
        self._budgets = budgets
        self._at = at
        self._now = at.timestamp()
        limits = {name: budgets.limits(name) for name in issuers}
        self._limits = {
            name: issuer_limits for name, issuer_limits in limits.items() if any(map(issuer_limits.of, _KINDS))
        }
        self._kept = defaultdict[str, list[Kept]](list)

    @property
    def counted(self) -> bool:
        """Whether any renewal counts towards a rate limit."""
        return bool(self._kept)

    async def fill(self, kept: Iterable[Kept]) -> None:
        """Replace the certificates with those of all owners, because all owners share the limits."""
        self._kept.clear()
        async for managed in Gently(kept):
            self.add(managed)

    def add(self, one: Kept) -> None:
        """Add a certificate if its renewals count towards a rate limit."""
        certificate = one.certificate
        issuer = certificate.next_issuer
        limits = self._limits.get(issuer)
        if limits is None or (limits.renewals_exempt is not Exempt.NONE and certificate.actual_issuer == issuer):
            return  # with Exempt.ARI, too, as they are renewed in the window that the CA suggests
        if min(one.expires, one.late) > self._now:
            self._kept[issuer].append(one)

    async def outages(self, access: Access) -> Sequence[Outage]:
        """Return the first visible certificate that expires while it waits, for each limit."""
        outages = list[Outage | None]()
        for issuer, certificates in self._kept.items():
            resume_at = paused_until(self._budgets.ledger(issuer), ACCOUNT, self._at).timestamp()
            shortest = min(managed.expires - max(managed.due, resume_at) for managed in certificates)
            for kind in _KINDS:
                limit = self._limits[issuer].of(kind)
                if limit is None or has_room(len(certificates), shortest, limit):
                    continue
                renewals = await _renewals(certificates)
                for bucket, bucket_renewals in (await _by_bucket(kind, renewals)).items():
                    outages.append(await self._first(issuer, bucket, limit, bucket_renewals, resume_at, access))
        return [outage for outage in outages if outage is not None]

    async def _first(
        self, issuer: str, bucket: Bucket, limit: Limit, renewals: _Renewals, pause: float, access: Access
    ) -> Outage | None:
        refilled_at = self._budgets.ledger(issuer).get(bucket.key, self._at)
        refilled_at = refilled_at if refilled_at <= limit.latest(self._at) else self._at
        terms = [term for term, _ in renewals]
        end = self._now + HORIZON
        late_key = ""
        async for at, outage_at, index in Gently(order_times(terms, limit, refilled_at.timestamp(), pause)):
            if outage_at < end and access.covers(renewals[index][1]):
                end = outage_at
                late_key = renewals[index][1].key
            if at >= end:
                break
        return Outage(at=end, certificate=late_key, obstacle=f"{LIMITS}{issuer}") if late_key else None


async def _renewals(kept: Iterable[Kept]) -> _Renewals:
    return [
        (Term(managed.expires, managed.due, life.length.total_seconds()), managed.certificate)
        async for managed in Gently(kept)
        if (life := life_of(managed.certificate)) is not None
    ]


async def _by_bucket(kind: LimitKind, renewals: _Renewals) -> Mapping[Bucket, _Renewals]:
    if kind is LimitKind.ORDERS:
        return {ACCOUNT: renewals}
    by_bucket = defaultdict[Bucket, list[tuple[Term, Certificate]]](list)
    async for renewal in Gently(renewals):
        try:
            for bucket in bucket_of(kind, renewal[1].identifiers):
                by_bucket[bucket].append(renewal)
        except InvalidRequest:  # a record of another program, with names that can't be ordered
            continue
    return by_bucket
