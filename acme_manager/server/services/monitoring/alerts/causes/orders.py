"""Finds why a certificate's order has failed, or why its renewal has not started."""

from __future__ import annotations

from datetime import timedelta

from acme_manager.domain.certificates.certificate import is_server_certificate
from acme_manager.domain.health.condition import BlockingSetting, ConditionCode
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.domain.limits.ca_rate_limits import RateLimitKind
from acme_manager.server.dns.challenge import is_within_zone
from acme_manager.server.services.impact.losses import CertificateLosses, LossKind
from acme_manager.server.services.limits.ca_budgets import IssuerBudget
from acme_manager.server.services.monitoring.alerts.causes.installation import InstallationCauses
from acme_manager.server.services.monitoring.alerts.fixes.credentials_fix import list_required_credentials
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.alerts.health.blockages import BlockageIndex
from acme_manager.server.services.monitoring.alerts.health.renewal_blockers import (
    RATE_LIMIT_ALERT_PREFIX,
    TOKEN_ALERT_PREFIX,
)
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.loss_alerts import LostCredentials
from acme_manager.server.services.monitoring.alerts.rules.token_expiry import TokenExpiry

_MAX_RETRY_WAIT_DURING_OUTAGE = timedelta(minutes=15)
_MISSED_RENEWAL_CODES = frozenset({ConditionCode.LATE, ConditionCode.EXPIRED})
_MISSING_CREDENTIALS_SYMPTOMS = frozenset({"unrenewable credentials", "no DNS credentials", "configuration"})


class OrderCauses:
    """Compares the recorded failure of an order with the problems of what that order has used."""

    def __init__(self, installation: InstallationCauses, state: NodeState) -> None:
        self._installation = installation
        self._now = state.now
        self._context = state.sources.context
        self._cluster_state = state.cluster_state
        self._acme_clients = state.sources.acme_clients
        self._blockages = BlockageIndex.collect(installation.problems.values(), self._context)
        self._losses = CertificateLosses(state.sources.deps, LossKind.DNS_CREDENTIALS)
        self._lost_credentials = {
            certificate_key: problem.key
            for problem in installation.problems.values()
            if isinstance(problem.facts, LostCredentials)
            for certificate_key in problem.facts.certificate_keys
        }

    def find_cause(self, case: CertificateCase) -> str:
        """Return the key of the problem that causes a certificate's problem; empty if none is known."""
        if case.condition.code in URGENT_REPLACEMENT_CODES:  # a failed replacement has not caused a revocation
            return ""
        cause = self._find_expired_token(case) or self._find_blocking_problem(case) or self._find_individual_cause(case)
        if not cause and self._lost_credentials and self._lacks_credentials(case):
            name = self._losses.get_lost_credentials(case.about) or case.about.dns_challenge
            cause = self._installation.find_active(f"lost credentials {name}")
        if is_server_certificate(case.about):
            return self._installation.find_active(f"certificate {case.domain}") or cause
        return cause

    def can_wait_for_retry(self, case: CertificateCase) -> bool:
        """Return False for an urgent replacement, and after an expiry if the next attempt is far off or overdue."""
        if case.condition.code in URGENT_REPLACEMENT_CODES:
            return False
        next_try = case.condition.next_try
        return not case.expired or (next_try is not None and abs(next_try - self._now) <= _MAX_RETRY_WAIT_DURING_OUTAGE)

    def find_shared_group(self, case: CertificateCase) -> str:
        """Return one group across zones and issuers for missing DNS credentials, or for an unavailable DNS provider."""
        if self._lacks_credentials(case):
            return "certificates\0missing DNS credentials"
        condition = case.condition
        if condition.runbook_key != "DNS provider unavailable" or condition.code in URGENT_REPLACEMENT_CODES:
            return ""
        credentials = list_required_credentials(self._context, case.about)
        return f"certificates\0DNS provider\0{credentials.pop()}" if len(credentials) == 1 else ""

    def _lacks_credentials(self, case: CertificateCase) -> bool:
        """Return True if a renewal will fail or has failed because the settings have no DNS credentials for it."""
        if not case.has_certificate or case.condition.code in URGENT_REPLACEMENT_CODES:
            return False
        if case.condition.runbook_key not in _MISSING_CREDENTIALS_SYMPTOMS:
            return False
        blocker = self._context.renewability.evaluate(case.about).blocker
        return blocker is not None and blocker.setting is BlockingSetting.DNS_CREDENTIALS

    def _find_expired_token(self, case: CertificateCase) -> str:
        """Return the problem of the token whose expiry keeps an ACME client from renewing a certificate."""
        if not case.about.acme_account or case.condition.code not in _MISSED_RENEWAL_CODES:
            return ""
        token_id = self._acme_clients.get_account_token_id(case.about.acme_account)
        problem = self._installation.problems.get(TOKEN_ALERT_PREFIX + token_id)
        if problem is None or not isinstance(problem.facts, TokenExpiry):
            return ""
        return problem.key if problem.facts.expires_at <= (case.expired or self._now) else ""

    def _find_blocking_problem(self, case: CertificateCase) -> str:
        condition = case.condition
        if condition.code is ConditionCode.EXPIRED and not condition.cause:
            return ""  # the expiry may be much older than the present problem, which must not hide the outage
        matches = self._blockages.iter_matches(case.about, case.issuer)
        return next((key for key, blockage in matches if blockage.explains.matches(condition)), "")

    def _find_individual_cause(self, case: CertificateCase) -> str:
        """Return a cause that selects single certificates: a rate limit, lost credentials or a bulk operation."""
        condition = case.condition
        if condition.cause == "rate_limit":
            return self._find_rate_limit(case)
        if condition.cause in {"challenge", "response"} or condition.runbook_key == "no DNS credentials":
            return self._lost_credentials.get(case.id.key, "")
        if condition.cause:
            return ""
        if condition.code is ConditionCode.HELD:
            operation_id = self._cluster_state.directives.get_requirements(case.about).held_by
            return self._installation.find_active(f"operation {operation_id}")
        if condition.code is ConditionCode.WAITING and self._cluster_state.get_renewal_state(case.about).waits_for:
            return self._find_rate_limit(case)
        return ""

    def _find_rate_limit(self, case: CertificateCase) -> str:
        problem = self._installation.problems.get(RATE_LIMIT_ALERT_PREFIX + case.issuer)
        if problem is None or not isinstance(problem.facts, IssuerBudget):
            return ""
        exhausted = [level for level in problem.facts.levels if not level.left]
        if problem.facts.without_names().pauses or any(level.kind is RateLimitKind.ORDERS for level in exhausted):
            return problem.key
        domains = [level.about for level in exhausted if level.kind is RateLimitKind.DOMAIN]
        names = [identifier.value for identifier in case.about.identifiers]
        return problem.key if any(is_within_zone(name, domain) for name in names for domain in domains) else ""
