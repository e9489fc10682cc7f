"""A lock-out covers each certificate whose key is on the host, whatever the host reports."""

from __future__ import annotations

import pytest

from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, propose
from tests.unit.server.api.hosts.syncing_host import NEWS, SyncingHost, open_sync_api

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("case", ["uncollected", "released", "revoked token"])
async def test_lock_out_covers_a_host_key_that_no_report_or_binding_names(case):
    async with open_sync_api() as api:
        await SyncingHost.enroll(api, "other", NEWS)
        host = await SyncingHost.enroll(api, "web", SHOP)
        await host.report()
        host.answered_names.add(BLOG)
        await host.verify(BLOG)
        sync = await host.submit(propose(BLOG))
        selected = (await sync.order(BLOG))[BLOG]
        assert selected["order"] == "issued", selected["error"]
        if case != "uncollected":
            await sync.send("token")
        if case == "released":
            await sync.release(selected["uid"])
        if case == "revoked token":
            await api.client.delete(f"/api/v1/token/{host.token.id}", headers=ADMIN)
        plan = await api.services.hosts.access.plan_lock_out("alice", "web")
        assert sorted(held.certificate.domain for held in plan.certificates) == [BLOG, SHOP]
