"""The CT log entries of an ACME client that keeps renewing on a migrated host."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, OldClientCertificate
from acme_manager.server.services.features.discovery.old_clients import mark_old_client_certificates
from tests.unit.domain.discovery.samples import make_certificate
from tests.unit.server.services.features.discovery.reports import build_report, pem
from tests.unit.server.services.harness import MovableClock, open_harness
from tests.unit.server.services.monitoring.catalogue.harness import certificate

NAME = "www.example.com"
MANAGED = certificate(NAME, issued_at=0)


async def log_certificate(harness, serial: int, name: str = NAME) -> None:
    logged = make_certificate(name, name, by="E7", serial=serial, poisoned=True)
    report = build_report("certspotter", (logged, f"https://log.example/2026#{serial}"))
    await harness.services.features.discovery.record_submission("", report)


async def report_old_certificate(harness, serial: int, owner: str = MANAGED.owner) -> None:
    old = OldClientCertificate(client="certbot", serial=f"{serial:x}", renews=True)
    installed = InstalledCertificate(issuer=MANAGED.issuer, domain=NAME, old_clients=(old,))
    reports = harness.services.hosts.reports
    reports.accept_report(owner, AgentHostReport(host="web1", certificates=(installed,)))
    await mark_old_client_certificates(harness.state, harness.services.features.discovery, reports)


async def test_renewals_of_the_old_client_are_replaced_and_other_certificates_still_alert() -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        inventory = harness.services.features.discovery
        harness.state.publish_certificate(MANAGED)
        for serial in (1, 2):
            await log_certificate(harness, serial)
            await report_old_certificate(harness, serial)
        await log_certificate(harness, 3)
        clock.at += timedelta(days=1)
        await inventory.refresh_notifications()
        entries = await inventory.list_visible_certificates(ALL_CERTIFICATES)
        assert {entry.about.serial: entry.replaced for entry in entries} == {"1": True, "2": True, "3": False}
        assert [entry.about.serial for entry in inventory.list_new_certificates(None)] == ["3"]
        assert await inventory.count_remaining(ALL_CERTIFICATES) == {"unknown": 1}

        served = make_certificate(NAME, NAME, by="E7", serial=2)
        await inventory.record_submission("", build_report("nmap", (served, "10.0.0.1:443")))
        assert await inventory.count_remaining(ALL_CERTIFICATES) == {"unknown": 2}


async def test_placeholder_is_listed_but_not_left_to_migrate() -> None:
    files = {"web1": "web1:/etc/ssl/certs/ssl-cert-snakeoil.pem", NAME: "web1:/etc/ssl/www.pem"}
    found = [
        DiscoveryReportItem(certificate=pem(make_certificate(name, name)), file=file) for name, file in files.items()
    ]
    async with open_harness(clock=MovableClock()) as harness:
        inventory = harness.services.features.discovery
        await inventory.record_submission("", DiscoveryReport(by="agent on web1", found=tuple(found)))
        assert len(await inventory.list_visible_certificates(ALL_CERTIFICATES)) == 2
        assert await inventory.count_remaining(ALL_CERTIFICATES) == {"unknown": 1}


@pytest.mark.parametrize(("owner", "name"), [("eve", NAME), (MANAGED.owner, "pay.example.com")])
async def test_host_cannot_hide_a_certificate_for_other_names(owner: str, name: str) -> None:
    async with open_harness(clock=MovableClock()) as harness:
        harness.state.publish_certificate(MANAGED)
        await log_certificate(harness, 1, name)
        await report_old_certificate(harness, 1, owner)
        assert await harness.services.features.discovery.count_remaining(ALL_CERTIFICATES) == {"unknown": 1}
