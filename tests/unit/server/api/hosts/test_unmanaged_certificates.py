"""A host needs attention while a discovered certificate causes an outage there."""

from __future__ import annotations

from datetime import timedelta

from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem
from acme_manager.domain.hosts.host_report import AgentHostReport, UnmanagedCertificate
from acme_manager.domain.times import format_rfc3339
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import NOW, MovableClock


async def list_hosts_needing_attention(api):
    await api.services.hosts.catalogue._indexes.update_expired_unmanaged(
        api.services.monitoring.catalogue.discovered_expiry
    )
    hosts = await (await api.client.get("/api/v1/hosts?status=attention", headers=ADMIN)).get_json()
    assert all("expired certificate" in host["remedy"] for host in hosts)
    return [host["name"] for host in hosts]


async def test_host_needs_attention_from_the_expiry_until_the_certificate_is_ignored():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        for host, hours in (("expiring", 1), ("same-serial", 48)):
            expiry = NOW + timedelta(hours=hours)
            certificate = make_certificate(host, f"{host}.example", serial=1, ends=expiry)
            found = DiscoveryReportItem(certificate=pem(certificate), place=f"{host}:443")
            await api.services.features.discovery.record_submission("alice", DiscoveryReport(by=host, found=(found,)))
            unmanaged = UnmanagedCertificate(serial="01", not_after=format_rfc3339(expiry))
            api.services.hosts.reports.accept_report("alice", AgentHostReport(host=host, foreign=(unmanaged,)))
        assert await list_hosts_needing_attention(api) == []

        clock.at += timedelta(hours=2)
        assert await list_hosts_needing_attention(api) == ["expiring"]

        (entry,) = await (await api.client.get("/api/v1/discovery?q=expiring.example", headers=ADMIN)).get_json()
        await api.client.post(f"/api/v1/discovery/{entry['id']}/ignore", json={"reason": "unused"}, headers=ADMIN)
        assert await list_hosts_needing_attention(api) == []
