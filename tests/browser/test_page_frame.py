"""The frame around every page: the menu on a phone, toasts, and the message about a lost connection."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from acme_manager.server.web.rendering.templates import FLASH_MESSAGES
from tests.browser.browser_user import PHONE
from tests.browser.conftest import NewPerson
from tests.browser.server_thread import ServerThread, server_thread
from tests.unit.server.api.socket_server import Server, open_server

CONNECTION_LOST = "Connection lost. Reload the page."


@pytest.fixture(scope="module")
def server() -> Iterator[ServerThread[Server]]:
    with server_thread(open_server) as opened:
        yield opened


def test_phone_menu_and_toasts_work_without_javascript(new_person: NewPerson, server: ServerThread[Server]) -> None:
    person = new_person(server.value.url, viewport=PHONE, java_script_enabled=False)
    page = person.page
    person.log_in("admin")
    expect(page.get_by_role("navigation", name="Main")).to_be_hidden()
    page.get_by_role("button", name="Menu").click()
    page.get_by_text("Other features").click()
    person.navigate("Cluster")
    expect(page).to_have_title("Cluster · ACME Manager")
    person.go("cluster?said=forgotten")
    expect(page.get_by_text(FLASH_MESSAGES["forgotten"])).to_be_in_viewport()
    expect(page.locator(".toasts")).to_have_css("position", "static")  # it can't be closed, so it covers nothing


def test_toast_closes_and_lost_connection_is_shown_until_it_is_back(
    new_person: NewPerson, server: ServerThread[Server]
) -> None:
    person = new_person(server.value.url)
    page = person.page
    person.log_in("admin")
    page.clock.install()
    page.route("**/ui/events**", lambda route: route.abort("aborted"))
    person.go("hosts?said=dismissed-host")
    toast = page.get_by_text(FLASH_MESSAGES["dismissed-host"])
    page.get_by_role("button", name="Close message").click()
    expect(toast).to_be_hidden()

    page.route("**/ui/hosts?*", lambda route: route.abort("aborted"))
    page.clock.run_for(15_000)
    expect(page.get_by_role("alert")).to_contain_text(CONNECTION_LOST)
    expect(page.get_by_role("button", name="Reload")).to_be_visible()

    page.unroute("**/ui/hosts?*")
    page.clock.run_for(15_000)
    expect(page.get_by_text(CONNECTION_LOST)).to_be_hidden()
    expect(toast).to_be_hidden()
