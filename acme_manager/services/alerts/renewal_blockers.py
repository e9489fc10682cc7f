"""Matches certificates with the problems that block renewals, and with the expiry dates that are no problem yet."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

import attrs

from acme_manager.dns.challenge import is_within_zone, split_challenge_type_and_provider
from acme_manager.domain.alerts.forecast import (
    FORECAST_HORIZON_SECONDS,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.limits.ca_budget import ACCOUNT_BUCKET, get_pause_end
from acme_manager.domain.limits.ca_rate_limits import RenewalExemption
from acme_manager.domain.problems.problem import ALREADY_BROKEN, Problem
from acme_manager.services.activity.fetches import CertificateFetchLog
from acme_manager.services.alerts.system import (
    ACCOUNT_ALERT_PREFIX,
    DNS_CREDENTIALS_ALERT_PREFIX,
    SystemAlertContext,
)
from acme_manager.services.catalogue.row import CatalogueRow
from acme_manager.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.services.state.token_index import TokenIndex

BlockerDeadlines = Mapping[str, float]
"""The time (Unix seconds) until which each prerequisite of certificates works, by alert key."""

# Prefixes of alert keys:
TOKEN_ALERT_PREFIX = "token "  # noqa: S105 a key prefix
EXPIRY_ALERT_PREFIX = "expiry "
RATE_LIMIT_ALERT_PREFIX = "limits of "
EXPIRING_DEPENDENCIES = ("secret id", "expiry server certificate")
"""Dependencies that expire at a known time, even if no action is needed yet."""


@attrs.frozen(kw_only=True, repr=False)
class RenewalBlockers:
    """The conditions that block renewals and deliveries, now or from a known time. Create with `collect`."""

    context: SystemAlertContext
    fetches: CertificateFetchLog
    _of_issuers: Mapping[str, BlockerDeadlines]  # by issuer; includes blockers of all certificates
    issuers_without_fallback: Collection[str]  # no healthy fallback CA
    pauses: Mapping[str, float]  # until when each issuer accepts no renewals
    _tokens: TokenIndex
    _horizon: float = attrs.field(eq=False)
    owners_with_expiring_tokens: Collection[str]
    _of_choices: Mapping[tuple[str, str], str]  # alert keys, by profile or DNS provider
    _failed_zones: Mapping[str, Collection[str]]  # by the name of DNS credentials; an empty zone means all zones

    @classmethod
    def collect(
        cls,
        problems: Iterable[Problem],
        context: SystemAlertContext,
        tokens: TokenIndex,
        fetches: CertificateFetchLog,
        budgets: CaRateLimitBudgets,
    ) -> RenewalBlockers:
        """Index the problems by what they block."""
        at = context.clock.now()
        horizon = at.timestamp() + FORECAST_HORIZON_SECONDS
        without_fallback = [name for name in context.settings.issuers if not _has_healthy_fallback_ca(context, name)]
        paused_until_by_issuer = {
            name: get_pause_end(budgets.get_ledger(name), ACCOUNT_BUCKET, at)
            for name in without_fallback
            if budgets.get_limits(name).renewals_exempt is not RenewalExemption.ALL
        }
        deadlines = _list_expiry_times(context, without_fallback)
        of_choices = dict[tuple[str, str], str]()
        failed_zones = dict[str, Collection[str]]()
        for problem in problems:
            for blockage in problem.blocks:
                if blockage.dns_credentials:
                    failed_zones[blockage.dns_credentials] = set(blockage.zones)
                elif blockage.dns_provider:
                    of_choices["", blockage.dns_provider] = problem.key
                elif blockage.profile is not None:
                    of_choices[blockage.issuer, blockage.profile] = problem.key
                elif blockage.issuer in deadlines:
                    deadlines[blockage.issuer][problem.key] = blockage.works_until
        return cls(
            context=context,
            fetches=fetches,
            of_issuers={name: deadlines[""] | deadlines.get(name, {}) for name in context.settings.issuers},
            issuers_without_fallback=without_fallback,
            pauses={name: until.timestamp() for name, until in paused_until_by_issuer.items() if until > at},
            tokens=tokens,
            horizon=horizon,
            owners_with_expiring_tokens=tokens.list_owners_with_final_expiry_before(horizon),
            of_choices=of_choices,
            failed_zones=failed_zones,
        )

    @property
    def has_shared_blockers(self) -> bool:
        """Whether anything other than a token can block a certificate within the forecast's horizon."""
        deadlines = (until for blockers in self._of_issuers.values() for until in blockers.values())
        return bool(self.pauses or self._of_choices or self._failed_zones) or any(
            until < self._horizon for until in deadlines
        )

    def find_deadlines(self, row: CatalogueRow) -> BlockerDeadlines:
        """Return the blockers of a certificate. A missing issuer is not a blocker, but a condition."""
        certificate = row.certificate
        issuer = certificate.next_issuer
        blockers = self._of_issuers.get(issuer)
        if blockers is None:
            return {}
        if certificate.owner in self.owners_with_expiring_tokens:
            blockers = {**blockers, **self._expiring_tokens_used_for(certificate)}
        if self.pauses.get(issuer, 0.0) >= row.expires:
            blockers = {**blockers, f"{RATE_LIMIT_ALERT_PREFIX}{issuer}": ALREADY_BROKEN}
        if self._of_choices:
            refused = (self._of_choices.get(chosen) for chosen in self._profile_and_dns_provider_keys(certificate))
            blockers = {**blockers, **dict.fromkeys(filter(None, refused), ALREADY_BROKEN)}
        if self._failed_zones:
            failed = iter_failed_credentials_keys(self.context, certificate, self._failed_zones)
            blockers = {**blockers, **dict.fromkeys(failed, ALREADY_BROKEN)}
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
        latest = {(fetch.address, fetch.program_name): fetch.by for fetch in fetches}
        expiries = {
            by: self._tokens.get_final_expiry(certificate.owner, by.removeprefix(TOKEN_ALERT_PREFIX))
            for by in latest.values()
        }
        return {by: expiry for by, expiry in expiries.items() if expiry is not None and expiry < self._horizon}


def iter_failed_credentials_keys(
    context: SystemAlertContext, certificate: Certificate, failed_zones: Mapping[str, Collection[str]]
) -> Iterator[str]:
    """Yield the alert keys of the failed DNS credentials that a certificate's renewal needs."""
    for record_name, writers in context.renewability.evaluate(certificate).writers.items():
        for name in writers[:1]:  # an order continues without the additional providers
            if any(not zone or is_within_zone(record_name, zone) for zone in failed_zones.get(name, ())):
                yield DNS_CREDENTIALS_ALERT_PREFIX + name


def _list_expiry_times(context: SystemAlertContext, issuers: Iterable[str]) -> dict[str, dict[str, float]]:
    """Return when the dependencies of each issuer expire. An empty name stands for all issuers."""
    times = context.dependencies.expiry_times
    dependencies = {name: [f"{EXPIRY_ALERT_PREFIX}issuer.{name}.ca_bundle"] for name in issuers}
    dependencies[""] = list(EXPIRING_DEPENDENCIES)
    return {name: {key: times[key] for key in keys if key in times} for name, keys in dependencies.items()}


def is_ca_expiry(alert_key: str, works_until: float) -> bool:
    """Return True if a deadline is the expiry of a CA certificate, the only warning of an issuer that has a date."""
    return alert_key.startswith(ACCOUNT_ALERT_PREFIX) and works_until != ALREADY_BROKEN


def _has_healthy_fallback_ca(context: SystemAlertContext, issuer: str) -> bool:
    """Return whether another CA takes over if one can't be used."""
    findings = map(context.issuer_findings.get, context.settings.issuers[issuer].fallback)
    return any(finding is not None and finding.ok for finding in findings)
