"""Token management by an administrator."""

from __future__ import annotations

import httpx
from playwright.sync_api import expect

from acme_manager.server.web.rendering.templates import FLASH_MESSAGES
from tests.browser.axe import violations
from tests.browser.browser_user import BrowserUser
from tests.browser.environment import Stage
from tests.browser.pages import OTHER_NAMES, SHOP, SampleData
from tests.browser.server_thread import ServerThread
from tests.support.node import AS_ADMINISTRATOR

METADATA = "/api/v1/certificate/metadata"


def test_token_is_shown_once_works_and_is_revoked(admin: BrowserUser, behind: ServerThread[Stage]) -> None:
    page = admin.page
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    admin.go()
    admin.navigate("Settings", "Tokens")
    page.get_by_role("link", name="New token").click()
    page.locator("#advanced > summary").click()
    admin.fill_owner("tokentest")
    page.get_by_label("Description").fill("Anna, laptop")
    page.get_by_label("Create", exact=True).check()
    page.get_by_label("Allowed names").fill("*.shop.example.test")
    page.get_by_role("button", name="Create token").click()
    expect(page.get_by_text("Copy the token now")).to_be_visible()
    assert admin.clicks() == 6
    expect(page.locator(".summary", has_text="Restricted to")).to_contain_text("*.shop.example.test")
    page.get_by_role("button", name="Copy").click()
    expect(page.get_by_role("button", name="Copied")).to_be_visible()
    secret = page.evaluate("navigator.clipboard.readText()")
    assert secret == page.get_by_role("group", name="Token", exact=True).inner_text()
    assert status_with(behind, secret) == httpx.codes.OK

    page.get_by_role("button", name="Show EAB credentials").click()
    expect(page.get_by_role("heading", name="EAB credentials of tokentest")).to_be_visible()
    assert violations(page) == []
    page.get_by_text("Traefik", exact=True).click()
    lines = page.get_by_label("Traefik, step 1")
    expect(lines).to_contain_text("caServer: https://acme.example.test:")
    steps = page.locator("details[open]").filter(has=lines)
    steps.get_by_role("button", name="Copy").click()
    expect(steps.get_by_role("button", name="Copied")).to_be_visible()
    assert page.evaluate("navigator.clipboard.readText()") == lines.inner_text()

    page.get_by_role("link", name="Done").click()
    row = page.get_by_role("row").filter(has_text="tokentest")
    expect(row).to_contain_text("*.shop.example.test")
    assert secret not in page.content()
    row.locator(".menu > summary").click()
    row.get_by_role("link", name="Revoke").click()
    page.get_by_label("Type tokentest to confirm").fill("tokentest")
    page.get_by_role("button", name="Revoke token").click()
    expect(page.get_by_text(FLASH_MESSAGES["token-revoked"])).to_be_visible()
    expect(row).to_have_count(0)
    assert status_with(behind, secret) == httpx.codes.UNAUTHORIZED


def test_todays_changes_are_two_clicks_away(
    admin: BrowserUser, behind: ServerThread[Stage], furniture: SampleData
) -> None:
    assert furniture

    async def change() -> None:
        token = {"username": "alice", "scope": ["update"], "purpose": "Anna, phone"}
        async with behind.value.node.anonymous(**AS_ADMINISTRATOR) as client:
            created = (await client.post("/api/v1/token", json=token)).raise_for_status().json()
        async with behind.value.node.client(created["token"]) as client:
            request_body = {name: SHOP[name] for name in ("issuer", "domain")} | {"san": ",".join(OTHER_NAMES)}
            labels = "env=prod,team=web,cost=42"
            (await client.put("/api/v1/certificate", json=request_body | {"labels": labels})).raise_for_status()

    behind.call(change)
    page = admin.page
    admin.go()
    page.get_by_role("link", name="Audit log").click()
    page.get_by_role("link", name="Today").click()
    changed = page.get_by_role("row").filter(has_text="Edited a certificate").first
    expect(changed).to_contain_text("Anna, phone")
    expect(changed).to_contain_text("labels: +cost=42")
    assert admin.clicks() == 2


def test_invalid_form_marks_field_and_keeps_input(admin: BrowserUser) -> None:
    page = admin.page
    admin.go("token-create")
    page.get_by_label("View", exact=True).check()
    expect(page.get_by_label("Read", exact=True)).not_to_be_checked()
    page.get_by_label("Read", exact=True).check()
    expect(page.get_by_label("View", exact=True)).not_to_be_checked()
    admin.fill_owner("typed/owner")
    with admin.foreseeing(400):
        page.get_by_role("button", name="Create token").click()
        expect(page.get_by_role("alert")).to_be_visible()
    expect(page.get_by_label("Owner")).to_have_value("typed/owner")
    expect(page.get_by_label("Owner")).to_be_focused()


def status_with(behind: ServerThread[Stage], token: str) -> int:
    async def ask() -> int:
        async with behind.value.node.client(token) as client:
            return (await client.get(METADATA)).status_code

    return behind.call(ask)
