"""Renew now asks for a confirmation if the version check finds a flaw."""

import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE
from tests.unit.server.services.orders.faulty_ca import SHOP, STAGING_URL, FaultyCa, reconfigure, shop_params
from tests.unit.server.web.browser import Form, owner

PAGE = "certificate?owner=alice&name=shop"


@pytest.mark.exhaustive
async def test_confirmation_applies_only_to_the_impact_that_was_shown():
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, shop_params())
        installed = InstalledCertificate(
            name="shop", issuer="test", domain="example.com", fingerprint="f", extra_names="api.example.com"
        )
        api.services.hosts.reports.accept_report(
            "alice", AgentHostReport(host="web9", certificates=(installed,)), sender=""
        )
        browser = await owner(api)
        page = await browser.submit((await browser.get(PAGE)).form("certificate-renew"))
        assert "web9" in page.text
        assert "not valid for api.example.com" in page.text

        reconfigure(api.harness, "test", ca_dir_url=STAGING_URL)
        page = await browser.submit(page.form("certificate-renew"))
        assert "staging CA" in page.text
        assert len(api.harness.ca.placed) == 1
        await browser.submit(page.form("certificate-renew"))
        await api.settle()
        assert api.harness.state.certificates.get(SHOP.key).renewal_count == 1


@pytest.mark.exhaustive
async def test_refused_certificate_can_be_retried_or_accepted():
    async with open_api(ca=FaultyCa()) as api:
        await api.harness.certificates.request(ALICE, shop_params())
        api.harness.ca.fault = "no chain"
        browser = await owner(api)
        renew_now = (await browser.get(PAGE)).form("certificate-renew")
        await browser.submit(renew_now)
        await api.settle()
        page = await browser.submit(renew_now)
        assert "chain is incomplete" in page.text
        retry, accept = map(Form.read, page.root.all("form", action="certificate-renew"))
        for form, orders, renewals in ((retry, 3, 0), (accept, 4, 1)):
            await browser.submit(form)
            await api.settle()
            assert len(api.harness.ca.placed) == orders
            assert api.harness.state.certificates.get(SHOP.key).renewal_count == renewals


async def test_page_warns_about_a_version_without_a_chain():
    async with open_api(ca=FaultyCa()) as api:
        api.harness.ca.fault = "no chain"
        await api.harness.certificates.request(ALICE, shop_params())
        browser = await owner(api)
        assert "because the chain is incomplete" in (await browser.get(PAGE)).text
