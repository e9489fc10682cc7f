"""The problem of a CRL that expires on hosts, for alerts and the forecast."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime

from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import PredictedOutage
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.certificates.titles import build_host_page_url
from acme_manager.domain.hosts.installed_crl import describe_expiry

CRL_RUNBOOK_KEY = "host CRL"


def build_crl_alert_key(host_key: str, issuer: str) -> str:
    """Return the key of the alert about an issuer's CRL, given the `alert_key` of the most urgent host."""
    return f"{host_key} CRL {issuer}"


def describe_crl_expiry(expires_at: datetime, *, expired: bool, host_count: int = 1) -> str:
    """Return the reason of the alert about a CRL that expires on `host_count` hosts, first at `expires_at`."""
    subject = "The CRL" if host_count == 1 else "The first CRL"
    expiry = describe_expiry(expires_at, expired=expired)
    return f"{subject} {expiry}. Services with an expired CRL reject all client certificates"


def explain_crl_outage(outage: PredictedOutage, active_alerts: Iterable[Alert], now: datetime) -> Alert:
    """Return the alert that explains an outage, preferably one of `active_alerts`."""
    key = build_crl_alert_key(outage.obstacle, outage.crl_issuer)
    for alert in active_alerts:
        if alert.key == key:
            return alert
    expires_at = datetime.fromtimestamp(outage.at, UTC)
    expired = expires_at <= now
    problem = Problem(
        key=key,
        code=CRL_RUNBOOK_KEY,
        names=(outage.crl_issuer, outage.host),
        reason=describe_crl_expiry(expires_at, expired=expired),
        severity=Severity.BAD if expired else Severity.WARN,
        outage_at=expires_at,
        escalated_at=expires_at if expired else None,
        fix=Fix(build_host_page_url(outage.host_owner, outage.host)),
    )
    return summarize_problem(problem, Reader())
