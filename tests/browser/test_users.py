"""A colleague is invited, logs in twice, and is removed."""

from __future__ import annotations

from playwright.sync_api import expect

from tests.browser.tour.harness import fill, submit
from tests.support.node import API_KEY


def test_colleague_is_invited_and_removed(new_person) -> None:
    admin = new_person()
    admin.log_in(API_KEY)
    admin.go("users")
    fill("name", "colleague")(admin.page)
    submit("Create invitation link")(admin.page)
    colleague = new_person()
    colleague.page.goto(admin.page.locator("main .copyable code").inner_text())
    submit("Accept invitation")(colleague.page)
    second_browser = new_person()
    second_browser.log_in(colleague.page.locator("main .copyable code").inner_text())
    second_browser.go("users")
    expect(second_browser.page.get_by_text("colleague (you)")).to_be_visible()
    second_browser.leave_page()

    admin.go("users")
    admin.page.locator("main .rows > li", has_text="colleague").locator("summary").click()
    admin.page.get_by_role("link", name="Remove…").click()
    fill("typed", "colleague")(admin.page)
    submit("Remove")(admin.page)
    colleague.page.get_by_role("link", name="I have saved the key").click()
    expect(colleague.page.get_by_role("heading", name="Log in")).to_be_visible()
