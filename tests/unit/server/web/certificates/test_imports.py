"""The pages for imported certificates."""

import pytest
from structlog.testing import capture_logs

from acme_manager.domain.access.token import Scope
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.fakes.hierarchy import make_ca
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.services.features.imports.buyer import NAMES, OWN_CSR, OWN_KEY, Buyer, open_buyer
from tests.unit.server.web.browser import administrator, owner


@pytest.mark.exhaustive
async def test_upload_edit_and_renewal_with_a_warning():
    async with open_buyer() as buyer:
        browser = await owner(buyer.api)
        form = (await browser.get("certificate-import")).form("certificate-import")
        files = {"shop.key": OWN_KEY, "shop.crt": sign_csr(OWN_CSR)}
        refused = await browser.upload(form, files, name="shop")
        assert "chain is incomplete" in refused.text
        assert OWN_KEY.decode().splitlines()[1] not in refused.text
        page = await browser.follow(await browser.upload(form, files | {"ca.pem": CA_BUNDLE}, name="shop"))
        assert not page.has_form("certificate-renew")
        assert (await buyer.fetch())["bundle"]

        edit_form = (await browser.get("certificate-update?owner=alice&name=shop")).form("certificate-update")
        assert "Ask Pat" in (await browser.follow(await browser.submit(edit_form, renewal_note="Ask Pat"))).text

        csr_page = await browser.follow(await browser.submit(await browser.open_confirmation(page, "csr-create")))
        csr = await buyer.get_csr()
        assert csr.splitlines()[1] in csr_page.text
        form = await browser.open_confirmation(csr_page, "certificate-import")
        warned = await browser.upload(form, {"": b""}, text=sign_csr(csr, names=["shop.example.com"]).decode())
        assert "does not cover www.example.com" in warned.text
        await browser.upload(warned.form("certificate-import"), {"": b""}, accept_warnings="on")
        assert (await buyer.fetch())["renewal_count"] == 1


@pytest.mark.exhaustive
async def test_import_shows_the_affected_hosts_and_can_be_confirmed():
    async with open_buyer() as buyer:
        await buyer.buy()
        buyer.install_on_host("web9")
        browser = await owner(buyer.api)
        form = (await browser.get("certificate-import?owner=alice&name=shop")).form("certificate-import")
        files = {"shop.pem": sign_csr(OWN_CSR, names=[NAMES["domain"]], ca=make_ca("Other CA")) + OWN_KEY}
        warned = await browser.upload(form, files)
        for text in ("web9", "not valid for www.example.com", "chain is incomplete"):
            assert text in warned.text
        await browser.upload(warned.form("certificate-import"), files, allow_in_use="on")
        assert (await buyer.fetch())["renewal_count"] == 1


async def test_invalid_reminder_period_does_not_name_a_server_setting():
    async with open_buyer() as buyer:
        browser = await owner(buyer.api)
        form = (await browser.get("certificate-import")).form("certificate-import")
        refused = await browser.upload(form, {"shop.pem": sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY}, renewal_days="x")
        assert "whole numbers of days" in refused.wrong()["renewal_days"]
        assert "cert_days_renewal" not in refused.text


async def test_csr_for_a_compromised_key_is_not_offered():
    async with open_buyer() as buyer:
        await buyer.send("POST", "certificate", 503, name="twin", issuer="imported", csr=OWN_CSR, **NAMES)
        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY)
        await buyer.send("POST", "certificate/replace-key", 202, name="shop")

        assert "compromised" in (await buyer.send("POST", "csrs", 409, name="twin"))["detail"]
        page = await (await owner(buyer.api)).get("csr?owner=alice&name=twin")
        assert OWN_CSR.splitlines()[1] not in page.text
        assert page.has_form("csr-cancel")


@pytest.mark.exhaustive
async def test_replaced_version_that_needs_revocation_is_logged_as_an_error():
    async with open_buyer() as buyer:
        await buyer.buy()
        with capture_logs() as logs:
            leaked = await buyer.buy()
            await buyer.send("POST", "certificate/replace-key", 202, name="shop")
            await buyer.buy()
        assert [log["serial"] for log in logs if log["log_level"] == "error"] == [leaked["settings"]["serial"]]


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_installed", [False, True])
async def test_lock_out_cancels_only_the_pending_csr_of_the_host(is_installed):
    request = {"issuer": "imported", "csr": OWN_CSR, **NAMES}
    async with open_buyer() as buyer, audited(buyer.api):
        host = Buyer(buyer.api, buyer.api.token(Scope.CREATE))
        await host.send("POST", "certificate", 503, name="shop", **request)
        await buyer.send("POST", "certificate", 503, name="other-host", **request)
        await host.get_csr(name="server-key", **NAMES)
        installed = ()
        if is_installed:
            await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE)
            await buyer.get_csr()
            installed = (InstalledCertificate(name="shop", issuer="imported", domain=NAMES["domain"], fingerprint="f"),)
        report = AgentHostReport(host="web1", certificates=installed)
        buyer.api.services.hosts.reports.accept_report("alice", report, sender="t-alice-create")
        page = await (await administrator(buyer.api)).get("host-lock-out?owner=alice&host=web1")
        assert "These CSRs are canceled" in page.text

        result = await buyer.admin.send("POST", "hosts/lock-out", 202, owner="alice", host="web1")
        assert result["canceled_csrs"] == ["alice/shop"]
        assert [csr["name"] for csr in await buyer.send("GET", "csrs")] == ["other-host", "server-key"]
        if is_installed:
            await buyer.send("POST", "csrs", 409, name="shop")
            assert "waits until a person has revoked" in str(await buyer.send("GET", "certificates"))


@pytest.mark.exhaustive
async def test_no_page_offers_to_revoke_an_imported_certificate():
    async with open_buyer() as buyer:
        await buyer.buy()
        await buyer.buy()
        admin = await administrator(buyer.api)
        query = "owner=alice&name=shop"
        for address in (f"certificate?{query}&tab=history", f"certificate-delete?{query}"):
            page = await admin.get(address)
            assert (page.status, "certificate-revoke" in page.body) == (200, False)
        assert "can't revoke an imported certificate" in (await admin.get(f"certificate-revoke?{query}")).text
        form = page.form("certificate-delete")
        refusal = await admin.submit(form, revoke="on", reason="superseded", confirm="shop")
        assert (refusal.status, buyer.api.harness.base.follow_ups.list_open()) == (400, {})
