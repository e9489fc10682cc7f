"""The table of a host's proposal, and the command that stops the old client in the results."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

from acme_manager.domain.hosts.migration import NO_CERTIFICATE_REASON, STOP_OLD_CLIENT_COMMAND
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from tests.fakes.ca import MemoryCa
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.migrating_host import BLOG, DEAD, SHOP, MigratingHost, make_lookup, propose
from tests.unit.server.api.hosts.syncing_host import NEWS, WWW, SyncingHost, open_sync_api
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

NEW_SITE = "new.example.com"
HOOK = "Runs only with these renewals: reload.sh"


@asynccontextmanager
async def open_proposal(*certificates):
    async with open_api(lookup=make_lookup(NEW_SITE)) as api:
        host = await MigratingHost.create(api.client)
        await host.submit(*certificates)
        yield await administrator(api), host


async def test_table_has_a_row_for_each_certificate_and_shared_facts_once():
    async with open_proposal(
        propose(SHOP, DEAD, key_type="ec256", old_client="certbot", stops=["shop stops", HOOK]),
        propose(BLOG, key_type="ec256", old_client="certbot", stops=["blog stops", HOOK]),
        propose(NEW_SITE, key_type="ec256", unselected_reason="no certificate"),
    ) as (admin, host):
        page = await admin.get(f"host-migration?id={host.id}")
        header, _, blog, new_site = page.root.one("table").all("tr")
        assert [cell.text for cell in header.all("th")] == ["Selected", "Certificate", "Renewed by", "Notes"]
        assert "blog stops" in blog.text
        assert "Not selected by default: no certificate" in new_site.text
        for fact in ("ec256", "HTTP-01 (", HOOK):
            assert (page.text.count(fact), fact in page.id("shared-facts").text) == (1, True)
        assert NEW_SITE not in page.form("host-migration").values["keys"]

        page = await admin.get(page.root.one("form", action="host-migration").one("a")["href"])
        assert page.form("host-migration").values["keys"] == (SHOP, BLOG, NEW_SITE)
        await admin.submit(page.form("host-migration"), drop_names=DEAD)
        selected = (await host.send("status"))["certificates"]
        assert [certificate["names"] for certificate in selected] == [[SHOP], [BLOG], [NEW_SITE]]


async def test_sync_shows_changed_names_and_offers_another_issuer():
    async with open_sync_api(fallback={"second": MemoryCa()}) as api:
        await SyncingHost.enroll(api, "other", NEWS, server_keys=True)
        host = await SyncingHost.enroll(api, "web", SHOP, BLOG)
        sync = await host.submit(propose(SHOP, WWW, changed_uid=host.uid(SHOP)), propose(NEWS), uses_permission=False)
        admin = await administrator(api)
        assert sync.id in (await admin.get("install-commands")).body
        page = await admin.get(f"host-migration?id={sync.id}")
        for text in (f"Adds: {WWW}", f"Drops: {BLOG}", f"Receives the existing key: test/{NEWS}"):
            assert text in page.text
        await admin.submit(page.form("host-migration"), issuer="second")
        await sync.order(SHOP, NEWS)
        await sync.send("token")
        assert {name: certificate.issuer for name, certificate in host.certificates.items()} == {
            SHOP: "test",
            NEWS: "second",
        }
        assert SYNC_COMMAND in (await admin.get(f"host-migration?id={sync.id}")).text


async def test_name_that_has_moved_can_be_dropped():
    async with open_proposal(propose(SHOP, BLOG), propose(NEW_SITE)) as (admin, host):
        page = await admin.get(f"host-migration?id={host.id}")
        assert (f"Drop {BLOG}" in page.text, f"Drop {NEW_SITE}" in page.text) == (True, False)
        await admin.submit(page.form("host-migration"), drop_names=BLOG)
        assert (await host.send("status"))["certificates"][0]["names"] == [SHOP]


@pytest.mark.parametrize(
    ("fields", "names_command"),
    [({"old_client": "certbot"}, True), ({"old_client": "certbot", "stops": ["certbot stops"]}, False), ({}, False)],
)
async def test_results_name_the_stop_command_if_the_old_client_keeps_running(fields, names_command):
    async with open_proposal(propose(SHOP, **fields)) as (admin, host):
        await host.decide("confirm", keys=[SHOP])
        await host.order(SHOP)
        assert not (await host.review())["stop_command"]
        await host.report("migrated", SHOP)
        assert (STOP_OLD_CLIENT_COMMAND in (await admin.get(f"host-migration?id={host.id}")).text) == names_command


@pytest.mark.parametrize("old_client", ["", "certbot"])
async def test_page_says_migration_only_if_a_certificate_is_replaced(old_client):
    reason = "" if old_client else NO_CERTIFICATE_REASON
    async with open_proposal(propose(SHOP, old_client=old_client, unselected_reason=reason)) as (admin, host):
        proposal = await admin.get(f"host-migration?id={host.id}")
        await admin.submit(proposal.form("host-migration"))
        await host.order(SHOP)
        await host.report("migrated", SHOP)
        for page in (proposal, await admin.get(f"host-migration?id={host.id}")):
            assert ("migrat" in page.root.one("main").text.lower()) == bool(old_client)


async def test_declined_proposal_of_sync_says_how_to_propose_a_site_again():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        replaced = await host.submit(propose(BLOG), uses_permission=False)
        sync = await host.submit(propose(NEWS), uses_permission=False)
        await sync.decide("decline")
        text = (await (await administrator(api)).get(f"host-migration?id={sync.id}")).root.one("main").text
        assert f"{SYNC_COMMAND} NAME" in text
        assert "migrat" not in text.lower()
        assert "declined" not in (await replaced.review())["decline_message"]
