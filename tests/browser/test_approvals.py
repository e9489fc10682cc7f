"""Requesting a protected name, and approving it."""

from __future__ import annotations

from playwright.sync_api import expect

from tests.browser.axe import violations
from tests.browser.pages import ISSUED_HEADING

NAME = "checkout.example.test"


def test_certificate_appears_on_the_requesters_open_page_after_approval(admin, alice):
    admin.go("team")
    admin.page.get_by_label("Team name").fill("checkout")
    admin.page.get_by_label("Protected names").fill(NAME)
    admin.page.get_by_role("button", name="Create team").click()

    alice.go("certificate-request?issuer=pebble")
    expect(alice.page.get_by_label("Purpose of the request")).to_be_hidden()
    alice.page.get_by_role("textbox", name="Domains").fill(NAME)
    alice.page.get_by_label("Purpose of the request").fill("New checkout service")
    assert violations(alice.page) == []
    alice.page.get_by_role("button", name="Request approval").click()
    expect(alice.page.locator("h1 .status")).to_have_text("Pending approval")
    assert violations(alice.page) == []

    admin.go("approvals")
    admin.page.get_by_role("row", name="New checkout service").get_by_role("link", name="Deny").click()
    admin.page.get_by_label("Reason").fill("Not before the security review")
    assert violations(admin.page) == []
    admin.page.get_by_role("button", name="Deny request").click()
    expect(alice.page.get_by_text("Reason: Not before the security review")).to_be_visible()

    admin.page.get_by_role("row", name="New checkout service").get_by_role("button", name="Approve").click()
    expect(alice.page.locator("h1")).to_have_text(ISSUED_HEADING)
