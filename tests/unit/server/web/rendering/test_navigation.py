"""The sidebar and the section tabs: what each role sees, and the counts."""

from __future__ import annotations

import pytest

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.hosts.host_report import AgentHostReport
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Page, administrator, owner
from tests.unit.server.web.overview.public_read import enable_public_read

pytestmark = pytest.mark.exhaustive


def sidebar_entries(page: Page) -> list[str]:
    return [link.text for link in page.id("navigation").all("a")]


def section_tabs(page: Page) -> list[str]:
    return [link.text for tabs in page.root.all("nav", class_="section-tabs") for link in tabs.all("a")]


async def test_sidebar_shows_only_what_the_viewer_can_use_and_counts_only_what_they_can_see() -> None:
    async with open_api() as api:
        for name, username in (("a", "alice"), ("b", "alice"), ("c", "bob")):
            api.harness.state.publish_certificate(certificate(f"{name}.example", username, issuer="test"))
            api.services.hosts.reports.accept_report(username, AgentHostReport(host=name))
        admin = await administrator(api)
        bob = await owner(api, username="bob")
        restricted = await owner(api, domains=("a.example",), limits_reading=True)
        shared = ["Issuers", "Reports", "Audit log"]
        assert sidebar_entries(await bob.get("issuers")) == ["Overview", "Certificates 1", "Hosts 1", *shared]
        assert sidebar_entries(await restricted.get("issuers")) == ["Overview", "Certificates", "Hosts", *shared]

        await api.client.put("/api/v1/team/pay", json={"protected_names": ["pay.example"]}, headers=ADMIN)
        request = {"issuer": "test", "domain": "pay.example"}
        await api.client.post("/api/v1/approvals", json=request, headers=api.token(username="carol"))
        everything = ["Certificates 3", "Hosts 3", "Approvals 1", *shared, "Settings"]
        assert sidebar_entries(await admin.get("issuers"))[1:] == everything
        assert "Approvals" in sidebar_entries(await bob.get("issuers"))

        enable_public_read(api.services.settings)
        for browser in (admin, bob, restricted, Browser(api)):
            for entry in (await browser.get("issuers")).id("navigation").all("a"):
                page = await browser.get(entry["href"])
                assert page.id("navigation").one("a", aria_current="page")["href"] == entry["href"]
                assert page.status == 200


@pytest.mark.usefixtures("full_layout")
async def test_section_tabs_are_shown_on_lists_and_depend_on_the_role() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        alice = await owner(api)
        assert section_tabs(await admin.get("findings")) == ["Managed", "Discovered", "Endpoints", "Bulk operations"]
        assert section_tabs(await alice.get("findings")) == ["Managed", "Discovered", "Endpoints"]
        assert section_tabs(await alice.get("inventory")) == []
        form = await admin.get("token-create")
        assert section_tabs(form) == []
        assert form.id("navigation").one("a", aria_current="page").text == "Settings"


@pytest.mark.parametrize("max_objects", [500, -1], ids=["fresh count", "cached count"])
async def test_sidebar_and_menu_button_count_the_viewers_alerts(max_objects, monkeypatch) -> None:
    monkeypatch.setattr("acme_manager.server.actions.alerts._MAX_OBJECTS_FOR_FRESH_COUNT", max_objects)
    async with open_api() as api:
        api.harness.issuer_health.record_check("test", IssuerUnavailable("down"))
        api.harness.state.publish_certificate(certificate("a.example", "alice", issuer="removed"))
        for username, count in (("alice", 2), ("bob", 1)):
            browser = await owner(api, username=username)
            for address in ("issuers", "hosts", ""):
                page = await browser.get(address)
                assert sidebar_entries(page)[0] == f"Overview {count}"
                assert f"{count} alert" in page.id("problem-marker").text
            assert page.id("alerts-title").text == f"Alerts {count}"
