"""An incident with a failing issuer, its consequences, and unrelated problems of certificates and hosts."""

from __future__ import annotations

from datetime import timedelta

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.health.condition import BlockingSetting, SettingsBlocker
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time, format_rfc3339, to_unix_milliseconds
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.site import Site


def publish_certificate(site: Site, owner: str, domain: str, days_left: float, cause: str = "", **fields) -> None:
    serial = domain.encode().hex()
    certificate = Certificate(
        owner=owner,
        issuer="test",
        domain=domain,
        serial=serial,
        fingerprint=serial,
        issued_at=to_unix_milliseconds(NOW + timedelta(days=days_left - 90)),
        expires=format_go_time(NOW + timedelta(days=days_left)),
        **fields,
    )
    site.api.harness.state.publish_certificate(certificate)
    if cause:
        failure = RenewalState(leaf=serial, retry_at=NOW, failures=3, error="failed", cause=cause)
        site.api.harness.state.publish_renewal_state(certificate.key, failure)


def start_incident(site: Site) -> None:
    site.api.harness.issuer_health.record_check("test", IssuerUnavailable("no response"))
    publish_certificate(site, "alice", "expired.shop.test", -1, "ca_unavailable")
    publish_certificate(site, "bob", "soon.blog.test", 0.5, "ca_unavailable")
    publish_certificate(site, "alice", "a.zone.test", 20, "dns")
    publish_certificate(site, "bob", "b.zone.test", 20, "caa")
    publish_certificate(site, "bob", "revoked.test", 60, revoked_at=to_unix_milliseconds(NOW))
    publish_certificate(site, "alice", "good.test", 80)
    old = ServedCertificateProbe(serial="1", not_after=format_rfc3339(NOW + timedelta(days=5)))
    current = {"issuer": "test", "domain": "good.test", "fingerprint": b"good.test".hex()}
    outdated = InstalledCertificate(**current, served=old)
    unverified = InstalledCertificate(**current, unseen="no check is configured")
    deleted = InstalledCertificate(
        issuer="test", domain="gone.test", fingerprint="f", served=ServedCertificateProbe(ok=True)
    )
    for report in (
        AgentHostReport(host="web1", certificates=(outdated, deleted)),
        AgentHostReport(host="web2", certificates=(outdated, deleted), undone=("shop: reload failed",)),
        AgentHostReport(host="web3", certificates=(unverified,)),
    ):
        site.api.services.hosts.reports.accept_report("alice", report)
    site.clock.at += timedelta(minutes=70)


def start_incident_with_unrenewable_certificates(site: Site) -> None:
    blocker = SettingsBlocker(BlockingSetting.DNS_CREDENTIALS, "the DNS credentials 'removed' are missing")
    renewability = site.api.services.monitoring.alerts.context.renewability
    renewability.find_blocker = lambda certificate: blocker if certificate.dns_challenge else None
    for domain, days_left in (("a.blocked.test", 50), ("b.blocked.test", 50), ("expired.other.test", -1)):
        publish_certificate(site, "alice", domain, days_left, dns_challenge="removed")
    start_incident(site)
