"""Reminders reach the owner of an imported certificate, and end with the next import."""

from datetime import timedelta
from functools import partial

import pytest
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.imports.requests import CsrParams, ImportOptions
from acme_manager.domain.renewal.plan import plan_manual_renewal
from acme_manager.server.services.features.imports.uploads import UploadedFile
from tests.fakes.hierarchy import make_ca, to_pem
from tests.fakes.offline_ca import CA_BUNDLE, ROOT, sign_csr
from tests.unit.server.services.features.imports.buyer import NAMES, OWN_CSR, OWN_KEY, open_buyer
from tests.unit.server.services.harness import ALICE, NOW
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher, scene


async def buy(harness, name, days, age_days=0, **options):
    imports = harness.services.features.imports
    pending = await imports.csrs.get_or_create(ALICE, CsrParams(name=name, domain=f"{name}.example.com"))
    chain = sign_csr(pending.csr, start=NOW - timedelta(days=age_days), end=NOW + timedelta(days=days)) + CA_BUNDLE
    await imports.importer.import_files(ALICE, [UploadedFile("chain", chain)], "", ImportOptions(name=name, **options))


@pytest.mark.exhaustive
async def test_each_certificate_has_its_own_reminders_with_its_note():
    async with scene(owners=("alice",)) as site:
        dispatcher = make_dispatcher(site.harness)

        async def list_reminders(days_left):
            site.box.post_bodies.clear()
            site.clock.at = NOW + timedelta(days=100 - days_left)
            await site.after(dispatcher, minutes=1)
            await site.after(dispatcher, hours=2)
            return [body for body in site.box.post_bodies if "Manual renewal due" in body]

        await buy(site.harness, "shop", 100, renewal_note="Order 4711 in the portal")
        await buy(site.harness, "mail", 100, renewal_note="Ask Pat", renewal_days="10")
        assert await list_reminders(34) == []
        (first,) = await list_reminders(33)
        assert "Order 4711 in the portal" in first
        (repeated,) = await list_reminders(30)
        assert "Reminder: Manual renewal due" in repeated
        (urgent,) = await list_reminders(14)
        assert "Order 4711 in the portal" in urgent
        assert any("Ask Pat" in reminder for reminder in await list_reminders(10))

        await buy(site.harness, "shop", 300)
        assert any("resolved" in reminder.lower() and "shop" in reminder for reminder in await list_reminders(9))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("days_left", "age_days", "reminder_days"), [(48, 0, 16), (99, 0, 33), (365, 0, 45), (20, 345, 45), (20, 28, 16)]
)
async def test_reminders_start_at_a_share_of_the_whole_lifetime(days_left, age_days, reminder_days):
    async with scene(owners=("alice",)) as site:

        def get_reminder_period():
            plan = plan_manual_renewal(site.harness.state.certificates.get("alice/shop"))
            return NOW + timedelta(days=days_left) - plan.due

        await buy(site.harness, "shop", days_left, age_days)
        assert get_reminder_period() == timedelta(days=reminder_days)
        for renewal_days, expected_days in (("5", 5), ("", reminder_days)):
            change = partial(replace, renewal_days=renewal_days)
            await site.harness.certificates._write_metadata(CertificateId("alice", name="shop"), change)
            assert get_reminder_period() == timedelta(days=expected_days)


async def test_alert_of_a_revoked_import_advises_the_next_import():
    async with open_buyer() as buyer:
        await buyer.buy()
        state = buyer.api.harness.state
        renewal = state.get_renewal_state(state.certificates.get("alice/shop"))
        state.publish_renewal_state("alice/shop", replace(renewal, defect="the certificate is revoked"))
        [alert] = [alert for alert in await buyer.admin.send("GET", "alerts") if "shop" in alert["title"]]
        assert alert["steps"][0]["command"].startswith("acme-manager certificate csr")
        assert "renew" not in [action["name"] for action in alert["actions"]]


async def test_expired_intermediate_is_named_until_a_new_chain_is_imported():
    expiring = make_ca("Issuing CA", ROOT, end=NOW + timedelta(days=10))
    renewed = make_ca("Issuing CA", ROOT, key=expiring.key)
    async with open_buyer() as buyer:

        async def read_reasons(day):
            buyer.api.services.clock.at = NOW + timedelta(days=day)
            (certificate,) = await buyer.admin.send("GET", "certificates")
            return [reason["message"] for reason in certificate["health"]["reasons"]]

        leaf = sign_csr(await buyer.get_csr(**NAMES), ca=expiring, end=NOW + timedelta(days=200))
        await buyer.upload(leaf, to_pem(expiring.certificate, ROOT.certificate).encode(), accept_warnings=True)
        assert "the expiry of its CA certificate" in (await read_reasons(9))[0]
        assert "The CA certificate in the chain has expired." in await read_reasons(11)
        await buyer.upload(leaf, to_pem(renewed.certificate, ROOT.certificate).encode())
        assert await read_reasons(12) == []
        assert "The certificate has expired." in await read_reasons(201)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("leaked_name", "title"),
    [("shop", "Manual replacement needed: shop"), ("copy", "Key exposed: shop")],
)
async def test_leak_is_notified_after_a_reminder_and_despite_its_silence(leaked_name, title):
    notifications = []
    async with open_buyer() as buyer:
        services = buyer.api.services
        dispatcher = make_dispatcher(buyer.api.harness, notifications.append)

        async def list_new_titles():
            notifications.clear()
            for _ in range(2):
                services.clock.at += timedelta(hours=1)
                await dispatcher.send_due_notifications()
            return [notification.title for notification in notifications if ": shop" in notification.title]

        await buyer.upload(sign_csr(OWN_CSR, end=NOW + timedelta(days=10)), CA_BUNDLE, OWN_KEY)
        await buyer.upload(sign_csr(OWN_CSR, end=NOW + timedelta(days=200)), CA_BUNDLE, OWN_KEY, name="copy")
        assert await list_new_titles() == ["Manual renewal due: shop"]
        (reminder,) = await buyer.send("GET", "alerts")
        await buyer.send("POST", f"alerts/{reminder['id']}/silence", 201, duration="2d", reason="Ordered")

        await buyer.send("POST", "certificate/replace-key", 202, name=leaked_name)
        await services.certificates.leaked_keys.run_once()
        assert await list_new_titles() == [title]
        assert not any(alert["silenced_until"] for alert in await buyer.send("GET", "alerts"))
        assert await buyer.send("GET", "silences") == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("reason", ["keyCompromise", "superseded"])
async def test_leaked_key_on_an_outdated_host_is_critical_despite_a_silence(reason):
    async with open_buyer() as buyer:
        services = buyer.api.services

        async def list_host_alerts(served):
            current = await buyer.fetch()
            probe = ServedCertificateProbe(
                ok=served["serial"] == current["serial"], serial=served["serial"], not_after="2099-01-01T00:00:00Z"
            )
            fields = {field: current[field] for field in ("name", "issuer", "domain", "serial", "fingerprint")}
            report = AgentHostReport(host="web-1", certificates=(InstalledCertificate(**fields, served=probe),))
            services.hosts.reports.accept_report("alice", report)
            await buyer.send("GET", "alerts")  # fills the caches that the worker must invalidate
            await services.certificates.leaked_versions.run_once()
            services.clock.at += timedelta(minutes=1)
            return [alert for alert in await buyer.send("GET", "alerts") if "web-1" in alert["title"]]

        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY)
        first = await buyer.fetch()
        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY)
        (outdated,) = await list_host_alerts(first)
        await buyer.send("POST", f"alerts/{outdated['id']}/silence", 201, duration="2d", reason="Reload tonight")

        await buyer.send("POST", "certificate/replace-key", 202, name="shop", reason=reason)
        await buyer.buy()
        (alert,) = await list_host_alerts(first)
        if reason == "keyCompromise":
            assert alert["title"].startswith("web-1 uses a compromised key for ")
            assert alert["severity"] == "critical"
            assert not alert["silenced_until"]
            (certificate,) = await buyer.send("GET", "certificates")
            assert certificate["health"]["level"] == "at_risk"
            assert "The key on web-1 was reported as compromised." in certificate["health"]["reasons"][0]["message"]
        else:
            assert alert["silenced_until"]
        assert await list_host_alerts(await buyer.fetch()) == []


async def test_pending_revocation_does_not_advise_the_csr_that_it_prevents():
    async with open_buyer() as buyer:
        await buyer.buy(labels="leaked=yes")
        await buyer.admin.send("POST", "operations/revoke", 202, labels=["leaked=yes"], reason="keyCompromise")
        await buyer.send("POST", "csrs", 409, name="shop")
        (alert,) = await buyer.send("GET", "alerts")
        assert "delete the certificate here" in str(alert)
        assert "CSR" not in str(alert)
