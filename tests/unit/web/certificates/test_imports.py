"""The pages for imported certificates."""

from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.services.imports.buyer import OWN_CSR, OWN_KEY, open_buyer
from tests.unit.web.browser import owner


async def test_upload_edit_and_renewal_with_a_warning():
    async with open_buyer() as buyer:
        browser = await owner(buyer.api)
        form = (await browser.get("certificate-import")).form("certificate-import")
        files = {"shop.key": OWN_KEY, "shop.crt": sign_csr(OWN_CSR)}
        refused = await browser.upload(form, files, name="shop")
        assert "chain is incomplete" in refused.wrong()["files"]
        assert OWN_KEY.decode().splitlines()[1] not in refused.text
        page = await browser.follow(await browser.upload(form, files | {"ca.pem": CA_BUNDLE}, name="shop"))
        assert not page.has_form("certificate-renew")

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
