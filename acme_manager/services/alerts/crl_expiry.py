"""Alerts and forecast entries for CRLs that expire on hosts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime

from acme_manager.domain.alerts import Alert
from acme_manager.domain.forecast import PredictedOutage
from acme_manager.domain.installed_crl import describe_expiry
from acme_manager.domain.request import format_truncated_name_list
from acme_manager.domain.runbook_alerts import build_runbook_alert
from acme_manager.domain.severity import Severity
from acme_manager.domain.titles import build_page_url
from acme_manager.services.activity.host_reports import HostReport
from acme_manager.services.catalogue.host_crls import HostCrl, is_crl_update_stuck
from acme_manager.services.catalogue.hosts import HostStatus, build_host_alert_key


def crl_expiry_alerts(hosts: Iterable[HostStatus]) -> Iterator[Alert]:
    """Yield one alert for each issuer whose CRL expires soon on any of the hosts."""
    by_issuer = defaultdict[str, list[tuple[HostStatus, HostCrl]]](list)
    for host in hosts:
        for crl in host.expiring_crls:
            by_issuer[crl.issuer].append((host, crl))
    for affected in by_issuer.values():
        affected.sort(key=lambda pair: pair[1].expires_at)
        first_host, first_crl = affected[0]
        names = [host.name for host, _ in affected]
        yield _make_crl_expiry_alert(
            first_host.trouble, first_crl.issuer, names, first_crl.expires_at, expired=first_crl.expired
        )


def predict_crl_outages(
    host: HostReport, now: datetime, unavailable_issuers: Collection[str]
) -> Iterator[PredictedOutage]:
    """Yield the expiry of each CRL that the host will not replace unless something changes."""
    for crl in host.report.crls:
        if crl.issuer in unavailable_issuers or is_crl_update_stuck(host, crl, now):
            yield PredictedOutage(
                at=crl.expires_at.timestamp(),
                certificate="",
                obstacle=build_host_alert_key(host.owner, host.report.host),
                host=host.report.host,
                crl_issuer=crl.issuer,
            )


def explain_crl_outage(outage: PredictedOutage, active_alerts: Iterable[Alert], now: datetime) -> Alert:
    """Return the alert that explains an outage, preferably one of `active_alerts`."""
    expires_at = datetime.fromtimestamp(outage.at, UTC)
    alert = _make_crl_expiry_alert(
        outage.obstacle, outage.crl_issuer, [outage.host], expires_at, expired=expires_at <= now
    )
    return next((active for active in active_alerts if active.key == alert.key), alert)


def _make_crl_expiry_alert(
    host_key: str, issuer: str, hosts: Sequence[str], expires_at: datetime, *, expired: bool
) -> Alert:
    subject = "The CRL" if len(hosts) == 1 else "The first CRL"
    expiry = describe_expiry(expires_at, expired=expired)
    return build_runbook_alert(
        f"{host_key} CRL {issuer}",
        "host CRL",
        issuer,
        format_truncated_name_list(hosts),
        reason=f"{subject} {expiry}. Services with an expired CRL reject all client certificates",
        severity=Severity.BAD if expired else Severity.WARN,
        by=expires_at,
        worse=expires_at if expired else None,
        page=build_page_url("hosts", q=hosts[0]) if len(hosts) == 1 else "hosts",
        cause=f"CRL {issuer}",
    )
