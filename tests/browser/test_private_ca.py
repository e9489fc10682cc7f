"""The pages of a private CA, at a node of their own, because the shared cluster has no such issuer."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from acme_manager.domain.private_ca.ca_hierarchy import certificate_to_pem
from acme_manager.server.web.rendering.templates import FLASH_MESSAGES
from tests.browser.axe import violations
from tests.browser.pages import too_wide_for_phone
from tests.browser.server_thread import server_thread
from tests.support.mutual_tls import mutual_tls
from tests.support.node import API_KEY

# After a test that needs the shared cluster, that cluster would idle throughout this test.
pytestmark = pytest.mark.starts_first


def test_administrator_revokes_a_certificate_and_rotates_the_root(new_person, tmp_path):
    with server_thread(lambda: mutual_tls(tmp_path, embedded=True)) as behind:
        site = behind.value
        client = behind.call(site.issue, "worker")
        person = new_person(site.node.url)
        page = person.page
        person.log_in(API_KEY)
        person.go("issuers")
        page.get_by_role("rowheader").get_by_role("link").first.click()
        page.locator("#more-menu summary").click()
        page.get_by_role("link", name="Revoke a certificate").click()
        assert violations(page, contrast=True) + too_wide_for_phone(person) == []
        page.get_by_role("textbox", name="Certificate").last.fill(certificate_to_pem(client.leaf))
        page.get_by_role("button", name="Revoke certificate").click()
        expect(page.get_by_text(FLASH_MESSAGES["serial-revoked"])).to_be_visible()
        expect(page.locator("#crls").get_by_role("cell", name="Revoked certificates: 1")).to_be_visible()

        page.get_by_role("link", name="Create a new root").click()
        assert violations(page, contrast=True) + too_wide_for_phone(person) == []
        page.get_by_role("button", name="Create root").click()
        expect(page.get_by_text(FLASH_MESSAGES["root-added"])).to_be_visible()
        assert violations(page, contrast=True) + too_wide_for_phone(person) == []
        page.get_by_role("link", name="Retire").first.click()
        assert violations(page, contrast=True) + too_wide_for_phone(person) == []
        page.get_by_label("Type retire to confirm").fill("retire")
        page.get_by_label("Retire the root even if").check()
        page.get_by_role("button", name="Retire root").click()
        expect(page.get_by_text(FLASH_MESSAGES["root-retired"])).to_be_visible()
        expect(page.get_by_text("Retired", exact=True)).to_be_visible()
        page.close()
