"""Common tasks and the clicks that they take, on an in-memory node with one owner's certificates."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio
from msgspec.structs import replace
from playwright.sync_api import Page, expect

from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.server.web.rendering.templates import FLASH_MESSAGES
from tests.browser.browser_user import PHONE, BrowserUser
from tests.browser.conftest import NewPerson
from tests.browser.pages import ISSUED_HEADING
from tests.browser.server_thread import ServerThread, server_thread
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.socket_server import Server, open_server
from tests.unit.server.services.harness import ALICE, NOW, certificate_params

# After a test that needs the shared cluster, that cluster would idle throughout these tests.
pytestmark = pytest.mark.starts_first

MANY = 24
MUNICH = "xn--mnchen-3ya.example.com"
REFUSED = "refused.example.com"


@asynccontextmanager
async def open_office() -> AsyncIterator[Server]:
    """Open a node with Alice's certificates: one has expired, one expires this week, and one request has failed."""
    refusing = False

    async def refuse(step: str) -> None:
        if refusing:
            raise IssuanceFailed("the CA says no")

    async with open_server(before=refuse) as server, audited(server.api):
        harness = server.api.harness
        names = [f"shop{number:02}.example.com" for number in range(MANY)]
        for domain in (
            *names,
            MUNICH,
            "edited.example.com",
            "gone.example.com",
            "late.example.com",
            "soon.example.com",
        ):
            issued_record = await harness.certificates.request(
                ALICE, certificate_params(domain=domain, labels="env=prod")
            )
            left = {"late": timedelta(hours=-3), "soon": timedelta(days=5)}.get(domain.partition(".")[0])
            if left is not None:
                changed = replace(issued_record.certificate, expires=format_go_time(NOW + left))
                harness.state.certificates.put(changed.id.key, changed)
                failing = RenewalState(
                    leaf=changed.fingerprint, failures=3, error="no", retry_at=NOW + timedelta(hours=1)
                )
                harness.state.renewals.put(changed.id.key, failing)
        refusing = True
        with pytest.raises(IssuanceFailed):
            await harness.certificates.request(
                ALICE, certificate_params(domain=REFUSED, san="www.example.com", labels="env=prod")
            )
        refusing = False
        yield server


@pytest.fixture(scope="module")
def office() -> Iterator[ServerThread[Server]]:
    with server_thread(open_office) as opened:
        yield opened


@pytest.fixture
def anna(logged_in: Callable[[str, str], BrowserUser], office: ServerThread[Server]) -> BrowserUser:
    """An administrator."""
    return logged_in(office.value.url, "admin")


def address_of(domain: str, page: str = "certificate") -> str:
    return f"{page}?owner=alice&issuer=test&domain={domain}"


def test_phone_shows_expired_certificates_and_next_expiries(
    new_person: NewPerson, office: ServerThread[Server]
) -> None:
    person = new_person(office.value.url, viewport=PHONE)
    person.log_in("admin")
    person.go("certificates")
    row = person.page.locator("#certificate-list tbody tr").first
    expect(row.get_by_text("Expired", exact=True)).to_be_visible()
    expect(row.get_by_text("ECDSA P-256")).to_be_hidden()  # an entry has two lines
    person.clicks()
    person.go()
    expect(person.page.locator("#status-title")).to_have_text("Outage in progress")
    expect(person.page.locator("#status")).to_contain_text("Next outage expected in")
    first = person.page.locator("#alerts .alert").first
    expect(first.get_by_role("heading")).to_be_in_viewport()
    expect(first).to_contain_text("late.example.com")
    assert person.clicks() == 0
    first.get_by_role("button", name="Retry now").click()
    expect(person.page.locator("h1")).to_have_text(ISSUED_HEADING)
    person.go()
    expect(person.page.locator("#status-title")).to_contain_text("Outage expected in")
    expect(person.page.locator("#status")).to_contain_text("soon.example.com")


def test_search_accepts_common_spellings_and_expiring_filter_is_in_view(anna: BrowserUser) -> None:
    page, rows = anna.page, anna.page.locator("#certificate-list tbody tr")
    anna.go("certificates")
    page.get_by_role("searchbox").fill("münchen")
    expect(rows).to_have_count(1)
    expect(rows).to_contain_text("münchen.example.com")
    page.get_by_role("searchbox").fill("")
    expect(rows).not_to_have_count(1)
    page.get_by_role("combobox", name="Expires").select_option("7")
    expect(rows.filter(has_text="shop")).to_have_count(0)
    expect(rows.filter(has_text="soon.example.com")).to_have_count(1)
    assert anna.clicks() == 0


def test_selected_certificates_are_labelled_and_replaced_from_the_list(anna: BrowserUser) -> None:
    page = anna.page
    for action in ("Edit labels", "Replace"):
        anna.go("certificates?limit=100")
        page.get_by_role("searchbox").fill("shop")
        expect(page.locator("#certificate-list tbody tr")).to_have_count(MANY)
        anna.clicks()
        page.get_by_label("Select all on this page").click()
        expect(page.get_by_text(f"{MANY} selected")).to_be_in_viewport()
        page.get_by_role("button", name=action, exact=True).click()
        if action == "Edit labels":
            page.get_by_label("Add").fill("team=shop")
            page.get_by_role("button", name="Change labels").click()
            expect(page.get_by_text(f"Changed the labels of {MANY} certificates")).to_be_visible()
        else:
            page.get_by_label("Type the number").fill(str(MANY))
            page.get_by_role("button", name=f"Replace {MANY} certificates").click()
            expect(page.get_by_text(FLASH_MESSAGES["started"])).to_be_visible()
        assert anna.clicks() == 3
    anna.go("certificates?label=team%3Dshop")
    expect(page.locator("#certificate-list tbody tr")).to_have_count(MANY)


def test_selection_survives_search_pagination_and_navigation(anna: BrowserUser) -> None:
    page, search, number = anna.page, anna.page.get_by_role("searchbox"), anna.page.locator("[data-selected-count]")
    anna.go("certificates")
    for found, name in enumerate(("shop01.example.com", "soon.example.com"), 1):
        search.fill("there is no such name")
        expect(page.locator("#certificate-list tbody tr")).to_have_count(0)
        search.fill(name)
        expect(page.locator("#certificate-list tbody tr")).to_have_count(1)
        page.get_by_label("Select all on this page").check()
        expect(number).to_have_text("1 selected" if found == 1 else "2 selected, 1 not shown")
    search.fill("")
    expect(number).to_have_text("2 selected")
    expect(page.get_by_label("Select shop01.example.com")).to_be_checked()
    search.fill("shop02")
    expect(number).to_have_text("2 selected, 2 not shown")
    anna.go("certificates?q=shop&limit=10")
    expect(number).to_have_text("0 selected")
    page.get_by_label("Select all on this page").check()
    page.get_by_role("link", name="Next", exact=True).click()
    expect(number).to_have_text("10 selected, 10 not shown")
    page.locator("#certificate-list tbody input").first.check()
    page.locator("#certificate-list tbody a").first.click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("example.com")
    page.go_back()
    expect(number).to_have_text("11 selected, 10 not shown")
    page.get_by_role("link", name="Domain").click()
    expect(number).to_contain_text("11 selected")
    page.get_by_role("button", name="Replace").click()
    expect(page.get_by_role("heading", name="Replace 11 certificates?")).to_be_visible()


def test_selecting_all_matches_replaces_the_selected_rows(anna: BrowserUser) -> None:
    page = anna.page
    anna.go("certificates?q=shop&limit=10")
    page.get_by_label("Select all on this page").check()
    page.get_by_role("link", name=f"Select all {MANY} matches").click()
    expect(page.get_by_text(f"All {MANY} matches selected")).to_be_in_viewport()
    expect(page.get_by_role("button", name="Replace")).to_have_count(1)
    page.get_by_role("link", name="Clear", exact=True).click()
    expect(page.locator("[data-selected-count]")).to_have_text("0 selected")


def test_audit_log_cuts_off_no_object_or_actor(anna: BrowserUser, office: ServerThread[Server]) -> None:
    api = office.value.api

    async def request_forbidden_name() -> None:
        body = {"issuer": "test", "domain": "checkout.payments.internal.example.org"}
        await api.client.post("/api/v1/certificate", json=body, headers=api.token(domains=("example.com",)))

    office.call(request_forbidden_name)
    anna.page.set_viewport_size({"width": 1280, "height": 800})
    anna.go("audit")
    parts = anna.page.locator(".audit-table td, .audit-table td > span")
    expect(anna.page.locator(".audit-object").first).to_contain_text("checkout.payments")
    assert not parts.evaluate_all("parts => parts.filter(part => part.scrollWidth > part.clientWidth + 1).length")


def test_back_and_reload_restore_input_without_resubmitting(anna: BrowserUser) -> None:
    page, hosts = anna.page, anna.page.get_by_role("link", name="Hosts", exact=True)
    anna.go("token-create")
    page.locator("#advanced > summary").click()
    anna.fill_owner("alice")
    page.get_by_label("Valid for").fill("soon")
    with anna.foreseeing(400):
        page.get_by_role("button", name="Create token").click()
        expect(page.get_by_role("alert")).to_be_visible()
    page.wait_for_load_state()  # before the script runs, Reload sends the form again, as browsers do
    page.reload()
    expect(page.get_by_label("Valid for")).to_have_value("soon")
    anna.go("certificates")
    page.locator("#certificate-list tbody input").first.check()
    page.get_by_role("button", name="Edit labels").click()
    expect(page.get_by_label("Add")).to_be_visible()
    hosts.click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Hosts")
    page.go_back()
    expect(page.locator("[data-selected-count]")).to_have_text("1 selected")


def test_key_compromise_preview_takes_two_clicks(anna: BrowserUser) -> None:
    page = anna.page
    anna.go("operations")
    page.get_by_role("link", name="Private keys were compromised").click()
    page.get_by_label("Labels").fill("env=prod")
    page.get_by_role("button", name="Preview").click()
    expect(page.locator("#preview-details")).to_contain_text("Key compromise")
    assert anna.clicks() == 2


def test_deletion_is_undone_with_one_click_and_audited_with_owner(anna: BrowserUser) -> None:
    page = anna.page
    anna.go(address_of("gone.example.com"))
    page.locator("#more-menu summary").click()
    page.get_by_role("link", name="Delete…").click()
    page.get_by_role("button", name="Delete").click()
    expect(page.get_by_text(FLASH_MESSAGES["deleted"])).to_be_visible()
    assert anna.clicks() == 3
    page.get_by_role("button", name="Undo").click()
    expect(page.get_by_text(FLASH_MESSAGES["restored"])).to_be_visible()
    page.get_by_role("link", name="History").click()
    page.get_by_role("link", name="View changes in the audit log").click()
    expect(page.get_by_role("row").filter(has_text="Deleted a certificate")).to_contain_text("API key")
    assert anna.clicks() == 3


def test_edits_survive_concurrent_tab_and_session_expiry(anna: BrowserUser) -> None:
    page, other = anna.page, anna.page.context.new_page()
    address = address_of("edited.example.com", "certificate-update")
    anna.go(address)
    other.goto(page.url)
    save(other, "env=test")
    expect(other.get_by_text(FLASH_MESSAGES["changed"])).to_be_visible()
    with anna.foreseeing(412):
        save(page, "env=prod,team=web")
        expect(page.get_by_role("alert")).to_contain_text("env=test")
    page.context.clear_cookies()
    with anna.foreseeing(401):
        page.get_by_role("button", name="Save changes").click()
        page.get_by_role("link", name="Log in").last.click()
    anna.log_in("admin")
    expect(page.get_by_label("Labels")).to_have_value("env=prod,team=web")
    anna.clicks()
    page.get_by_role("button", name="Save changes").click()
    expect(page.get_by_text(FLASH_MESSAGES["changed"])).to_be_visible()
    assert anna.clicks() == 1


def save(page: Page, labels: str) -> None:
    page.get_by_label("Labels").fill(labels)
    page.get_by_role("button", name="Save changes").click()


def test_failed_request_is_corrected_in_its_form(anna: BrowserUser) -> None:
    page = anna.page
    anna.go(address_of(REFUSED))
    page.get_by_role("link", name="Edit the request").click()
    assert anna.clicks() == 1
    expect(page.get_by_label("Issuer")).to_have_value("test")
    page.get_by_role("textbox", name="Domains").fill("accepted.example.com")
    page.get_by_role("button", name="Request certificate").click()
    expect(page.locator("h1")).to_have_text(ISSUED_HEADING)
    assert anna.clicks() == 1


def test_owner_gets_certificate_and_key_for_nginx_in_five_clicks(
    new_person: NewPerson, office: ServerThread[Server]
) -> None:
    alice = new_person(office.value.url)
    page = alice.page
    alice.log_in(office.run(lambda: office.value.api.token()["Authorization"]))
    alice.go("certificate-request")
    alice.clicks()
    expect(page.get_by_label("Issuer")).to_have_value("test")  # the issuer that she used last
    page.get_by_role("textbox", name="Domains").fill("https://www.bücher.example.com/path")
    page.get_by_role("button", name="Request certificate").click()
    expect(page.locator("h1")).to_have_text(ISSUED_HEADING)
    page.locator("#download-menu summary").click()
    entries = page.locator("#download-menu .menu-body").locator("a:visible, button:visible")
    # Measure in a single call, because a live update can move the whole menu between two calls.
    left_edges = entries.evaluate_all("entries => entries.map(entry => Math.round(entry.getBoundingClientRect().x))")
    assert len(left_edges) > 1
    assert len(set(left_edges)) == 1
    chain = alice.download(page.get_by_role("link", name=re.compile("^Certificate and chain")))
    assert "-----BEGIN CERTIFICATE" in chain.path().read_text()
    page.get_by_role("link", name="Private key").click()  # the form asks where the key goes
    key = alice.download(page.get_by_role("button", name="Download"))
    assert "-----BEGIN PRIVATE KEY" in key.path().read_text()
    assert alice.clicks() == 5


def test_form_for_the_first_receiver_is_two_clicks_away(anna: BrowserUser) -> None:
    anna.go()
    anna.page.get_by_role("link", name="Notifications", exact=True).click()
    anna.page.get_by_role("link", name="Add a receiver").click()
    expect(anna.page.get_by_label("Webhook URL")).to_be_visible()
    assert anna.clicks() == 2


def test_startup_page_reloads_when_state_is_loaded(anna: BrowserUser, office: ServerThread[Server]) -> None:
    state = office.value.api.harness.state
    loaded = state.loaded

    def begin() -> None:
        state.loaded = trio.Event()
        state.set_expected_certificate_count(10_000, range(3_283))

    office.run(begin)
    try:
        with anna.foreseeing(503):
            anna.go("certificates")
            expect(anna.page.get_by_role("heading", level=1)).to_have_text("Starting")
            expect(anna.page.get_by_text("3,283 of 10,000 certificates read")).to_be_visible()
    finally:
        state.loaded = loaded
    anna.foreseen.add(503)  # a last poll may be in progress
    expect(anna.page.get_by_role("heading", level=1)).to_have_text("Certificates")
    assert anna.clicks() == 0


@pytest.mark.parametrize(("width", "height"), [(1440, 800), (390, 800)])
def test_button_of_each_creation_form_is_in_view(anna: BrowserUser, width: int, height: int) -> None:
    anna.page.set_viewport_size({"width": width, "height": height})
    for address in ("certificate-request", "certificate-import", "endpoint-form", "host-add", "token-create"):
        anna.go(address)
        expect(anna.page.locator("main form button.primary").first).to_be_in_viewport(ratio=1)
