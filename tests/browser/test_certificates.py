"""The certificate lifecycle, with live page updates."""

from __future__ import annotations

import re
import shlex
import subprocess
from base64 import b64encode
from pathlib import Path
from urllib.parse import urlencode

from playwright.sync_api import FilePayload, Page, Route, expect

from acme_manager.server.web.rendering.templates import FLASH_MESSAGES
from tests.browser.axe import violations
from tests.browser.browser_user import BrowserUser
from tests.browser.environment import Stage
from tests.browser.pages import CERTIFICATES, ISSUED_HEADING, NOWHERE, SHOP, SampleData
from tests.browser.server_thread import ServerThread
from tests.browser.slow_ca import hold_next_finalization
from tests.support import closing_check
from tests.support.agent import Agent


def test_request_renewal_and_revocation_show_live_progress(alice: BrowserUser, behind: ServerThread[Stage]) -> None:
    page = alice.page
    alice.go()
    alice.clicks()
    alice.navigate("Certificates")
    page.get_by_role("link", name="Request a certificate").first.click()
    fill_in_with_live_preflight(page)
    with hold_next_finalization(behind):
        page.get_by_role("button", name="Request certificate").click()
        expect(page.get_by_text(FLASH_MESSAGES["requested"])).to_be_visible()
        assert alice.clicks() == 3
        alice.stay()
        expect(page.locator("#attempts [aria-current=step]")).to_contain_text("finalized")
        expect(page.locator("#attempts .steps li.done")).to_have_text(
            [re.compile("ordered"), re.compile("challenge"), re.compile("validated")]
        )
    expect(page.locator("h1")).to_have_text(ISSUED_HEADING)
    expect(page.locator("#flash")).to_contain_text("has been issued")
    assert alice.stayed()

    download_for_old_windows(alice)
    first_serial = read_serial(page)
    with hold_next_finalization(behind):
        page.get_by_role("button", name="Renew now").click()
        expect(page.locator("h1 .status-reason")).to_have_text("In progress")
        alice.stay()
        assert read_serial(page) == first_serial
    expect(page.locator("h1")).to_contain_text("At risk Download outdated")
    expect(page.locator("#details [data-copy]").first).not_to_have_attribute("data-copy", first_serial)
    assert alice.stayed()

    serial = int(read_serial(page), 16)
    page.get_by_role("link", name="History").click()
    expect(page.locator("#versions tbody tr")).to_have_count(2)
    expect(page.locator("#attempts .steps").last.locator("li.done")).to_have_count(6)
    revoke(alice)
    alice.stay()
    expect(page.get_by_role("link", name="shop.example.test")).to_have_count(0)
    assert alice.stayed()
    assert behind.call(behind.value.cluster.ca.status, serial) == "Revoked"


def test_first_certificate_goes_from_empty_form_to_host(
    admin: BrowserUser, behind: ServerThread[Stage], tmp_path: Path
) -> None:
    page = admin.page
    admin.go("certificate-request")
    admin.clicks()
    admin.fill_owner("first")
    page.get_by_role("textbox", name="Domains").fill("https://host.example.test/, *.host.example.test")
    page.get_by_label("Issuer").select_option("pebble")
    page.get_by_role("button", name="Request certificate").click()
    expect(page.locator("#flash")).to_contain_text("has been issued")
    page.get_by_role("link", name="Install", exact=True).click()
    script_steps = page.get_by_role("link", name="Script", exact=True).get_attribute("href") or ""
    page.get_by_role("link", name="Agent, configured manually").click()
    expect(page.get_by_role("heading", name="Agent, configured manually")).to_be_in_viewport()
    assert violations(page) == []
    page.get_by_role("link", name="Create an agent token").click()
    page.get_by_role("button", name="Create token").click()
    expect(page.get_by_text("Copy the token now")).to_be_visible()
    assert admin.clicks() == 5
    assert violations(page) == []

    def lines(guide: str, step: int) -> str:
        text = page.get_by_label(f"{guide}, step {step}").text_content() or ""
        for place, here in (
            ("/etc/acme-manager", str(tmp_path)),
            ("/var/lib/acme-manager-client/", f"{tmp_path}/"),
        ):
            text = text.replace(place, here)
        return text

    subprocess.run(["sh", "-ec", lines("Configure the agent", 1)], cwd=tmp_path, check=True)
    (tmp_path / "client-config.yml").write_text(lines("Configure the agent", 2))
    settings = dict(line.split("=", 1) for line in lines("Configure the agent", 3).splitlines())
    token = (tmp_path / "token").read_text().strip()
    agent = Agent(url=settings["ACME_MANAGER_URL"], token=token, folder=tmp_path)
    assert behind.call(agent.once, *shlex.split(settings["FLAGS"].strip("'"))).exit_code == 0
    problems = closing_check.find_problems(behind.value.node.read_api)  # the shared cluster also has sample hosts
    assert [problem for problem in problems if re.search("first/|owner=first", problem.description)] == []

    admin.go(script_steps)
    page.get_by_role("link", name="Create an API token").click()
    page.get_by_role("button", name="Create token").click()
    for step in (1, 2):
        subprocess.run(["sh", "-ec", lines("Download with curl", step)], cwd=tmp_path, check=True)
    for name in ("host.example.test.key", "host.example.test.fullchain.pem"):
        assert (tmp_path / "certificates/pebble" / name).read_text().split() == (tmp_path / name).read_text().split()


def test_csr_is_loaded_from_a_file_whose_encoding_is_known(alice: BrowserUser) -> None:
    alice.go("certificate-request")
    pem = "-----BEGIN CERTIFICATE REQUEST-----\nMIIB\n-----END CERTIFICATE REQUEST-----\n"
    der = b"\x30\x82\x01\x02"
    for saved, text in ((pem.encode(), pem), (pem.encode("utf-16"), pem), (der, b64encode(der).decode())):
        file = FilePayload(name="a.csr", mimeType="application/pkcs10", buffer=saved)
        alice.page.locator("#csr-file").set_input_files(file)
        expect(alice.page.locator("#in-csr")).to_have_value(text)
    file = FilePayload(name="a.csr", mimeType="application/pkcs10", buffer=pem.encode("utf-16-le"))
    alice.page.locator("#csr-file").set_input_files(file)
    expect(alice.page.locator("#csr-file:invalid")).to_have_count(1)
    alice.page.locator("#csr-file").set_input_files([])
    expect(alice.page.locator("#csr-file:invalid")).to_have_count(0)


def test_failing_zone_can_be_tested_from_its_alert(admin: BrowserUser, furniture: SampleData) -> None:
    page = admin.page
    admin.go("dns")
    admin.clicks()
    page.get_by_role("listitem").filter(has_text=NOWHERE["domain"]).get_by_role("button", name="Test this zone").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("DNS test for nowhere.example")
    expect(page.get_by_role("alert")).to_be_visible()
    expect(page.get_by_role("link", name="Add credentials for this zone")).to_be_hidden()  # .env defines the provider
    assert admin.clicks() == 1
    assert violations(page) == []
    page.get_by_label("Breadcrumb").get_by_role("link", name="DNS providers").click()
    page.get_by_label("Domain").fill("www.example.test")
    page.get_by_role("button", name="Test", exact=True).click()
    expect(page.get_by_text("The DNS test passed")).to_be_visible()
    expect(page.locator("#steps")).to_contain_text("removed")


def test_certificates_move_to_another_ca_and_keep_their_identity(
    admin: BrowserUser, behind: ServerThread[Stage]
) -> None:
    page = admin.page
    behind.call(request, behind.value, "moving.example.test")
    admin.go("operations")
    admin.clicks()
    page.get_by_role("link", name="Migrate to another CA").click()
    page.get_by_label("Names").fill("moving.example.test")
    page.get_by_label("New issuer").select_option("web")
    page.get_by_role("button", name="Preview").click()
    expect(page.locator("#by-issuer")).to_contain_text("web")
    page.get_by_label("Type the number").fill("1")
    page.get_by_role("button", name="Move 1 certificate").click()
    expect(page.locator("h1 .status")).to_have_text("Done")
    assert admin.clicks() == 3
    admin.go("certificate?owner=alice&issuer=pebble&domain=moving.example.test")
    expect(page.get_by_text("web, moved from pebble")).to_be_visible()


def test_snippets_use_browser_url_if_proxy_hides_it(admin: BrowserUser, stage: Stage, furniture: SampleData) -> None:
    inside = "http://10.0.0.1:8989"

    def hide(route: Route) -> None:
        response = route.fetch()
        text = response.text().replace(stage.below, inside).replace("<body", f'<body data-address="{inside}"', 1)
        route.fulfill(response=response, body=text)

    admin.page.route("**/ui/certificate?*", hide)
    admin.go(f"certificate?{urlencode(SHOP)}&tab=installation&target=manual-agent")
    lines = admin.page.get_by_label("Configure the agent, step 3")
    expect(lines).to_contain_text(f"ACME_MANAGER_URL={admin.url}/api/v1")


async def request(stage: Stage, domain: str) -> None:
    async with stage.node.client() as client:
        (await client.post(CERTIFICATES, json={"issuer": "pebble", "domain": domain})).raise_for_status()


def fill_in_with_live_preflight(page: Page) -> None:
    results = page.locator("#preflight-results")
    expect(results).to_contain_text("checked before anything is ordered")
    page.wait_for_load_state()  # input from before the script runs is not checked
    page.get_by_role("textbox", name="Domains").press_sequentially("shop.elsewhere.example")
    page.get_by_label("Issuer").select_option("pebble")
    expect(results.locator(".status.bad").first).to_be_visible()
    page.get_by_role("textbox", name="Domains").fill("shop.example.test")
    expect(results.locator(".status.bad")).to_have_count(0)
    expect(results.locator("#passed")).to_be_visible()


def read_serial(page: Page) -> str:
    return page.locator("#details [data-copy]").first.get_attribute("data-copy") or ""


def download_for_old_windows(person: BrowserUser) -> None:
    page = person.page
    person.clicks()
    page.locator("#download-menu summary").click()
    page.get_by_role("link", name="PKCS#12").click()
    page.get_by_label("Password for the file").fill("a long password")
    page.get_by_label("For Windows Server 2016").check()
    file = person.download(page.get_by_role("button", name="Download"))
    assert person.clicks() == 4
    assert file.suggested_filename == "shop.example.test.p12"
    page.get_by_role("link", name="Cancel").click()


def revoke(person: BrowserUser) -> None:
    """Revoke the certificate, which requires a reason and the typed name."""
    page = person.page
    page.locator("#more-menu summary").click()
    page.get_by_role("link", name="Revoke…").click()
    page.get_by_label("No longer in use").check()
    name = page.get_by_label("Type shop.example.test to confirm")
    name.fill("shop")
    with person.foreseeing(400):
        page.get_by_role("button", name="Revoke and delete").click()
        expect(page.get_by_role("alert")).to_contain_text("type 'shop.example.test' to confirm")
    expect(page.get_by_label("No longer in use")).to_be_checked()
    name.fill("shop.example.test")
    page.get_by_role("button", name="Revoke and delete").click()
    expect(
        page.get_by_text(FLASH_MESSAGES["revoked"]).or_(page.get_by_text(FLASH_MESSAGES["deleting"]))
    ).to_be_visible()


def test_selection_and_focus_survive_live_update(
    admin: BrowserUser, behind: ServerThread[Stage], furniture: SampleData
) -> None:
    page = admin.page
    admin.go("certificates?sort=domain")
    checkbox = page.get_by_role("checkbox", name=f"Select {SHOP['domain']}")
    link = page.get_by_role("link", name=SHOP["domain"])
    checkbox.check()
    link.focus()
    admin.stay()
    behind.call(request, behind.value, "aaa.example.test")
    expect(page.get_by_role("link", name="aaa.example.test")).to_be_visible()
    expect(checkbox).to_be_checked()
    expect(link).to_be_focused()
    assert admin.stayed()
    expect(page.get_by_text("1 selected")).to_be_in_viewport()
    page.get_by_role("button", name="Renew", exact=True).click()
    expect(page.get_by_role("heading", name="Renew 1 certificate?")).to_be_visible()
    expect(page.locator("#preview-details")).to_contain_text(SHOP["domain"])


def test_private_key_pasted_into_search_is_never_sent_in_a_url(alice: BrowserUser) -> None:
    page, asked = alice.page, list[str]()
    alice.go("certificates")
    page.on("request", lambda request: asked.append(request.url))
    search = page.get_by_role("searchbox")
    search.fill("-----BEGIN EC PRIVATE KEY----- MHcCAQEE")
    expect(search).to_have_value("")
    expect(search).to_have_attribute(
        "placeholder", "The pasted private key was removed. Never paste private keys here."
    )
    search.fill("nothing")
    expect(page).to_have_url(re.compile("q=nothing"))
    assert not [url for url in asked if "PRIVATE" in url]
