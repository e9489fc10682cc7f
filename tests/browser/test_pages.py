"""Accessibility and layout of every page.

Administrators open the main pages on a desktop, which is also narrowed to phone width. Owners open a list, a
certificate and a form on a phone in dark mode. `--long` opens all their pages, and test_tour.py checks every state.
"""

from __future__ import annotations

import re
from datetime import datetime
from itertools import combinations
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import Route, expect

from tests.browser.axe import check_many, violations
from tests.browser.browser_user import DESKTOP, PHONE, TABLET, BrowserUser
from tests.browser.conftest import NewPerson
from tests.browser.environment import Stage
from tests.browser.layout_shifts import find_layout_shifts, record_layout_shifts
from tests.browser.pages import (
    CERTIFICATES,
    SHOP,
    ZOOMED,
    SampleData,
    admin_page_urls,
    issue_certificate,
    list_page_paths,
    owner_page_urls,
    too_wide_for_phone,
)
from tests.browser.server_thread import ServerThread
from tests.support.node import API_KEY
from tests.support.page_checkers import HTML_CODESNIFFER

# Together, these pages have nearly all components.
RICH = (
    "certificates",
    "certificate",
    "certificate-request",
    "audit",
)
# One page of each section and of each pattern: list, detail page, form, destructive action and empty state.
MAIN = (*RICH, "home", "no certificate", "certificate-revoke", "hosts", "issuer", "approvals", "readiness", "team")
MAIN_ON_PHONE = ("certificates", "certificate", "certificate-pkcs12")
FAR_AWAY = {"locale": "de-DE", "timezone_id": "Asia/Tokyo"}  # a script formats times for the viewer


def test_axe_detects_violations(admin: BrowserUser) -> None:
    check_many(admin.page)
    admin.go()
    # Outside of the region that live updates replace.
    admin.page.evaluate("""() => {
      document.body.insertAdjacentHTML("beforeend", '<img src="static/icon.svg"><p>faint</p>');
      document.body.lastElementChild.style.cssText = "color: #bbb; background: #fff";
    }""")
    assert {violation.partition(":")[0] for violation in violations(admin.page)} >= {"image-alt", "color-contrast"}
    if HTML_CODESNIFFER.exists():
        assert [
            violation
            for violation in violations(admin.page, contrast=False)
            if "1_4_3" in violation and "faint" in violation
        ]


def test_times_are_in_viewers_zone_with_exact_time_on_hover(new_person: NewPerson) -> None:
    person = new_person(timezone_id="Asia/Tokyo")
    person.go("login")
    shown = person.page.locator("footer time")
    at = datetime.fromisoformat(shown.get_attribute("datetime") or "")
    expect(shown).to_have_text(f"{at.astimezone(ZoneInfo('Asia/Tokyo')):%-d %b %Y, %H:%M}")
    expect(shown).to_have_attribute("title", re.compile(re.escape(f"{at:%Y-%m-%dT%H:%M:%SZ}")))
    kept = {cookie["name"]: cookie["value"] for cookie in person.page.context.cookies()}
    assert kept["acme_manager_zone"] == "Asia/Tokyo"  # for the viewer's date filters


@pytest.mark.parametrize("place", [pytest.param("url", marks=pytest.mark.long), "below"])
def test_request_can_be_tried_in_api_documentation(new_person: NewPerson, stage: Stage, place: str) -> None:
    person = new_person(getattr(stage, place))
    person.page.route("**/doc.json", _health_alone)  # rendering all routes is slow
    person.page.goto(f"{person.url}/swagger")
    route = person.page.locator(".opblock")
    route.locator(".opblock-summary-control").click()
    route.get_by_role("button", name="Try it out").click()
    route.get_by_role("button", name="Execute").click()
    expect(route.locator(".live-responses-table tbody .response-col_status")).to_have_text("200")
    expect(route.locator(".request-url pre")).to_have_text(f"{person.url}/health")


def _health_alone(route: Route) -> None:
    response = route.fetch()
    record = response.json()
    route.fulfill(response=response, json=record | {"paths": {"/health": record["paths"]["/health"]}})


def test_admin_pages_have_no_violations(
    new_person: NewPerson, furniture: SampleData, request: pytest.FixtureRequest
) -> None:
    person = new_person(**FAR_AWAY)
    record_layout_shifts(person)
    check_many(person.page)
    person.log_in(API_KEY)
    problems = {}
    long = request.config.getoption("--long")
    for name, address in admin_page_urls(furniture).items():
        if name not in MAIN and not long:
            continue
        person.page.set_viewport_size(DESKTOP)
        problems[name] = find_layout_shifts(person, address)
        problems[name] += violations(person.page, contrast=name in RICH or long)
        problems[name] += crowded(person) + too_wide_for_phone(person)
    assert {where: page_problems for where, page_problems in problems.items() if page_problems} == {}


def test_host_error_and_host_name_both_have_room(admin: BrowserUser, furniture: SampleData) -> None:
    admin.go("hosts")
    label = '<span class="status">Old certificate installed</span>'
    wrong = f"(cell) => cell.innerHTML += '{label} {'shows a certificate of another serial ' * 5}'"
    admin.page.locator("#host-list td[data-label=Certificates]").first.evaluate(wrong)
    assert crowded(admin) + too_wide_for_phone(admin) == []


def test_long_name_causes_no_horizontal_overflow(
    alice: BrowserUser, behind: ServerThread[Stage], furniture: SampleData
) -> None:
    assert furniture
    name = f"{'a' * 63}.{'b' * 63}.example.test"
    behind.call(issue_certificate, behind.value, name)
    long = urlencode({**SHOP, "domain": name})
    for page in ("certificate", "certificate-update", "certificate-delete"):
        alice.go(f"{page}?{long}")
        assert too_wide_for_phone(alice) == [], page


def test_long_owners_and_labels_do_not_overflow_the_card(admin: BrowserUser, behind: ServerThread[Stage]) -> None:
    async def keep(stage: Stage) -> None:
        token = await stage.node.new_token("operations-department-of-the-northern-region")
        request_body = {"issuer": "pebble", "domain": "north.example.test", "labels": f"team=north,note={'long-' * 12}"}
        async with stage.node.client(token) as client:
            (await client.post(CERTIFICATES, json=request_body)).raise_for_status()

    behind.call(keep, behind.value)
    admin.go("certificates")
    expect(admin.page.locator("#certificate-list")).to_contain_text("north.example.test")
    assert crowded(admin) == []


def test_owner_pages_have_no_violations(
    new_person: NewPerson, stage: Stage, furniture: SampleData, request: pytest.FixtureRequest
) -> None:
    person = new_person(**FAR_AWAY)
    record_layout_shifts(person)
    person.page.context.add_cookies([{"name": "acme_manager_theme", "value": "dark", "url": person.url}])
    person.log_in(stage.node.token)
    problems = {}
    for name, address in {**owner_page_urls(), "certificate-pkcs12": f"certificate-pkcs12?{urlencode(SHOP)}"}.items():
        if name in MAIN_ON_PHONE or request.config.getoption("--long"):
            person.page.set_viewport_size(PHONE)
            problems[name] = find_layout_shifts(person, address) + seen_on_phone(person)
    assert {where: page_problems for where, page_problems in problems.items() if page_problems} == {}


def test_error_pages_have_no_violations(new_person: NewPerson, furniture: SampleData) -> None:
    person, problems = new_person(), {}
    page = person.page
    person.go("login")
    problems["login"] = violations(page) + too_wide_for_phone(person)  # the next pages have a phone's width
    page.get_by_label("API key or token").fill("nonsense")
    with person.foreseeing(401):
        page.get_by_role("button", name="Log in", exact=True).click()
        expect(page.get_by_role("alert")).to_be_visible()
    problems["login refused"] = violations(page)
    person.log_in(API_KEY)
    with person.foreseeing(404):
        person.go("certificate?owner=alice&issuer=pebble&domain=nobody.example.test")
    problems["not found"] = seen_on_phone(person)
    person.go("certificate-request")
    person.fill_owner("a/b")
    page.get_by_role("textbox", name="Domains").fill("not a name")
    page.get_by_label("Issuer").select_option("pebble")
    with person.foreseeing(400):
        page.get_by_role("button", name="Request certificate").click()
        expect(page.get_by_role("alert")).to_be_visible()
    problems["form refused"] = seen_on_phone(person)
    assert {where: page_problems for where, page_problems in problems.items() if page_problems} == {}


def test_gossip_counters_of_a_long_running_node_fit_a_phone(admin, furniture):
    admin.page.set_viewport_size(ZOOMED)
    admin.go("cluster")
    overflow = admin.page.evaluate("""() => {
        document.querySelector('#diagnostics').open = true;
        for (const cell of document.querySelectorAll('#gossip td.number')) cell.textContent = '123,456,789';
        return document.documentElement.scrollWidth - innerWidth;
    }""")
    assert overflow <= 0


def test_every_page_is_covered(furniture: SampleData) -> None:
    checked = {address.partition("?")[0] for address in admin_page_urls(furniture).values()}
    private_ca = {"private-ca", "private-ca-revoke", "root-add", "root-retire"}  # see test_private_ca.py
    in_tour = {
        "login",
        "certificate-copy",
        "certificate-key",
        "certificate-pkcs12",
        "cluster-forget",
        "acme-client-refuse",
        "token-limit",
        "install-commands",
        "host-migrate",
        "host-migration",
    }
    in_tour |= {"certificate-import", "certificate-automate", "csr-create", "csr", "csrs"}
    in_tour |= {
        "alert-silence",
        "offboarding",
        "user-offboard",
        "user-demote",
        "access-review",
        "restore-review",
        "users",
        "host-move-keys",
        "invitation",
    }
    in_tour |= {"issuer-edit", "issuer-delete", "dns-credentials-edit", "dns-credentials-delete"}
    assert list_page_paths() - checked == {*in_tour, *private_ca}


def test_phone_layout_has_collapsible_menu_and_card_tables(new_person: NewPerson, furniture: SampleData) -> None:
    person = new_person(viewport=PHONE, is_mobile=True, has_touch=True)
    page = person.page
    person.log_in(API_KEY)
    menu = page.get_by_role("navigation", name="Main")
    expect(menu).to_be_hidden()
    page.get_by_role("button", name="Menu").tap()
    menu.get_by_role("link", name="Certificates").tap()
    expect(page).to_have_title("Certificates · ACME Manager")
    expect(menu).to_be_hidden()
    row = page.locator("#certificate-list tbody tr").filter(has_text="www.example.test")
    expect(row).to_be_visible()
    boxes = row.locator("th, td:not(.select-cell)").evaluate_all(
        "(cells) => cells.map((one) => one.getBoundingClientRect().toJSON()).filter((one) => one.height)"
    )
    assert len(boxes) > 3
    for one, other in combinations(boxes, 2):
        assert (
            min(one["bottom"], other["bottom"]) <= max(one["top"], other["top"]) + 1
            or min(one["right"], other["right"]) <= max(one["left"], other["left"]) + 1
        )


def seen_on_phone(person: BrowserUser) -> list[str]:
    """Return the violations of the open page at phone width."""
    return too_wide_for_phone(person) + violations(person.page)


def crowded(person: BrowserUser) -> list[str]:
    """Return the tables and host rows that overflow in half a window, or at the minimum width of a wider layout."""
    problems = list[str]()
    if not person.page.locator(".card table, td .nowrap code, #host-list tbody th").count():
        return problems  # as each width is drawn
    for width in (DESKTOP["width"], 1440, 1200, TABLET["width"]):
        person.page.set_viewport_size({**TABLET, "width": width})
        problems += person.page.evaluate(
            """[...document.querySelectorAll(".card table")].filter((one) =>
              one.getBoundingClientRect().right > one.closest(".card").getBoundingClientRect().right
            ).map((one) => `a table is outside of the card at ${innerWidth} pixels: ${one.innerText.slice(0, 80)}`)"""
        )
        problems += person.page.evaluate(
            """[...document.querySelectorAll("td .nowrap code, #host-list tbody th")].filter((one) => {
              const text = document.createRange();
              text.selectNodeContents(one);
              return new Set([...text.getClientRects()].map((line) => line.top)).size > 1;
            }).map((one) => `in several lines at ${innerWidth} pixels: ${one.innerText}`)"""
        )
    return problems
