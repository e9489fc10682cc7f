"""Pages show a feature once the installation uses the feature."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
import trio
import trio.testing

from acme_manager.domain.certificates.certificate import API_CERTIFICATE_NAME
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Element, Page, administrator, owner
from tests.unit.server.web.small_installation import fill_small_installation

pytestmark = pytest.mark.exhaustive

UNNEEDED_WORDS = re.compile(r"\b(owner|(?<!Microsoft )team|leader)(s|ship)?\b|\bdefault/", re.IGNORECASE)
UNUSED_PAGES = ["operations", "approvals", "teams", "offboarding", "cluster"]
PAGE_LINK = re.compile(r"[a-z0-9-]+(\?.*)?")


def iter_visible_texts(element: Element) -> Iterator[str]:
    """Yield the texts outside closed disclosures. Menus count as open."""
    attributes = element.attributes
    if "hidden" in attributes:
        return
    yield attributes.get("placeholder", "")
    is_folded = element.tag == "details" and "open" not in attributes and attributes.get("class") != "menu"
    for part in element.all("summary")[:1] if is_folded else element.parts:
        if isinstance(part, str):
            yield part
        else:
            yield from iter_visible_texts(part)


def list_unused_pages(page: Page) -> list[str]:
    return [link["href"] for link in page.id("unused-pages").all("a")]


def list_columns(page: Page) -> list[str]:
    return [cell.text for cell in page.root.one("thead").all("th")]


@pytest.mark.parametrize("is_empty", [True, False], ids=["empty", "three certificates"])
async def test_no_linked_page_of_a_small_installation_mentions_owners_teams_or_the_leader(is_empty) -> None:
    async with open_api() as api, audited(api):
        if not is_empty:
            await fill_small_installation(api)
        admin = await administrator(api)
        addresses = [""]
        mentions = {}
        for address in addresses:
            page = await admin.get(address)
            assert page.status < 500, address
            if page.status != 200 or "html" not in page.headers["Content-Type"]:
                continue
            for text in filter(UNNEEDED_WORDS.search, iter_visible_texts(page.root)):
                mentions.setdefault(text.strip(), address)
            if address.startswith(("certificates?", "audit?")):  # filters and sort orders combine endlessly
                continue
            for link in page.root.all("a"):
                target = link["href"].partition("#")[0]
                is_new = target not in addresses and target.partition("?")[0] not in UNUSED_PAGES
                is_target_setup = "&target=" in target  # names the owners of files, and commands with complete IDs
                if is_new and PAGE_LINK.fullmatch(target) and not is_target_setup:
                    addresses.append(target)
        assert not mentions, "\n".join(f"{address}: {text}" for text, address in mentions.items())
        visited = {address.partition("?")[0] for address in addresses}
        assert {"certificate-request", "tokens", "readiness"} <= visited
        assert is_empty or {"certificate", "certificate-delete", "host", "endpoint"} <= visited


async def test_unused_pages_stay_reachable_and_join_the_menu_when_used() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        assert list_unused_pages(await admin.get()) == UNUSED_PAGES
        for address in UNUSED_PAGES:
            page = await admin.get(address)
            assert page.status == 200
            assert page.id("sidebar").one("a", aria_current="page")["href"] == address
            assert (await admin.get(f"find?q={address}")).id("content").all("a", href=address)

        await api.client.put("/api/v1/team/pay", json={"protected_names": ["pay.example"]}, headers=ADMIN)
        assert list_unused_pages(await admin.get()) == ["operations", "offboarding", "cluster"]


async def test_small_overview_lists_certificates_and_their_pages_start_with_the_hosts() -> None:
    async with open_api() as api:
        await fill_small_installation(api)
        admin = await administrator(api)
        overview = await admin.get()
        expired, imported, deployed = overview.id("certificates").one("tbody").all("tr")
        assert "Expired" in expired.text
        assert imported.one(data_label="Renews").text == "Manually"
        assert deployed.one(data_label="Runs on").text == "web1"
        assert re.fullmatch(r"in \d+ days", deployed.one(data_label="Renews").text)
        assert not overview.id("key-figures").text

        page = await admin.get(deployed.one("th").one("a")["href"])
        assert [title.text for title in page.id("content").all("h2")] == [
            "Runs on",
            "Renewal",
            "Details",
            "Chain",
            "DANE",
        ]
        assert "web1" in page.id("locations").text


async def test_columns_and_filters_appear_when_needed() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(certificate("a.example"))
        admin = await administrator(api)
        page = await admin.get("certificates")
        assert not {"Selected", "Owner", "Labels"} & set(list_columns(page))
        assert "open" not in page.id("list-tools").attributes
        filtered = await admin.get("certificates?owner=alice")
        assert "open" in filtered.id("list-tools").attributes
        assert filtered.form("certificates").values["owner"] == "alice"

        api.harness.state.publish_certificate(certificate("b.example", "bob", labels="stage=test"))
        assert {"Owner", "Labels"} <= set(list_columns(await admin.get("certificates")))


async def test_server_certificate_does_not_count_as_a_second_owner() -> None:
    async with open_api() as api:
        await fill_small_installation(api)
        own_certificate = certificate_params(domain="acme.example", name=API_CERTIFICATE_NAME)
        await api.harness.certificates.request(SERVER_CALLER, own_certificate)
        page = await (await administrator(api)).get()
        assert "Owner" not in list_columns(page)
        assert page.id("certificates").all(data_label="Runs on")[0].text == "This server"


async def test_layout_does_not_alternate_and_reveals_nothing_to_an_owner() -> None:
    async with open_api() as api, trio.open_nursery() as nursery:
        nursery.start_soon(api.services.installation_size.record_forever)
        admin = await administrator(api)
        bob = await owner(api, username="bob")
        text_for_bob = (await bob.get("certificates")).text
        certificates = [certificate(f"{number}.example", issuer="test") for number in range(20)]
        for count, is_large in ((19, False), (20, True), (19, True), (10, True), (9, False), (19, False)):
            for added in certificates[:count]:
                api.harness.state.certificates.put(added.key, added)
            for removed in certificates[count:]:
                api.harness.state.certificates.remove(removed.key)
            await trio.testing.wait_all_tasks_blocked()
            assert bool((await admin.get()).root.all(id="expiry")) == is_large, count
            assert (await bob.get("certificates")).text == text_for_bob
        nursery.cancel_scope.cancel()
