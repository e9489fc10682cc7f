"""Tracks what will stop renewals and deliveries, and gives each affected certificate a health reason."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime

import attrs
from msgspec.structs import replace

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.runbook_alerts import build_runbook_alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.health import Health, HealthReason
from acme_manager.domain.health.reasons import ReasonCode, RenewalObstacle, iter_obstacle_reasons
from acme_manager.domain.problems.active_alert import describe_from_runbook
from acme_manager.domain.problems.problem import Problem
from acme_manager.domain.problems.visibility import Reader, Visibility
from acme_manager.domain.text.sentences import format_as_sentence
from acme_manager.errors import IN_CONFIG_FILE_HINT
from acme_manager.services.activity.fetches import CertificateFetchLog
from acme_manager.services.alerts.rate_limit_forecast import predict_rate_limit_outages
from acme_manager.services.alerts.renewal_blockers import (
    EXPIRING_DEPENDENCIES,
    EXPIRY_ALERT_PREFIX,
    RATE_LIMIT_ALERT_PREFIX,
    TOKEN_ALERT_PREFIX,
    RenewalBlockers,
    is_ca_expiry,
)
from acme_manager.services.alerts.system import SystemAlertContext
from acme_manager.services.catalogue.row import CatalogueRow
from acme_manager.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.services.runtime.transitions import compute_coarse_version
from acme_manager.services.state.state import ClusterState
from acme_manager.services.state.tables import ObservableTable

# The runbook entry of a hidden obstacle. Also replaces the obstacle's key, which may contain an object's name.
_HIDDEN_KEY = "renewal blocked"


@attrs.define(kw_only=True, eq=False, repr=False)
class RenewalObstacleTracker:
    """The catalogue's ObstacleSource. A refresh without a change takes no pass over the certificates."""

    find_blocking_problems: Callable[[], Awaitable[Sequence[Problem]]]
    context: SystemAlertContext
    state: ClusterState
    fetches: CertificateFetchLog
    budgets: CaRateLimitBudgets
    _problems: Sequence[Problem] = attrs.field(default=(), init=False)
    _blockers: RenewalBlockers | None = attrs.field(default=None, init=False)
    _blockers_version: object = attrs.field(default=None, init=False)
    _rate_limit_outages: Mapping[str, float] = attrs.field(factory=dict, init=False)  # by certificate key
    _rate_limits_version: object = attrs.field(default=None, init=False)
    _reasons: dict[str, HealthReason] = attrs.field(factory=dict, init=False)  # without a time, by alert key

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` for each certificate that a client may have downloaded with an expiring token."""

        def on_download(key: str) -> None:
            if self._blockers is not None and key.partition("/")[0] in self._blockers.owners_with_expiring_tokens:
                listener(key)

        return self.fetches.watch_downloads(on_download)

    async def refresh(self, rows: ObservableTable[CatalogueRow], now: datetime) -> Collection[str]:
        """Update the obstacles, and return the keys of the certificates whose reasons may have changed."""
        self._problems = await self.find_blocking_problems()
        blockers = RenewalBlockers.collect(
            self._problems, self.context, self.state.token_index, self.fetches, self.budgets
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
            self.state.operations.change_count,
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
        deadlines = {} if self._blockers is None else self._blockers.find_deadlines(row)
        cycle = row.renewal_cycle if deadlines else None
        if cycle is not None:
            obstacles = [
                RenewalObstacle(until, self._get_reason(key), is_ca_expiry(key, until))
                for key, until in deadlines.items()
            ]
            yield from iter_obstacle_reasons(cycle, obstacles, now.timestamp())
        outage_time = self._rate_limit_outages.get(row.key)
        if outage_time is not None and outage_time >= row.expires:  # an earlier time was that of the previous version
            key = f"{RATE_LIMIT_ALERT_PREFIX}{row.certificate.next_issuer}"
            if key not in deadlines:
                yield replace(self._get_reason(key), outage_at=datetime.fromtimestamp(outage_time, UTC))

    def _get_reason(self, key: str) -> HealthReason:
        """Return the reason for an obstacle, with no more details than the owner of a certificate may see."""
        if key not in self._reasons:
            alert = describe_obstacle(key)
            for problem in self._problems:
                if problem.key == key and problem.subject.visibility is Visibility.EVERYONE:
                    active = describe_from_runbook([problem], Reader())
                    alert = replace(active, detail="See the alert on the Overview page for the cause and the fix.")
            self._reasons[key] = HealthReason(
                code=ReasonCode.RENEWAL_BLOCKED,
                message=format_as_sentence(alert.title),
                advice=alert.detail,
                runbook_key=alert.runbook_key,
                alert_key=key,
            )
        return self._reasons[key]


def describe_obstacle(key: str) -> Alert:
    """Return the description of an obstacle whose alert has not begun, or is not visible."""
    if key in EXPIRING_DEPENDENCIES or key.startswith(EXPIRY_ALERT_PREFIX):
        return build_runbook_alert(key, key, key.removeprefix(EXPIRY_ALERT_PREFIX), severity=Severity.GOOD)
    if key.startswith(TOKEN_ALERT_PREFIX):
        title = "A token that downloads the certificate will expire"
        detail = "Rotate the token before it expires."
        return Alert(key=key, severity=Severity.GOOD, title=title, detail=detail, page="tokens")
    if key.startswith(RATE_LIMIT_ALERT_PREFIX):
        issuer = key.removeprefix(RATE_LIMIT_ALERT_PREFIX)
        title = f"The rate limits of {issuer} don't allow all certificates to be renewed in time"
        detail = f"Give the issuer a `fallback` CA, or higher `limits` if the CA allows them, {IN_CONFIG_FILE_HINT}."
        return Alert(key=key, severity=Severity.WARN, title=title, detail=detail, page="issuers")
    title = "This server can't renew the certificate at the moment"
    detail = "See the alerts on the Overview page."
    return Alert(key=_HIDDEN_KEY, severity=Severity.WARN, title=title, detail=detail, runbook_key=_HIDDEN_KEY)


def redact_obstacle_keys(health: Health) -> Health:
    """Return health for an owner's JSON, without the keys of hidden obstacles."""
    reasons = tuple(
        replace(reason, alert_key=_HIDDEN_KEY) if reason.runbook_key == _HIDDEN_KEY else reason
        for reason in health.reasons
    )
    return replace(health, reasons=reasons)
