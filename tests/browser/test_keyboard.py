"""Keyboard navigation."""

from __future__ import annotations

import re

from playwright.sync_api import Locator, Page, expect

from tests.browser.axe import violations
from tests.browser.browser_user import BrowserUser
from tests.browser.pages import ISSUED_HEADING, SHOP, SampleData


def test_keyboard_reaches_main_controls_and_escape_closes_menus(alice: BrowserUser, furniture: SampleData) -> None:
    assert furniture
    page = alice.page
    alice.go("certificates")
    page.keyboard.press("Tab")
    expect(page.get_by_role("link", name="Skip to content")).to_be_focused()
    expect(page.get_by_role("link", name="Skip to content")).to_be_in_viewport()
    page.keyboard.press("Enter")
    expect(page.locator("#content")).to_be_focused()
    tab_to(page, page.get_by_role("link", name="Request a certificate").first, most=4)  # the last of the actions

    summary = page.locator("#account-menu summary")
    summary.focus()
    page.keyboard.press("Enter")
    expect(page.get_by_role("button", name="Log out")).to_be_visible()
    page.keyboard.press("Tab")
    expect(page.get_by_role("button", name="Log out")).to_be_focused()
    page.keyboard.press("Escape")
    expect(page.get_by_role("button", name="Log out")).to_be_hidden()
    expect(summary).to_be_focused()


def test_partial_name_is_found_from_any_page_by_keyboard(admin: BrowserUser, furniture: SampleData) -> None:
    assert furniture
    page, search = admin.page, admin.page.get_by_label("Search everything")
    admin.go("certificates")
    rows = page.locator("#certificate-list tbody tr").count()
    admin.clicks()
    page.keyboard.press("/")
    expect(search).to_be_focused()
    page.keyboard.type("shpo exam")
    expect(page.locator("#search-dialog [data-announcement]")).to_have_text(
        re.compile("Showing results for “shop exam”")
    )
    assert violations(page) == []
    assert page.locator("#certificate-list tbody tr").count() == rows > 0
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_contain_text(SHOP["domain"])
    page.wait_for_load_state()  # a key that is pressed before the script runs does nothing
    assert admin.clicks() == 0

    page.keyboard.press("Control+k")
    page.keyboard.type("a/b")
    expect(search).to_have_value("a/b")
    expect(page.locator("#search-dialog #hits")).to_have_attribute("data-for", "a/b")
    page.keyboard.press("Escape")
    expect(search).to_be_hidden()
    page.keyboard.press("/")
    page.keyboard.type("who did what")
    expect(page.locator("#search-dialog #hits")).to_have_attribute("data-for", "who did what")
    audit = page.locator("#search-dialog").get_by_role("link", name="Audit log")
    expect(audit).to_be_visible()
    page.keyboard.press("ArrowDown")
    expect(audit).to_be_focused()
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="Audit log")).to_be_visible()


def test_main_menu_entries_are_consecutive_tab_stops(admin: BrowserUser) -> None:
    page = admin.page
    admin.go()
    links = page.get_by_role("navigation", name="Main").get_by_role("link").all()
    links[0].focus()
    for link in links:
        expect(link).to_be_focused()
        page.keyboard.press("Tab")


def test_certificate_is_requested_without_a_mouse(alice: BrowserUser) -> None:
    page = alice.page
    alice.go("certificate-request")
    page.get_by_role("textbox", name="Domains").focus()
    page.keyboard.type("keys.example.test")
    tab_to(page, page.get_by_label("Issuer"))
    page.keyboard.type("web")
    tab_to(page, page.get_by_role("button", name="Request certificate"))
    page.keyboard.press("Enter")
    expect(page.locator("#flash .note")).to_be_visible()
    expect(page.locator("h1")).to_have_text(ISSUED_HEADING)


def tab_to(page: Page, wanted: Locator, most: int = 25) -> None:
    """Press Tab until the element has the focus."""
    for _ in range(most):
        page.keyboard.press("Tab")
        if wanted.evaluate("(element) => element === document.activeElement"):
            return
    raise AssertionError(f"{wanted} is not reached with {most} times Tab")
