"""The UI behind a proxy that serves it below `/acme/`, and sends each request to a random node."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from scripts.support import website
from tests.browser.conftest import NewPerson
from tests.browser.environment import PASSWORD, PREFIX, Stage
from tests.browser.pages import ISSUED_HEADING, at_provider


def test_ui_works_below_a_path_prefix_on_any_node(new_person: NewPerson, stage: Stage) -> None:
    person = new_person(stage.below)
    page = person.page
    person.go()
    person.log_in(stage.node.token)
    cookies = {cookie["name"]: cookie["path"] for cookie in page.context.cookies()}
    assert cookies["acme_manager_session"] == f"{PREFIX}/ui"
    person.navigate("Certificates")
    page.get_by_role("link", name="Request a certificate").first.click()
    page.get_by_role("textbox", name="Domains").fill("below.example.test")
    page.get_by_label("Issuer").select_option("pebble")
    expect(page.locator("#passed")).to_be_visible()
    page.get_by_role("button", name="Request certificate").click()
    expect(page).to_have_url(re.compile(re.escape(f"{stage.below}/ui/certificate?")))
    person.stay()
    expect(page.locator("h1")).to_have_text(ISSUED_HEADING)
    assert person.stayed()
    page.get_by_role("link", name="ACME Manager").click()
    expect(page).to_have_url(f"{stage.below}/ui/")


def test_help_opens_the_manual_and_its_search_works(new_person: NewPerson, stage: Stage) -> None:
    """A `BrowserUser` also fails the test on a request to another host, and on a violation of the security policy."""
    website.build()
    person = new_person(stage.below)
    page = person.page
    person.go("login")
    page.get_by_role("link", name="Help").click()
    page.get_by_role("button", name="Search").click()
    page.get_by_role("combobox").fill("OIDC")
    page.get_by_role("option").filter(has=page.get_by_role("listitem").filter(has_text="Access")).first.click()
    expect(page).to_have_url(re.compile(re.escape(f"{stage.below}/ui/manual/access/")))


def test_proxy_basic_auth_does_not_end_session(new_person: NewPerson, stage: Stage) -> None:
    person = new_person(stage.guarded, http_credentials=PASSWORD)
    with person.foreseeing(401):  # from the proxy, before Chromium sends the password
        person.go()
    person.log_in(stage.node.token)
    person.navigate("Certificates")
    expect(person.page).to_have_url(f"{stage.guarded}/ui/certificates")
    expect(person.page.locator("#account-menu")).to_be_visible()


def test_sso_login_grants_the_roles_of_the_groups(new_person: NewPerson, stage: Stage) -> None:
    root = at_provider(new_person(stage.below), "root")
    expect(root.page.get_by_role("link", name="Settings")).to_be_visible()
    expect(root.page.locator("#account-menu")).to_contain_text("Administrator")

    alice = new_person(stage.below)
    alice.go("certificates?q=x")
    at_provider(alice, "alice")
    expect(alice.page).to_have_url(f"{stage.below}/ui/certificates?q=x")
    expect(alice.page.locator("#account-menu")).to_contain_text("Owner web")
    expect(alice.page.get_by_role("link", name="Settings")).to_have_count(0)
    alice.page.locator("#account-menu summary").click()
    alice.page.get_by_role("button", name="Log out").click()
    expect(alice.page.get_by_text("You have logged out")).to_be_visible()
    alice.go("certificates")
    expect(alice.page).to_have_title("Log in · ACME Manager")

    mallory = new_person(stage.below)
    with mallory.foreseeing(401), mallory.foreseeing(403):
        at_provider(mallory, "mallory")
        expect(mallory.page.get_by_role("alert")).to_contain_text("group")
