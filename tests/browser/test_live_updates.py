"""User interactions while a page is loading or updating."""

from __future__ import annotations

import re
import time
from collections.abc import Callable

import pytest
from playwright.sync_api import Route, expect

from tests.browser.browser_user import BrowserUser
from tests.browser.conftest import NewPerson
from tests.browser.environment import Stage
from tests.browser.pages import NOWHERE, SHOP, SampleData, issue_certificate
from tests.browser.server_thread import ServerThread

NARROW = {"width": 1000, "height": 800}
MINUTE = 60  # seconds; a page is updated that often even if nothing happens
ROUTE_TIMEOUT_SECONDS = 30
COLUMNS = "domain,name,san,issuer,expires,due,labels,challenge,key_type,issued,serial"


def test_form_is_resubmitted_after_stop_and_token_is_copied_without_https(admin: BrowserUser) -> None:
    page = admin.page
    page.add_init_script("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
    page.clock.install()
    admin.go("token-create")
    admin.fill_owner("stopped")
    page.locator("#in-scope-read").check()
    create = page.get_by_role("button", name="Create token")
    slow = list[Route]()

    def hold(route: Route) -> None:
        slow.append(route)

    page.route("**/token-create", hold)
    with page.expect_request("**/token-create"):
        create.click(no_wait_after=True)
    page.context.new_cdp_session(page).send("Page.stopLoading")
    expect(create).to_have_attribute("aria-busy", "true")
    slow.pop().abort()
    page.unroute("**/token-create")
    page.clock.fast_forward(5000)
    expect(create).to_have_attribute("aria-busy", "true")  # the server may still wait for a leader
    page.clock.fast_forward(5000)
    expect(create).not_to_have_attribute("aria-busy", "true")
    create.click()
    page.get_by_role("button", name="Copy").click()
    expect(page.get_by_role("button", name="Copied")).to_be_focused()
    token = page.get_by_role("group", name="Token", exact=True)
    token.click()
    assert page.evaluate("getSelection().toString()") == token.inner_text()
    page.keyboard.press("/")
    page.keyboard.press("Control+v")
    expect(page.get_by_label("Search everything")).to_have_value(token.inner_text())
    assert len(admin.faults) == 1, admin.faults
    assert "ERR_ABORTED" in admin.faults.pop()


def test_live_update_keeps_scroll_position_and_selection(
    alice: BrowserUser, behind: ServerThread[Stage], furniture: SampleData
) -> None:
    assert furniture
    page = alice.page
    page.set_viewport_size(NARROW)
    alice.go(f"certificates?columns={COLUMNS}&q=example.test")
    table = page.locator("#certificate-list .scroll")
    table.locator("tr", has_text=SHOP["domain"]).locator("code").last.dblclick()
    state = "[document.querySelector('#certificate-list .scroll').scrollLeft, getSelection().toString()]"
    place, marked = page.evaluate(state)
    assert place > 0
    assert marked

    with page.expect_response(lambda one: "/certificates?" in one.url and "later." in one.text()):
        behind.call(issue_certificate, behind.value, "later.example.test")
    assert page.evaluate(state) == [place, marked]
    page.evaluate("getSelection().removeAllRanges()")
    expect(table).to_contain_text("later.example.test")
    assert page.evaluate(state) == [place, ""]


def held_update(person: BrowserUser, old: str, new: str) -> Callable[[], None]:
    """Open the audit log with a paused clock, and return a function that updates it, replacing `old` with `new`."""
    page, updates = person.page, list[Route]()
    page.clock.install(time=0)
    page.clock.pause_at(1)  # no timeout fires while the clock is paused
    person.go("audit")
    page.route("**/audit", lambda route: updates.append(route))  # noqa: PLW0108 Playwright takes no built-in
    for _ in range(MINUTE):
        if not updates:
            page.clock.run_for(1000)
    deadline = time.monotonic() + ROUTE_TIMEOUT_SECONDS
    while not updates:  # the browser reports a request some time after the page has sent it
        assert time.monotonic() < deadline, "the page requested no update"
        page.wait_for_timeout(50)

    def update() -> None:
        response = updates[0].fetch()
        with page.expect_request_finished(lambda one: one == updates[0].request):
            updates[0].fulfill(response=response, body=response.text().replace(f">{old}<", f">{new}<"))
        page.evaluate("fetch('static/icon.svg').then((one) => one.text())")  # it has all the time that it needs

    return update


def test_live_update_waits_while_the_mouse_moves(admin: BrowserUser) -> None:
    page = admin.page
    update = held_update(admin, "Today", "This day")
    page.mouse.move(300, 300)
    update()
    assert page.get_by_role("link", name="This day").count() == 0
    page.clock.run_for(1000)
    expect(page.get_by_role("link", name="This day")).to_be_visible()


def test_stale_preflight_results_are_not_shown(alice: BrowserUser) -> None:
    page, old = alice.page, '<p id="preflight-results">of the old name</p>'
    page.clock.install(time=0)
    page.clock.pause_at(1)
    alice.go("certificate-request")
    path = "**/certificate-check"
    page.route(path, lambda _: None)  # the second check never finishes
    page.route(path, lambda route: route.fulfill(content_type="text/html", body=old), times=1)
    domain = page.locator("#in-domain")
    domain.fill("old.example.test")
    with page.expect_response(path) as checked:
        page.clock.run_for(400)
        page.mouse.move(300, 300)
        page.clock.run_for(150)
    checked.value.finished()
    page.evaluate("fetch('static/icon.svg').then((one) => one.text())")  # it has all the time that it needs
    domain.fill("new.example.test")
    with page.expect_request(path):
        for place in (310, 320, 330):
            page.clock.run_for(200)
            page.mouse.move(place, 300)
    page.clock.run_for(2000)
    assert page.locator("#preflight-results[aria-busy]", has_not_text="of the old name").count() == 1


@pytest.mark.parametrize("tab", ["same", "new"])
def test_click_works_if_page_updates_while_button_is_pressed(admin: BrowserUser, tab: str) -> None:
    page = admin.page
    update = held_update(admin, "Today", " Today ")
    page.get_by_role("link", name="Today").hover()
    page.clock.run_for(1000)  # the mouse rests there
    if tab == "new":
        page.keyboard.down("Control")
        update()
        page.mouse.down()
    else:
        page.mouse.down()
        update()
    with page.context.expect_event("response", lambda one: "/audit?from=" in one.url) as opened:
        page.mouse.up()
    opened.value.finished()


def test_input_typed_before_script_loads_is_searched_and_checked(alice: BrowserUser, furniture: SampleData) -> None:
    assert furniture
    page, scripts = alice.page, list[Route]()
    page.route("**/app.js*", lambda route: scripts.append(route))  # noqa: PLW0108 as above
    for address, field, typed, shown in (
        ("certificates", "#in-q", "no such name", "#certificate-list :text('No matching certificate')"),
        ("certificate-request?issuer=pebble", "#in-domain", "early.example.test", "#passed"),
    ):
        with page.expect_request("**/app.js*"):
            page.goto(f"{alice.url}/ui/{address}", wait_until="commit")
        page.locator(field).fill(typed)
        expect(page.locator(shown)).to_have_count(0)
        scripts.pop().continue_()
        expect(page.locator(shown)).to_be_visible()


def test_shared_link_does_not_change_saved_columns(alice: BrowserUser, furniture: SampleData) -> None:
    assert furniture
    page = alice.page
    alice.go("certificates")
    heads = page.locator("#certificate-list thead")
    page.locator("#columns-menu summary").click()
    page.get_by_label("Serial", exact=True).check()
    expect(heads).to_contain_text("Serial")
    link = page.url
    alice.go("certificates?columns=domain")
    expect(heads).not_to_contain_text("Serial")
    alice.go("certificates")
    expect(heads).to_contain_text("Serial")
    assert "remember" not in link


def test_enter_during_ime_composition_opens_nothing(alice: BrowserUser, furniture: SampleData) -> None:
    assert furniture
    page = alice.page
    alice.go("certificates")
    page.keyboard.press("/")
    keys = page.context.new_cdp_session(page)
    keys.send("Input.imeSetComposition", {"text": "shop", "selectionStart": 4, "selectionEnd": 4})
    found = page.locator("#hits a.hit")
    expect(found.first).to_be_visible()
    enter = {"type": "rawKeyDown", "key": "Enter", "windowsVirtualKeyCode": 229}
    keys.send("Input.dispatchKeyEvent", enter)
    keys.send("Input.insertText", {"text": "shop"})
    page.keyboard.press("ArrowDown")
    expect(found.first).to_be_focused()  # the page is still open, and its shortcuts work again


@pytest.mark.parametrize("locale", ["th-TH", "ar-EG"])
def test_dates_match_the_page_language_in_every_locale(
    new_person: NewPerson, stage: Stage, furniture: SampleData, locale: str
) -> None:
    assert furniture
    person = new_person(locale=locale)
    person.log_in(stage.node.token)
    person.go("certificates?columns=expires")
    expires = person.page.locator("#certificate-list time[datetime]").first
    year = str(expires.get_attribute("datetime"))[:4]
    expect(expires).to_have_attribute("title", re.compile(rf"^\w+day,? \d+ \w+ {year} at "))


def test_open_alert_and_focus_survive_live_update(
    alice: BrowserUser, behind: ServerThread[Stage], furniture: SampleData
) -> None:
    assert furniture
    page = alice.page
    alice.go()
    alert = page.locator("#alerts .alert", has_text=NOWHERE["domain"])
    dismiss = alert.get_by_role("button", name="Dismiss")
    expect(dismiss).to_be_hidden()
    alert.locator("summary").click()
    dismiss.focus()
    page.evaluate("document.getElementById('alerts').title = 'before'")
    behind.call(issue_certificate, behind.value, "ahead.example.test")
    expect(page.locator("#alerts[title=before]")).to_have_count(0)
    expect(dismiss).to_be_focused()


def test_page_updates_when_proxy_buffers_events(alice: BrowserUser, behind: ServerThread[Stage]) -> None:
    alice.page.clock.install()
    alice.page.route("**/ui/events**", lambda _: None)
    alice.go("certificates?q=held")
    behind.call(issue_certificate, behind.value, "held.example.test")
    alice.page.clock.run_for(MINUTE / 4 * 1000)
    expect(alice.page.locator("#certificate-list")).to_contain_text("held.example.test")
