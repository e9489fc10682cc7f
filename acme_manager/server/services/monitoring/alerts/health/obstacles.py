"""Tracks what will stop renewals and deliveries, and gives each affected certificate a health reason."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime

import attrs
from msgspec.structs import replace

from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.advice import AdviceStep, build_text_steps
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import ANY_OWNER, Reader, Subject, can_see
from acme_manager.domain.health.health import Health, HealthReason
from acme_manager.domain.health.reasons import ReasonCode, RenewalObstacle, iter_obstacle_reasons
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.sentences import format_as_sentence
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.monitoring.alerts.health.rate_limit_forecast import predict_rate_limit_outages
from acme_manager.server.services.monitoring.alerts.health.renewal_blockers import (
    RATE_LIMIT_ALERT_PREFIX,
    TOKEN_ALERT_PREFIX,
    RenewalBlockers,
)
from acme_manager.server.services.monitoring.alerts.rules.rate_limit_alerts import build_insufficient_limits_problem
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext, build_dependency_problem
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow
from acme_manager.server.services.runtime.transitions import compute_coarse_version
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import ObservableTable

# The runbook entry of a hidden obstacle. Also replaces the obstacle's key, which may contain an object's name.
HIDDEN_KEY = "renewal blocked"
_HIDDEN_PROBLEM = Problem(key=HIDDEN_KEY, code=HIDDEN_KEY, title="The server will not be able to renew the certificate")
_SEE_ALERT_STEP = AdviceStep("For the cause and the fix, see the alert", "on the Overview page", "acme-manager status")
_TOKEN_PROBLEM = Problem(key=HIDDEN_KEY, code="download token")  # the text does not say which token


@attrs.define(kw_only=True, eq=False, repr=False)
class RenewalObstacleTracker:
    """The catalogue's ObstacleSource. A refresh without a change takes no pass over the certificates."""

    find_blocking_problems: Callable[[], Awaitable[Sequence[Problem]]]
    context: SystemAlertContext
    state: ClusterState
    fetches: CertificateFetchLog
    budgets: CaRateLimitBudgets
    _problems: Mapping[str, Problem] = attrs.field(factory=dict, init=False)  # by key
    _blockers: RenewalBlockers | None = attrs.field(default=None, init=False)
    _blockers_version: object = attrs.field(default=None, init=False)
    _rate_limit_outages: Mapping[str, float] = attrs.field(factory=dict, init=False)  # by certificate key
    _rate_limits_version: object = attrs.field(default=None, init=False)
    _reasons: dict[str, HealthReason] = attrs.field(factory=dict, init=False)  # without a time, by alert key
    _token_ids: dict[str, str] = attrs.field(factory=dict, init=False)  # of obstacles, by alert key

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` for each certificate that a client may have downloaded with an expiring token."""

        def on_download(key: str) -> None:
            if self._blockers is not None and key.partition("/")[0] in self._blockers.owners_with_expiring_tokens:
                listener(key)

        return self.fetches.watch_downloads(on_download)

    async def refresh(self, rows: ObservableTable[CatalogueRow], now: datetime) -> Collection[str]:
        """Update the obstacles, and return the keys of the certificates whose reasons may have changed."""
        self._problems = {problem.key: problem for problem in await self.find_blocking_problems()}
        blockers = RenewalBlockers.collect(
            self._problems.values(), self.context, self.state.token_index, self.fetches, self.budgets
        )
        changed_keys = await self._refresh_rate_limits(blockers, rows, now)
        previous = self._blockers
        self._blockers = blockers
        # The version also changes with time, which moves the forecast's horizon.
        version = compute_coarse_version(self.state.tokens, now.timestamp())
        if blockers == previous and version == self._blockers_version:
            return changed_keys
        self._blockers_version = version
        self._reasons.clear()
        self._token_ids = {
            key: token_id for key, token_id in self._token_ids.items() if self.state.tokens.get(token_id)
        }
        if blockers.has_shared_blockers or (previous is not None and previous.has_shared_blockers):
            return rows.keys()
        owners = {*blockers.owners_with_expiring_tokens, *(previous.owners_with_expiring_tokens if previous else ())}
        return [*changed_keys, *(row.key for owner in owners for row in rows.records_of_owner(owner))]

    async def _refresh_rate_limits(
        self, blockers: RenewalBlockers, rows: ObservableTable[CatalogueRow], now: datetime
    ) -> Collection[str]:
        limits = {name: self.budgets.get_limits(name) for name in blockers.issuers_without_fallback}
        version = (
            limits,
            blockers.pauses,
            self.state.directives.open,
            compute_coarse_version(rows, now.timestamp()),
        )
        if version == self._rate_limits_version:
            return ()
        previous = self._rate_limit_outages
        self._rate_limit_outages = await predict_rate_limit_outages(self.budgets, limits, rows.records(), now)
        self._rate_limits_version = version
        return [*previous, *self._rate_limit_outages]

    def list_health_reasons(self, row: CatalogueRow, now: datetime) -> Iterator[HealthReason]:
        """Yield the obstacles that will let a certificate expire, as of the last refresh."""
        deadlines = self._find_deadlines(row)
        cycle = row.renewal_cycle if deadlines else None
        if cycle is not None:
            obstacles = [
                RenewalObstacle(
                    until,
                    self._get_reason(key),
                    limits_validity=self._limits_validity(key, until),
                    stops_only_downloads=key in self._token_ids,
                )
                for key, until in deadlines.items()
            ]
            yield from iter_obstacle_reasons(cycle, obstacles, now.timestamp())
        outage_time = self._rate_limit_outages.get(row.key)
        if outage_time is not None and outage_time >= row.expires:  # an earlier time was that of the previous version
            key = f"{RATE_LIMIT_ALERT_PREFIX}{row.certificate.next_issuer}"
            if key not in deadlines:
                yield replace(self._get_reason(key), outage_at=datetime.fromtimestamp(outage_time, UTC))

    def _find_deadlines(self, row: CatalogueRow) -> Mapping[str, float]:
        if self._blockers is None:
            return {}
        deadlines = dict(self._blockers.find_deadlines(row))
        for token_id, expiry in self._blockers.find_expiring_tokens(row.certificate).items():
            key = TOKEN_ALERT_PREFIX + token_id
            self._token_ids[key] = token_id
            deadlines[key] = expiry
        return deadlines

    def _limits_validity(self, key: str, until: float) -> bool:
        blockages = self._problems[key].blocks if key in self._problems else ()
        return any(blockage.limits_validity and blockage.works_until == until for blockage in blockages)

    def is_active(self, key: str) -> bool:
        """Return True if a rule reports the obstacle as a problem that blocks renewals."""
        return key in self._problems

    def describe_cause(self, key: str, reader: Reader) -> Alert:
        """Describe the problem behind an obstacle, in general words if the reader may not see the problem."""
        problem = self._find_problem(key, reader)
        if problem is not None and can_see(reader, problem.subject):
            return replace(summarize_problem(problem, reader), key=key)
        return summarize_problem(_TOKEN_PROBLEM if key in self._token_ids else _HIDDEN_PROBLEM, reader)

    def adapt_health(self, health: Health, reader: Reader) -> Health:
        """Return health that names the obstacles which a reader may see, and has no key of any other obstacle."""
        reasons = tuple(
            replace(self._build_reason(reason.alert_key, reader), outage_at=reason.outage_at, label=reason.label)
            if reason.code == ReasonCode.RENEWAL_BLOCKED
            else reason
            for reason in health.reasons
        )
        return replace(health, reasons=reasons)

    def _get_reason(self, key: str) -> HealthReason:
        """Return the reason that the index keeps for all readers."""
        if key not in self._reasons:
            self._reasons[key] = replace(self._build_reason(key, ANY_OWNER), alert_key=key)
        return self._reasons[key]

    def _build_reason(self, key: str, reader: Reader) -> HealthReason:
        cause = self.describe_cause(key, reader)
        has_alert = self.is_active(cause.key)
        return HealthReason(
            code=ReasonCode.RENEWAL_BLOCKED,
            message=format_as_sentence(cause.title),
            steps=(_SEE_ALERT_STEP,) if has_alert else build_text_steps(cause.reason) + cause.steps,
            runbook_key=cause.runbook_key,
            alert_key=cause.key,
        )

    def _find_problem(self, key: str, reader: Reader) -> Problem | None:
        """Return the active or predicted problem behind an obstacle; None if the obstacle has just ended."""
        if key in self._problems:
            return self._problems[key]
        for issuer in self.context.settings.issuers:
            if key == RATE_LIMIT_ALERT_PREFIX + issuer:
                return build_insufficient_limits_problem(issuer)
        if key in self.context.dependencies.expiry_times:
            return replace(build_dependency_problem(key), severity=Severity.GOOD)
        token = self.state.tokens.get(self._token_ids.get(key, ""))
        if token is None:
            return None
        subject = Subject(ref=Ref(kind=ObjectKind.TOKEN, name=token.id, owner=token.username))
        problem = replace(_TOKEN_PROBLEM, subject=subject, severity=Severity.GOOD, fix=Fix("tokens"))
        expiry = self.state.token_index.get_final_expiry(token.username, token.id)
        may_see_name = reader.sees_all or reader.team == token.username
        if expiry is None or not may_see_name:
            return problem
        name = token.token_name or token.purpose or token.id
        verb = "expires" if self.context.clock.now().timestamp() < expiry else "expired"
        day = f"{datetime.fromtimestamp(expiry, UTC):%-d %b %Y}"
        return replace(problem, title=f"The token '{name}', which has downloaded the certificate, {verb} on {day}")
