"""Alerts and forecast entries for CRLs that expire on hosts."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import PredictedOutage
from acme_manager.domain.alerts.runbook_alerts import build_runbook_alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.titles import build_host_page_url
from acme_manager.domain.hosts.installed_crl import describe_expiry
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.status.evaluator import HostStatus


def build_crl_expiry_alert(issuer: str, hosts: Sequence[HostStatus], host_count: int) -> Alert:
    """Return the alert for an issuer's CRL that expires soon on `host_count` hosts, the first of which are `hosts`."""
    crl = next(crl for crl in hosts[0].expiring_crls if crl.issuer == issuer)
    names = [host.name for host in hosts]
    return _make_crl_expiry_alert(
        hosts[0].alert_key, hosts[0].owner, issuer, names, host_count, crl.expires_at, expired=crl.expired
    )


def explain_crl_outage(outage: PredictedOutage, active_alerts: Iterable[Alert], now: datetime) -> Alert:
    """Return the alert that explains an outage, preferably one of `active_alerts`."""
    expires_at = datetime.fromtimestamp(outage.at, UTC)
    alert = _make_crl_expiry_alert(
        outage.obstacle, outage.host_owner, outage.crl_issuer, [outage.host], 1, expires_at, expired=expires_at <= now
    )
    return next((active for active in active_alerts if active.key == alert.key), alert)


def _make_crl_expiry_alert(
    host_key: str,
    owner: str,
    issuer: str,
    hosts: Sequence[str],
    host_count: int,
    expires_at: datetime,
    *,
    expired: bool,
) -> Alert:
    subject = "The CRL" if host_count == 1 else "The first CRL"
    expiry = describe_expiry(expires_at, expired=expired)
    return build_runbook_alert(
        f"{host_key} CRL {issuer}",
        "host CRL",
        issuer,
        format_truncated_name_list(hosts, host_count),
        reason=f"{subject} {expiry}. Services with an expired CRL reject all client certificates",
        severity=Severity.BAD if expired else Severity.WARN,
        by=expires_at,
        worse=expires_at if expired else None,
        page=build_host_page_url(owner, hosts[0]) if host_count == 1 else "hosts",
    )
