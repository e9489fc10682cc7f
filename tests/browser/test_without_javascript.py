"""The UI without JavaScript: plain forms, and pages that reload automatically while they wait."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from acme_manager.server.web.rendering.templates import FLASH_MESSAGES
from tests.browser.conftest import NewPerson
from tests.browser.environment import Stage
from tests.browser.pages import ISSUED_HEADING
from tests.browser.server_thread import ServerThread
from tests.browser.slow_ca import hold_next_finalization


def test_a_certificate_is_requested_found_renewed_and_deleted_without_a_script(
    new_person: NewPerson, behind: ServerThread[Stage]
) -> None:
    person = new_person(java_script_enabled=False)
    page = person.page
    person.go("certificate-request")
    person.log_in(behind.value.node.token)
    page.get_by_role("textbox", name="Domains").fill("plain.example.test")
    page.get_by_label("Issuer").select_option("web")
    page.get_by_role("button", name="Dry run").click()
    expect(page.locator("#passed")).to_be_visible()
    expect(page.get_by_role("textbox", name="Domains")).to_have_value("plain.example.test")
    with hold_next_finalization(behind):
        page.get_by_role("button", name="Request certificate").click()
        expect(page.get_by_text(FLASH_MESSAGES["requested"])).to_be_visible()
        expect(page.locator("#attempts [aria-current=step]")).to_contain_text("finalized")
    expect(page.locator("h1")).to_have_text(ISSUED_HEADING)

    person.navigate("Certificates")
    page.get_by_role("searchbox").fill("plain")
    page.get_by_role("button", name="Search").click()
    expect(page).to_have_url(re.compile(r"q=plain"))
    expect(page.locator("#certificate-list tbody tr")).to_have_count(1)
    page.get_by_role("link", name="Search").click()
    page.get_by_role("searchbox").fill("plian")
    page.get_by_role("button", name="Search").click()
    page.get_by_role("link", name="plain.example.test Not deployed yet").click()

    with hold_next_finalization(behind):
        page.get_by_role("button", name="Renew now").click()
        expect(page.locator("h1 .status-reason")).to_have_text("In progress")
    expect(page.locator("h1")).to_have_text(ISSUED_HEADING)
    page.get_by_role("link", name="History").click()
    expect(page.locator("#versions tbody tr")).to_have_count(2)

    page.locator("#more-menu summary").click()
    page.get_by_role("link", name="Delete…").click()
    page.get_by_role("button", name="Delete").click()
    expect(page.get_by_text(FLASH_MESSAGES["deleted"])).to_be_visible()
    expect(page.get_by_role("link", name="plain.example.test")).to_have_count(0)
    page.locator("#account-menu summary").click()
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_text("You have logged out")).to_be_visible()
