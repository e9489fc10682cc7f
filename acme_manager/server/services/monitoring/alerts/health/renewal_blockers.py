"""Matches certificates with the problems that block renewals, and with the expiry dates that are no problem yet."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import attrs

from acme_manager.domain.alerts.forecast import (
    FORECAST_HORIZON_SECONDS,
    NEVER,
)
from acme_manager.domain.alerts.problem import ALREADY_BROKEN, Blockage, Problem
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.limits.ca_budget import ACCOUNT_BUCKET, get_pause_end
from acme_manager.domain.limits.ca_rate_limits import RenewalExemption
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.monitoring.alerts.health.blockages import BlockageIndex
from acme_manager.server.services.monitoring.alerts.system import (
    SystemAlertContext,
)
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow
from acme_manager.server.services.state.token_index import TokenIndex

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
    _of_issuers: Mapping[str, BlockerDeadlines]  # the expiry times of the dependencies of each issuer
    issuers_without_fallback: Collection[str]  # no healthy fallback CA
    pauses: Mapping[str, float]  # until when each issuer accepts no renewals
    _tokens: TokenIndex
    _horizon: float = attrs.field(eq=False)
    owners_with_expiring_tokens: Collection[str]
    _blockages: BlockageIndex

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
        without_fallback = [name for name in context.settings.issuers if not has_healthy_fallback_ca(context, name)]
        paused_until_by_issuer = {
            name: get_pause_end(budgets.get_ledger(name), ACCOUNT_BUCKET, at)
            for name in without_fallback
            if budgets.get_limits(name).renewals_exempt is not RenewalExemption.ALL
        }
        deadlines = _list_expiry_times(context, without_fallback)

        def will_stop_renewals(blockage: Blockage) -> bool:
            if blockage.issuer and blockage.profile is None and blockage.issuer not in without_fallback:
                return False
            return blockage.is_forecast

        return cls(
            context=context,
            fetches=fetches,
            of_issuers={name: deadlines[""] | deadlines.get(name, {}) for name in context.settings.issuers},
            issuers_without_fallback=without_fallback,
            pauses={name: until.timestamp() for name, until in paused_until_by_issuer.items() if until > at},
            tokens=tokens,
            horizon=horizon,
            owners_with_expiring_tokens=tokens.list_owners_with_final_expiry_before(horizon),
            blockages=BlockageIndex.collect(problems, context, will_stop_renewals),
        )

    @property
    def has_shared_blockers(self) -> bool:
        """Whether anything other than a token can block a certificate within the forecast's horizon."""
        deadlines = [until for blockers in self._of_issuers.values() for until in blockers.values()]
        deadlines += [blockage.works_until for _, blockage in self._blockages]
        return bool(self.pauses) or any(until < self._horizon for until in deadlines)

    def find_deadlines(self, row: CatalogueRow) -> BlockerDeadlines:
        """Return the blockers of a renewal. A missing issuer is not a blocker, but a condition."""
        certificate = row.certificate
        issuer = certificate.next_issuer
        blockers = self._of_issuers.get(issuer)
        if blockers is None:
            return {}
        for key, blockage in self._blockages.iter_matches(certificate, issuer):
            blockers = {**blockers, key: min(blockage.works_until, blockers.get(key, NEVER))}
        if self.pauses.get(issuer, 0.0) >= row.expires:
            blockers = {**blockers, f"{RATE_LIMIT_ALERT_PREFIX}{issuer}": ALREADY_BROKEN}
        return blockers

    def find_expiring_tokens(self, certificate: Certificate) -> Mapping[str, float]:
        """Return the final expiry, if it is soon, of the tokens with which programs last downloaded a certificate."""
        if certificate.owner not in self.owners_with_expiring_tokens or certificate.next_issuer not in self._of_issuers:
            return {}
        fetches = reversed(self.fetches.latest_fetches(certificate.id))
        latest = {(fetch.address, fetch.program_name): fetch.token_id for fetch in fetches if not fetch.is_manual}
        expiries = {
            token_id: self._tokens.get_final_expiry(certificate.owner, token_id) for token_id in latest.values()
        }
        return {
            token_id: expiry for token_id, expiry in expiries.items() if expiry is not None and expiry < self._horizon
        }


def _list_expiry_times(context: SystemAlertContext, issuers: Iterable[str]) -> dict[str, dict[str, float]]:
    """Return when the dependencies of each issuer expire. An empty name stands for all issuers."""
    times = context.dependencies.expiry_times
    dependencies = {name: [f"{EXPIRY_ALERT_PREFIX}issuer.{name}.ca_bundle"] for name in issuers}
    dependencies[""] = list(EXPIRING_DEPENDENCIES)
    return {name: {key: times[key] for key in keys if key in times} for name, keys in dependencies.items()}


def has_healthy_fallback_ca(context: SystemAlertContext, issuer: str) -> bool:
    """Return whether another CA takes over if one can't be used."""
    findings = map(context.issuer_findings.get, context.settings.issuers[issuer].fallback)
    return any(finding is not None and finding.ok for finding in findings)
