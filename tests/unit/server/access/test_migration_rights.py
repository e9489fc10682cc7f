"""The orders of a migration have the confirming person's current rights. routes.py says who may confirm."""

from __future__ import annotations

import random
import re
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest

from acme_manager.common.storage import keys
from acme_manager.server.services.features.migrations import store
from tests.unit.server.access.credential_model import GROUP, ISSUER, PROTECTED_CERTIFICATE, TEAM, Site
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.hosts.migrating_host import BLOG, DEAD, SHOP, MigratingHost, make_lookup, propose
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

PROTECTED = PROTECTED_CERTIFICATE["domain"]


async def save_team(site, **limits):
    await site.administer("PUT", f"/team/{TEAM}", {"groups": [GROUP], "issuers": [ISSUER], **limits})


async def create_command_as_member(site) -> MigratingHost:
    bob = site.browsers["bob"]
    page = await bob.submit((await bob.get("host-migrate")).form("host-migrate"))
    return MigratingHost(site.api.client, re.search(r"/install/([\w-]+)", page.text)[1])


@asynccontextmanager
async def open_confirmed_migration():
    """Bob creates the command, and Ann confirms in the web UI."""
    site = Site(random.Random(0))
    async with open_acme_test_server(storage=site.storage, clock=MovableClock()) as acme_site:
        await site.connect(acme_site)
        site.api.services.dns_solvers.lookup = make_lookup(PROTECTED)
        async with audited(site.api):
            await site.prepare()
            await save_team(site)
            ann = site.browsers["ann"]
            host = await create_command_as_member(site)
            await host.submit(
                propose(SHOP, DEAD, stops=["<b>hook</b> https://a.test/"]), propose(BLOG), propose(PROTECTED)
            )
            page = await ann.get(f"host-migration?id={host.id}")
            assert "&lt;b&gt;hook&lt;/b&gt; https://a.test/<" in page.body
            await ann.submit(page.form("host-migration"), keys=(SHOP, BLOG, PROTECTED), drop_names=DEAD)
            yield site, host


async def test_approvals_names_and_quota_of_the_team_apply():
    async with open_confirmed_migration() as (site, host):
        results = await host.order(SHOP, PROTECTED)
        assert (results[SHOP]["order"], results[PROTECTED]["order"]) == ("issued", "awaiting_approval")
        assert "Awaiting approval" in (await site.browsers["ann"].get(f"host-migration?id={host.id}")).text
        (approval,) = await site.administer("GET", "/approvals")
        assert approval["requester"] == "ann"
        await site.administer("POST", f"/approvals/{approval['id']}/approve", {})
        assert (await host.order(PROTECTED))[PROTECTED]["order"] == "issued"
        for limits in ({"names": [SHOP, PROTECTED]}, {"names": [], "max_certificates": 4}):
            await save_team(site, **limits)
            assert (await host.order(BLOG))[BLOG]["order"] == "failed"
        await host.fetch_token()
        assert await host.list_readable() == [PROTECTED, SHOP]
        assert site.api.harness.tokens.authenticate(host.bearer).creator == "oidc bob"


@pytest.mark.parametrize("user", ["ann", "bob"])
@pytest.mark.parametrize("is_enrolled", [False, True])
async def test_offboarding_of_either_person_revokes_the_token(user, is_enrolled):
    async with open_confirmed_migration() as (site, host):
        if is_enrolled:
            earlier = await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER, names=[BLOG])
            await earlier.submit(propose(BLOG))
            await earlier.order(BLOG)
            await earlier.fetch_token()
            host.bearer = earlier.bearer
        await host.order(SHOP)
        await host.fetch_token()
        await site.administer("POST", "/users/offboard", {"user": user, "in_use": "end"})
        assert (await host.client.get("/api/v1/certificate/metadata", headers=host.headers)).status_code == 401


async def test_limits_of_the_team_are_known_before_the_confirmation():
    async with open_confirmed_migration() as (site, _):
        await save_team(site, names=[SHOP, PROTECTED])
        host = await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER)
        await host.submit(propose(SHOP), propose(BLOG), propose(PROTECTED))
        assert [warning.split()[0] for warning in (await host.review())["warnings"]] == [BLOG, PROTECTED]
        other_issuer = min(set(site.api.services.settings.issuers) - {ISSUER})
        body = {"owner": TEAM, "issuer": other_issuer}
        assert (await host.client.post("/api/v1/migrations", json=body, headers=host.admin_headers)).status_code == 400


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("POST", "/users/offboard", {"user": "ann"}, 403),
        ("POST", "/users/offboard", {"user": "bob"}, 403),
        ("PUT", f"/team/{TEAM}", {"groups": ["others"]}, 403),
        ("DELETE", f"/team/{TEAM}?revoke_tokens=true", None, 403),
        ("POST", "/migrations/{id}/decline", None, 409),
    ],
)
async def test_confirmation_ends_with_the_rights_of_the_person(method, path, body, status):
    async with open_confirmed_migration() as (site, host):
        assert (await host.order(SHOP))[SHOP]["order"] == "issued"
        await site.administer(method, path.format(id=host.id), body)
        await host.send("orders", status, keys=[BLOG])
        await host.send("token", status)
        shown = await host.review()
        assert (shown["state"], shown["created_by"]) == ("ended" if status == 403 else "declined", "oidc bob")
        assert {certificate["status"] for certificate in shown["certificates"]} == {"Stopped"}


@pytest.mark.parametrize("query", ["", "?inherit=true"])
async def test_new_team_inherits_no_migration_of_a_deleted_team(query):
    async with open_confirmed_migration() as (site, confirmed_by_member):
        confirmed, proposed = [await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER) for _ in range(2)]
        await confirmed.submit(propose(BLOG))
        await confirmed.decide("confirm", keys=[BLOG])
        await confirmed.order(BLOG)
        await proposed.submit(propose(SHOP))
        await site.administer("DELETE", f"/team/{TEAM}?revoke_tokens=true")
        site.api.services.clock.at += timedelta(seconds=1)
        await site.administer("PUT", f"/team/{TEAM}{query}", {"groups": [GROUP], "issuers": [ISSUER]})
        await proposed.decide("confirm", 403, keys=[SHOP])
        await confirmed.send("token", 403)
        await confirmed_by_member.send("orders", 403, keys=[SHOP])
        assert {migration["state"] for migration in await site.administer("GET", "/migrations")} == {"ended"}

        new_host = await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER)
        await new_host.submit(propose(SHOP))
        await new_host.decide("confirm", keys=[SHOP])
        assert (await new_host.order(SHOP))[SHOP]["order"] == "issued"


async def test_member_finds_the_open_migrations_of_only_the_team():
    async with open_confirmed_migration() as (site, confirmed):
        waiting = await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER)
        declined = await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER)
        foreign = await MigratingHost.create(site.api.client, issuer=ISSUER)
        for host in (waiting, declined, foreign):
            await host.submit(propose(BLOG))
        await declined.decide("decline")
        assert 'href="install-commands"' in (await site.browsers["ann"].get("hosts")).body
        page = await site.browsers["ann"].get("install-commands")
        assert re.findall(r"host-migration\?id=([\w-]+)", page.body) == [waiting.id, confirmed.id]


@pytest.mark.parametrize(("limit", "value"), [("MAX_MEMBER_PROPOSALS", 2), ("MAX_MEMBER_PROPOSAL_BYTES", 3000)])
async def test_members_can_store_only_a_limited_amount_of_proposals(monkeypatch, limit, value):
    monkeypatch.setattr(store, limit, value)
    proposed = propose(BLOG, stops=["x" * 1000])
    async with open_confirmed_migration() as (site, _):
        accepted, refused = [await create_command_as_member(site) for _ in range(2)]
        await accepted.submit(proposed)
        await accepted.decide("decline")
        assert "ask an administrator" in str(
            await refused.submit(proposed, propose(SHOP, stops=["x" * 1000]), expect=409)
        )
        assert (await refused.review())["state"] == "waiting_for_host"
        by_administrator = await MigratingHost.create(site.api.client, owner=TEAM, issuer=ISSUER)
        await by_administrator.submit(proposed)

        clock = site.api.services.clock
        clock.at += timedelta(hours=23, minutes=30)
        await site.log_in("bob")
        later = await create_command_as_member(site)
        clock.at += timedelta(minutes=31)
        await later.submit(proposed)


async def test_lists_read_only_the_proposals_that_they_show(monkeypatch):
    async with open_confirmed_migration() as (site, own):
        foreign = [await MigratingHost.create(site.api.client, issuer=ISSUER) for _ in range(3)]
        for host in foreign:
            host.name = f"zone-{host.id}"
            await host.submit(propose(BLOG))
        await foreign[0].decide("decline")
        assert len(await site.administer("GET", "/migrations")) == 4
        get = AsyncMock(wraps=site.storage.get)
        monkeypatch.setattr(type(site.storage), "get", get)
        folder = keys.HOST_MIGRATION.build_path("certificates")

        async def list_read_ids(request):
            get.reset_mock()
            await request
            return {call.args[0].rpartition("/")[2] for call in get.call_args_list if call.args[0].startswith(folder)}

        assert await list_read_ids(site.browsers["ann"].get("install-commands")) == {own.id}
        assert await list_read_ids(site.administer("GET", "/migrations?limit=1")) == {own.id}
        admin = await administrator(site.api)
        assert await list_read_ids(admin.get("install-commands")) == {own.id, foreign[1].id, foreign[2].id}


async def test_listed_proposal_stays_listed_after_its_confirmation_until_it_expires():
    async with open_confirmed_migration() as (site, _):
        host = await MigratingHost.create(site.api.client, issuer=ISSUER)
        await host.submit(propose(BLOG))
        assert len(await site.administer("GET", "/migrations")) == 2
        await host.decide("confirm", keys=[BLOG])
        for days, count in ((2, 2), (28, 0)):
            site.api.services.clock.at += timedelta(days=days)
            assert len(await site.administer("GET", "/migrations")) == count
