"""Forecasts when visitors will see the first certificate error if no operator intervenes."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.dns.challenge import split_challenge_type_and_provider
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import (
    FORECAST_HORIZON_SECONDS,
    CertificateRenewalCycle,
    ForecastCertificate,
    OutageForecast,
    PredictedOutage,
    can_renew_all_in_time,
    simulate_rate_limited_orders,
)
from acme_manager.domain.alerts.runbook_alerts import build_runbook_alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_host_page_url
from acme_manager.domain.limits.ca_budget import ACCOUNT_BUCKET, RateLimitBucket, get_pause_end, iter_buckets_for_names
from acme_manager.domain.limits.ca_rate_limits import RateLimitKind, RenewalExemption, TokenBucketLimit
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.errors import IN_CONFIG_FILE_HINT, InvalidRequest
from acme_manager.services.activity.fetches import CertificateFetchLog
from acme_manager.services.alerts.crl_expiry import explain_crl_outage
from acme_manager.services.alerts.system import SystemAlertContext, issuance_blocking_alerts
from acme_manager.services.catalogue.catalogue import CertificateCatalogue
from acme_manager.services.catalogue.host_status import parse_host_alert_owner
from acme_manager.services.catalogue.hosts import HostCatalogue
from acme_manager.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.services.state.state import ClusterState
from acme_manager.services.state.token_index import TokenIndex
from acme_manager.util.concurrency import CooperativeIterator


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OutageForecaster:
    """Computes outage forecasts from this node's state."""

    context: SystemAlertContext
    state: ClusterState
    catalogue: CertificateCatalogue
    fetches: CertificateFetchLog
    hosts: HostCatalogue
    budgets: CaRateLimitBudgets

    async def forecast_visible_certificates(self, access: CertificateAccessFilter) -> OutageForecast:
        """Return the forecast for all visible certificates."""
        return await self.forecast_certificates(await self.catalogue.list_forecast_inputs(access), access)

    async def forecast_certificates(
        self, certificates: Iterable[ForecastCertificate], access: CertificateAccessFilter = ALL_CERTIFICATES
    ) -> OutageForecast:
        """Return the forecast for these certificates, which must be all that `access` can see."""
        current_time = self.context.clock.now()
        unverified_count = 0
        unix_now = current_time.timestamp()
        outages = _EarliestOutageCollector(unix_now + FORECAST_HORIZON_SECONDS)
        blockers = RenewalBlockers.collect(self.context, self.state.token_index, self.fetches, self.budgets)
        renewal_queues = RateLimitedRenewalSimulator(self.budgets, blockers.issuers_without_fallback, current_time)
        async for managed in CooperativeIterator(certificates):
            renewal_queues.add_if_rate_limited(managed)
            certificate = managed.certificate
            expires = managed.expires
            if not managed.seen:
                unverified_count += 1
            certificate_blockers = blockers.blockers_for_certificate(managed)
            if certificate.revoked_at or certificate_blockers is None or self._is_renewal_stuck(managed, unix_now):
                outages.record_if_earliest(certificate.revoked_at / 1000 or expires, certificate.key)
                continue
            validity = get_validity_period(certificate) if certificate_blockers else None
            if validity is not None:
                term = CertificateRenewalCycle(expires, managed.due, validity.length.total_seconds())
                for blocker, works_until in certificate_blockers.items():
                    outages.record_if_earliest(term.predict_expiry(works_until, unix_now), certificate.key, blocker)
        if access != ALL_CERTIFICATES and renewal_queues.has_limited_renewals:
            await renewal_queues.replace_certificates(await self.catalogue.list_forecast_inputs(ALL_CERTIFICATES))
        for outage in await renewal_queues.predict_outages(access):
            outages.record_if_earliest(outage.at, outage.certificate, outage.obstacle)
        hosts = await self.hosts.get_index_for_forecast(access, self._issuers_without_new_crls())
        all_outages = [*outages.earliest.values(), *hosts.list_earliest_outages(unix_now)]
        forecast = OutageForecast.from_outages(unix_now, all_outages, unverified_count)
        return replace(forecast, find_host_outage=partial(hosts.find_outage_time, unix_now=unix_now))

    async def explain_outage(self, outage: PredictedOutage, active_alerts: Iterable[Alert]) -> Alert:
        """Return the alert that explains an outage and its remedy, preferably one of `active_alerts`."""
        if outage.crl_issuer:
            return explain_crl_outage(outage, active_alerts, self.context.clock.now())
        key = outage.obstacle
        existing = next((alert for alert in active_alerts if alert.key == key), None)
        if existing:
            return existing
        if outage.host:
            title = f"The agent on {outage.host} is offline, or a service on that host serves an old certificate"
            if self.state.certificates.get(outage.certificate) is None:
                title = f"{outage.host} serves a certificate that this server no longer has"
            page = build_host_page_url(parse_host_alert_owner(key), outage.host)
            return Alert(key=key, severity=Severity.WARN, title=title, page=page)
        if key in EXPIRING_DEPENDENCIES or key.startswith(EXPIRY_ALERT_PREFIX):
            return build_runbook_alert(key, key, key.removeprefix(EXPIRY_ALERT_PREFIX), severity=Severity.GOOD)
        if key.startswith(TOKEN_ALERT_PREFIX):
            title = "A token that downloads the certificate will expire"
            detail = "Rotate the token before it expires."
            return Alert(key=key, severity=Severity.GOOD, title=title, detail=detail, page="tokens")
        if key.startswith(RATE_LIMIT_ALERT_PREFIX):
            title = (
                f"The rate limits of {key.removeprefix(RATE_LIMIT_ALERT_PREFIX)} don't allow all certificates to be "
                "renewed in time"
            )
            detail = (
                f"Give the issuer a `fallback` CA, or higher `limits` if the CA allows them, {IN_CONFIG_FILE_HINT}."
            )
            return Alert(key=key, severity=Severity.WARN, title=title, detail=detail, page="issuers")
        if key:
            title = "This server can't renew the certificate at the moment"
            detail = "Contact your administrator, who can see the cause on the Overview page."
            return Alert(key=key, severity=Severity.WARN, title=title, detail=detail)
        condition = (await self.catalogue.get_entry(CertificateId.from_key(outage.certificate))).condition
        page = build_certificate_page_url(CertificateId.from_key(outage.certificate))
        return Alert(
            key=outage.certificate,
            severity=condition.severity,
            title=condition.sentence,
            detail=condition.advice,
            page=page,
        )

    def _is_renewal_stuck(self, managed: ForecastCertificate, unix_now: float) -> bool:
        """Return whether a certificate has expired, or its renewal is late, fails, or waits for a person."""
        certificate = managed.certificate
        renewal_state = self.state.renewals.get(certificate.key)  # most have none
        if min(managed.expires, managed.late) <= unix_now or (
            renewal_state is not None and renewal_state.for_fingerprint(certificate.fingerprint).error
        ):
            return True
        return bool(self.state.open_operations and self.state.bulk_requirements_for(certificate).hold_reason)

    def _issuers_without_new_crls(self) -> Collection[str]:
        """Return the issuers from which agents can't get a new CRL at the moment."""
        if any(issuance_blocking_alerts(self.context)):
            return self.context.settings.issuers.keys()
        return {name for name, finding in self.context.issuer_findings.all().items() if not finding.ok}


class _EarliestOutageCollector:
    """Keeps the earliest outage that each blocker, or each certificate, leads to."""

    def __init__(self, horizon: float) -> None:
        self._horizon = horizon
        self.earliest: dict[tuple[str, str], PredictedOutage] = {}

    def record_if_earliest(self, at: float, certificate: str, blocker: str = "", host: str = "") -> None:
        key = blocker, "" if blocker else certificate
        earliest = self.earliest.get(key)
        if at < (self._horizon if earliest is None else earliest.at):
            self.earliest[key] = PredictedOutage(at=at, certificate=certificate, obstacle=blocker, host=host)


BlockerDeadlines = Mapping[str, float]
"""The time (Unix seconds) until which each prerequisite of certificates works, by alert key."""

ALREADY_BROKEN = -math.inf
# Prefixes of alert keys:
TOKEN_ALERT_PREFIX = "token "  # noqa: S105 a key prefix
EXPIRY_ALERT_PREFIX = "expiry "
EXPIRING_DEPENDENCIES = ("secret id", "expiry server certificate")
"""Dependencies that expire at a known time, even if no action is needed yet."""
_DNS_PREFIX = "dns "
_PLUGIN_PREFIX = "plugin "
_RENEWAL_WORKER = "renewal"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewalBlockers:
    """The conditions that block renewals and deliveries, now or from a known time. Create with `collect`."""

    context: SystemAlertContext
    fetches: CertificateFetchLog
    _of_issuers: Mapping[str, BlockerDeadlines]  # by issuer; includes blockers of all certificates
    issuers_without_fallback: Collection[str]  # no healthy fallback CA
    _pauses: Mapping[str, float]  # until when each issuer accepts no orders
    _tokens: TokenIndex
    _horizon: float
    _owners_with_expiring_tokens: Collection[str]
    _of_choices: Mapping[tuple[str, str], str]  # alert keys, by profile or DNS provider

    @classmethod
    def collect(
        cls, context: SystemAlertContext, tokens: TokenIndex, fetches: CertificateFetchLog, budgets: CaRateLimitBudgets
    ) -> RenewalBlockers:
        """Collect the current blockers."""
        at = context.clock.now()
        horizon = at.timestamp() + FORECAST_HORIZON_SECONDS
        global_blockers = _find_global_blockers(context)
        without_fallback = [name for name in context.settings.issuers if not _has_healthy_fallback_ca(context, name)]
        paused_until_by_issuer = {
            name: get_pause_end(budgets.get_ledger(name), ACCOUNT_BUCKET, at) for name in without_fallback
        }
        issuer_blockers = {name: _find_issuer_blockers(context, name) for name in without_fallback}
        return cls(
            context=context,
            fetches=fetches,
            of_issuers={
                name: {**global_blockers, **issuer_blockers.get(name, {})} for name in context.settings.issuers
            },
            issuers_without_fallback=without_fallback,
            pauses={name: until.timestamp() for name, until in paused_until_by_issuer.items() if until > at},
            tokens=tokens,
            horizon=horizon,
            owners_with_expiring_tokens=tokens.list_owners_with_final_expiry_before(horizon),
            of_choices=_find_unusable_profiles_and_dns_providers(context),
        )

    def blockers_for_certificate(self, managed: ForecastCertificate) -> BlockerDeadlines | None:
        """Return the blockers of a certificate, or None if its issuer is not configured."""
        certificate = managed.certificate
        issuer = managed.certificate.next_issuer
        blockers = self._of_issuers.get(issuer)
        if blockers is None:
            return None
        if certificate.owner in self._owners_with_expiring_tokens:
            blockers = {**blockers, **self._expiring_tokens_used_for(certificate)}
        if self._pauses.get(issuer, 0.0) >= managed.expires:
            blockers = {**blockers, f"{RATE_LIMIT_ALERT_PREFIX}{issuer}": ALREADY_BROKEN}
        if self._of_choices:
            refused = (self._of_choices.get(chosen) for chosen in self._profile_and_dns_provider_keys(certificate))
            blockers = {**blockers, **dict.fromkeys(filter(None, refused), ALREADY_BROKEN)}
        return blockers

    def _profile_and_dns_provider_keys(self, certificate: Certificate) -> Iterator[tuple[str, str]]:
        """Yield a certificate's lookup keys: (issuer, profile), then an empty string and the DNS provider."""
        config = self.context.settings.config
        issuer = certificate.next_issuer
        yield issuer, "" if certificate.moved_to else certificate.profile
        challenge = certificate.dns_challenge
        if not (challenge or certificate.http_challenge) and issuer in config.issuers:
            challenge = config.issuers[issuer].dns_challenge
        _, name = split_challenge_type_and_provider(challenge)
        credentials = config.dns_credentials.get(name)
        yield "", name if credentials is None else credentials.provider

    def _expiring_tokens_used_for(self, certificate: Certificate) -> BlockerDeadlines:
        """Return the tokens with which clients last downloaded a certificate, if they finally expire soon."""
        fetches = reversed(self.fetches.latest_fetches(certificate.id))
        latest = {(fetch.address, fetch.program.partition("/")[0]): fetch.by for fetch in fetches}
        expiries = {
            by: self._tokens.get_final_expiry(certificate.owner, by.removeprefix(TOKEN_ALERT_PREFIX))
            for by in latest.values()
        }
        return {by: expiry for by, expiry in expiries.items() if expiry is not None and expiry < self._horizon}


def _find_global_blockers(context: SystemAlertContext) -> BlockerDeadlines:
    """Return the blockers of orders at every CA, or of deliveries to every host."""
    expiry_times = context.dependencies.expiry_times
    now = context.clock.now()
    workers = [
        run
        for run in context.worker_runs.latest_runs()
        if run.worker == _RENEWAL_WORKER and (run.error or run.is_overdue(now))
    ]
    hooks = [part for part in _failing_dependencies(context) if part.startswith(_PLUGIN_PREFIX)]
    broken = [alert.key for alert in issuance_blocking_alerts(context)]
    broken += [f"worker {run.worker}" for run in workers]
    broken += hooks
    return {part: expiry_times[part] for part in EXPIRING_DEPENDENCIES if part in expiry_times} | dict.fromkeys(
        broken, ALREADY_BROKEN
    )


def _find_issuer_blockers(context: SystemAlertContext, issuer: str) -> BlockerDeadlines:
    """Return the blockers of orders at one CA."""
    deadlines = dict[str, float]()
    finding = context.issuer_findings.get(issuer)
    part = f"{EXPIRY_ALERT_PREFIX}issuer.{issuer}.ca_bundle"
    if part in context.dependencies.expiry_times:
        deadlines[part] = context.dependencies.expiry_times[part]
    if finding is not None and not finding.ok:
        deadlines[f"issuer {issuer}"] = ALREADY_BROKEN
    return deadlines


def _has_healthy_fallback_ca(context: SystemAlertContext, issuer: str) -> bool:
    """Return whether another CA takes over if one can't be used."""
    findings = map(context.issuer_findings.get, context.settings.issuers[issuer].fallback)
    return any(finding is not None and finding.ok for finding in findings)


def _find_unusable_profiles_and_dns_providers(context: SystemAlertContext) -> Mapping[tuple[str, str], str]:
    """Return the alert key of each unusable profile and DNS provider, by `_profile_and_dns_provider_keys`."""
    alert_keys = {
        ("", part.removeprefix(_DNS_PREFIX)): part
        for part in _failing_dependencies(context)
        if part.startswith(_DNS_PREFIX)
    }
    for name, finding in context.issuer_findings.all().items():
        alert_keys |= {(name, profile): f"account at {name}" for profile in finding.withdrawn}
    return alert_keys


def _failing_dependencies(context: SystemAlertContext) -> Iterator[str]:
    return (part for part, error in context.dependencies.latest_results().items() if error)


RATE_LIMIT_ALERT_PREFIX = "limits of "
_LIMIT_KINDS = (RateLimitKind.ORDERS, RateLimitKind.DOMAIN)
_Renewals = Sequence[tuple[CertificateRenewalCycle, Certificate]]


class RateLimitedRenewalSimulator:
    """Simulates the renewals that count towards the CAs' rate limits, each waiting for those before it."""

    def __init__(self, budgets: CaRateLimitBudgets, issuers: Collection[str], at: datetime) -> None:
        self._budgets = budgets
        self._at = at
        self._unix_now = at.timestamp()
        limits = {name: budgets.get_limits(name) for name in issuers}
        self._limits = {
            name: issuer_limits
            for name, issuer_limits in limits.items()
            if any(map(issuer_limits.get_limit, _LIMIT_KINDS))
        }
        self._certificates_by_issuer = defaultdict[str, list[ForecastCertificate]](list)

    @property
    def has_limited_renewals(self) -> bool:
        """Whether any renewal counts towards a rate limit."""
        return bool(self._certificates_by_issuer)

    async def replace_certificates(self, certificates: Iterable[ForecastCertificate]) -> None:
        """Replace the certificates with those of all owners, because all owners share the limits."""
        self._certificates_by_issuer.clear()
        async for managed in CooperativeIterator(certificates):
            self.add_if_rate_limited(managed)

    def add_if_rate_limited(self, managed: ForecastCertificate) -> None:
        """Add a certificate if its renewals count towards a rate limit."""
        certificate = managed.certificate
        issuer = certificate.next_issuer
        limits = self._limits.get(issuer)
        if limits is None or (
            limits.renewals_exempt is not RenewalExemption.NONE and certificate.actual_issuer == issuer
        ):
            return  # with Exempt.ARI, too, as they are renewed in the window that the CA suggests
        if min(managed.expires, managed.late) > self._unix_now:
            self._certificates_by_issuer[issuer].append(managed)

    async def predict_outages(self, access: CertificateAccessFilter) -> Sequence[PredictedOutage]:
        """Return the first visible certificate that expires while it waits, for each limit."""
        outages = list[PredictedOutage | None]()
        for issuer, certificates in self._certificates_by_issuer.items():
            resume_at = get_pause_end(self._budgets.get_ledger(issuer), ACCOUNT_BUCKET, self._at).timestamp()
            shortest = min(managed.expires - max(managed.due, resume_at) for managed in certificates)
            for kind in _LIMIT_KINDS:
                limit = self._limits[issuer].get_limit(kind)
                if limit is None or can_renew_all_in_time(len(certificates), shortest, limit):
                    continue
                renewals = await _pair_with_renewal_terms(certificates)
                for bucket, bucket_renewals in (await _group_renewals_by_limit_bucket(kind, renewals)).items():
                    outages.append(
                        await self._predict_first_outage_in_bucket(
                            issuer, bucket, limit, bucket_renewals, resume_at, access
                        )
                    )
        return [outage for outage in outages if outage is not None]

    async def _predict_first_outage_in_bucket(
        self,
        issuer: str,
        bucket: RateLimitBucket,
        limit: TokenBucketLimit,
        renewals: _Renewals,
        resume_at: float,
        access: CertificateAccessFilter,
    ) -> PredictedOutage | None:
        refilled_at = self._budgets.get_ledger(issuer).get(bucket.key, self._at)
        refilled_at = refilled_at if refilled_at <= limit.compute_latest_plausible_full_time(self._at) else self._at
        terms = [term for term, _ in renewals]
        end = self._unix_now + FORECAST_HORIZON_SECONDS
        late_key = ""
        async for at, outage_at, index in CooperativeIterator(
            simulate_rate_limited_orders(terms, limit, refilled_at.timestamp(), resume_at)
        ):
            if outage_at < end and access.covers(renewals[index][1]):
                end = outage_at
                late_key = renewals[index][1].key
            if at >= end:
                break
        return (
            PredictedOutage(at=end, certificate=late_key, obstacle=f"{RATE_LIMIT_ALERT_PREFIX}{issuer}")
            if late_key
            else None
        )


async def _pair_with_renewal_terms(certificates: Iterable[ForecastCertificate]) -> _Renewals:
    return [
        (CertificateRenewalCycle(managed.expires, managed.due, life.length.total_seconds()), managed.certificate)
        async for managed in CooperativeIterator(certificates)
        if (life := get_validity_period(managed.certificate)) is not None
    ]


async def _group_renewals_by_limit_bucket(
    kind: RateLimitKind, renewals: _Renewals
) -> Mapping[RateLimitBucket, _Renewals]:
    if kind is RateLimitKind.ORDERS:
        return {ACCOUNT_BUCKET: renewals}
    by_bucket = defaultdict[RateLimitBucket, list[tuple[CertificateRenewalCycle, Certificate]]](list)
    async for renewal in CooperativeIterator(renewals):
        try:
            for bucket in iter_buckets_for_names(kind, renewal[1].identifiers):
                by_bucket[bucket].append(renewal)
        except InvalidRequest:  # a record of another program, with names that can't be ordered
            continue
    return by_bucket
