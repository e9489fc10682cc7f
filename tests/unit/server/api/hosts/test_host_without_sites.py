"""A host whose web server has no sites yet enrolls with a proposal that has no certificate."""

from __future__ import annotations

import pytest

from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, MigratingHost
from tests.unit.server.api.hosts.syncing_host import SyncingHost, open_sync_api
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


async def propose_nothing(api):
    migrating = await MigratingHost.create(api.client, automatic_sync=True)
    assert (await migrating.submit())["state"] == "proposed"
    return migrating


async def test_host_gets_its_permission_after_a_confirmation_and_reads_only_what_it_orders():
    async with open_sync_api() as api:
        other = await SyncingHost.enroll(api, "other", SHOP)
        migrating = await propose_nothing(api)
        await migrating.send("token", 409)
        await migrating.decide("confirm", 400, always_allow=True)
        assert (await migrating.decide("confirm"))["state"] == "confirmed"
        await migrating.fetch_token()
        assert ((await migrating.review())["state"], await migrating.list_readable()) == ("finished", [])

        host = SyncingHost(api, migrating.name, migrating.bearer, {BLOG})
        _, result = await host.sync(BLOG)
        assert (result["order"], await migrating.list_readable()) == ("issued", [BLOG])
        assert host.token.has_copied_patterns == other.token.has_copied_patterns, "or else a clone gets no own token"
        await migrating.send("results")
        assert await migrating.list_readable() == [BLOG], "no undo revokes a token that has a certificate"


async def test_page_enrolls_the_host_and_an_undo_revokes_its_token_for_good():
    async with open_sync_api() as api:
        migrating = await propose_nothing(api)
        admin = await administrator(api)
        page = await admin.get(f"host-migration?id={migrating.id}")
        assert "has no sites yet" in page.text
        await admin.submit(page.form("host-migration"))
        await migrating.fetch_token()
        assert "The host is enrolled" in (await admin.get(f"host-migration?id={migrating.id}")).text

        await migrating.send("results")
        await migrating.send("token", 401)
        migrating.bearer = ""
        await migrating.send("token", 409)


async def test_names_in_advance_need_a_certificate():
    async with open_sync_api() as api:
        await (await MigratingHost.create(api.client, names=[SHOP])).submit(expect=400)
