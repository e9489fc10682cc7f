"""`host add` without a certificate, and the commands that decide on the host's proposal."""

from __future__ import annotations

import re
from contextlib import asynccontextmanager
from ipaddress import ip_address
from unittest import mock

import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.admin_cli.commands.hosts import migration
from acme_manager.admin_cli.local_io import output
from acme_manager.admin_cli.prompts import lan_names
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.hosts.migration import NO_CERTIFICATE_REASON
from tests.fakes.ca import MemoryCa
from tests.unit.admin_cli.small_site import Site
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.migrating_host import (
    BLOG,
    DEAD,
    SHOP,
    UNFORWARDED,
    MigratingHost,
    make_lookup,
    propose,
)
from tests.unit.server.api.hosts.syncing_host import NEWS, WWW, SyncingHost, open_sync_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.web.access.helpers import configure_common
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

PROPOSAL = (propose(SHOP, DEAD), propose(BLOG, unselected_reason="a hook", stops=["deploy.sh"]), propose(UNFORWARDED))


@asynccontextmanager
async def add_host(options="", proposal=PROPOSAL):
    with capture_logs():
        async with open_api(lookup=make_lookup()) as api, serving(api.client.app) as server:
            site = Site(api, server.url)
            printed = await site.run(f"host add --issuer test {options}")
            assert "The private keys stay on the host" in printed
            assert (f"Confirmed in advance: {SHOP}, {DEAD}" in printed) == ("--domain-file" in options)
            host = MigratingHost(api.client, re.search(r"/install/([\w-]+)", printed)[1])
            await host.submit(*proposal, searched=["/etc"])
            yield site, host


async def list_selected_names(host):
    return [selected["names"] for selected in (await host.send("status"))["certificates"]]


async def test_confirmation_of_a_sync_shows_changed_names_and_takes_another_issuer():
    with capture_logs():
        async with open_sync_api(fallback={"second": MemoryCa()}) as api, serving(api.client.app) as server:
            site = Site(api, server.url)
            host = await SyncingHost.enroll(api, "web", SHOP, BLOG)
            change = propose(SHOP, WWW, changed_uid=host.uid(SHOP))
            sync = await host.submit(change, propose(NEWS), uses_permission=False)
            printed = await site.run("host confirm web --issuer second --yes --no-wait")
            assert (f"Adds: {WWW}" in printed, f"Drops: {BLOG}" in printed) == (True, True)
            assert (await sync.send("status"))["issuer"] == "second"
            await site.run("host decline web")
            assert "acme-manager-client sync" in await site.run(f"host confirm {sync.id}", expect=1)


async def test_host_without_sites_is_confirmed_without_a_selection():
    async with add_host(proposal=()) as (site, host):
        assert "has no sites yet" in await site.run("host confirm web-7 --yes --no-wait")
        await host.fetch_token()
        assert "web-7 is enrolled" in await site.run("host confirm web-7")


async def test_host_learns_which_plain_site_was_skipped_by_name():
    plain_sites = [propose(name, unselected_reason=NO_CERTIFICATE_REASON) for name in (BLOG, UNFORWARDED)]
    async with add_host(proposal=(propose(SHOP), *plain_sites)) as (site, host):
        await site.run(f"host confirm web-7 --skip {BLOG} --yes --no-wait")
        assert (await host.send("status"))["dropped_names"] == [BLOG]


async def test_script_confirms_a_selection_and_gets_the_results():
    async with add_host() as (site, host):
        assert host.id in await site.run("host list-migrations")
        preview = await site.run("host confirm web-7 --dry-run")
        for text in (f"[x] {SHOP}", f"[ ] {BLOG}", f"Missing from DNS: {DEAD}", "selected: deploy.sh", "files: /etc"):
            assert text in preview
        await site.run("host confirm web-7", expect=2)
        await site.run("host confirm web-7 --skip typo.example.com --yes", expect=2)
        await site.run("host confirm web-7 --drop typo.example.com --yes", expect=2)
        await site.run(f"host confirm web-7 --drop {SHOP} --dry-run")
        await site.run(f"host confirm {host.id} --select {BLOG} --skip {UNFORWARDED} --drop-missing --yes --no-wait")
        assert await list_selected_names(host) == [[SHOP], [BLOG]]
        await host.order(SHOP, BLOG)
        await host.report("migrated", SHOP)
        await host.report("manual_step", BLOG)
        assert f"{BLOG}: Manual step needed" in await site.run("host confirm web-7", expect=1)
        await host.report("migrated", BLOG)
        assert f"{BLOG}: Deployed" in await site.run("host confirm web-7")


async def test_page_and_terminal_offer_the_checks_on_the_lan():
    async with add_host() as (site, host):
        configure_common(site.api.services, admin_lan_endpoints=True)
        endpoints = site.api.services.features.endpoints
        endpoints.checker._prober.resolve = mock.AsyncMock(return_value={ip_address("192.168.1.20")})
        await site.run(f"host confirm {host.id} --select {BLOG} --skip {UNFORWARDED} --drop-missing --yes --no-wait")
        await host.order(SHOP, BLOG)
        for name in (SHOP, BLOG):
            await host.report("migrated", name)
        admin = await administrator(site.api)
        assert (await admin.get(f"host-migration?id={host.id}")).text.count("at 192.168.1.20") == 2
        ask = mock.Mock(return_value=True)
        with mock.patch.multiple(lan_names, can_prompt=lambda: True, is_terminal=lambda _: True, ask_yes_or_no=ask):
            assert "endpoint confirm" in await site.run("host confirm web-7 --yes")
            await site.run("host confirm web-7")
        ask.assert_called_once()
        assert {name.name for name in endpoints.registry.names.table.records()} == {SHOP, BLOG}
        assert "192.168.1.20" not in (await admin.get(f"host-migration?id={host.id}")).text


async def test_terminal_asks_about_the_exceptions(monkeypatch):
    async with add_host() as (site, host):
        for module in (migration, output):
            monkeypatch.setattr(module, "can_prompt", lambda: True)
            monkeypatch.setattr(module, "ask_yes_or_no", lambda question, default: default or "Confirm 2" in question)
        await site.run("host confirm web-7 --no-wait")
        assert await list_selected_names(host) == [[SHOP], [UNFORWARDED]]


async def test_terminal_selects_all_with_one_question_and_names_the_stop_command(monkeypatch):
    proposal = [propose(name, old_client="certbot", unselected_reason="a reason") for name in (SHOP, BLOG)]
    async with add_host(proposal=proposal) as (site, host):
        ask = mock.Mock(return_value=True)
        for module in (migration, output):
            monkeypatch.setattr(module, "can_prompt", lambda: True)
            monkeypatch.setattr(module, "ask_yes_or_no", ask)
        await site.run("host confirm web-7 --no-wait")
        assert (await list_selected_names(host), ask.call_count) == ([[SHOP], [BLOG]], 2)
        await host.order(SHOP, BLOG)
        await host.report("migrated", SHOP, BLOG)
        assert "setup --stop-old-client" in await site.run("host confirm web-7")


async def test_host_add_waits_for_the_proposal_and_the_results(monkeypatch):
    code = InvitationCode.generate()
    async with add_host() as (site, _):
        monkeypatch.setattr(InvitationCode, "generate", lambda: code)
        host = MigratingHost(site.api.client, code.text)

        async def advance_host():
            if (await host.review())["state"] == "waiting_for_host":
                await host.submit(propose(SHOP))
            else:
                await host.order(SHOP)
                await host.report("migrated", SHOP)

        monkeypatch.setattr(migration, "poll", lambda _timeout: [trio.from_thread.run(advance_host)])
        for module in (migration, output):
            monkeypatch.setattr(module, "can_prompt", lambda: True)
            monkeypatch.setattr(module, "ask_yes_or_no", lambda _question, default: True)
        assert f"{SHOP}: Deployed" in await site.run("host add --issuer test --wait")


async def test_names_are_given_in_advance(tmp_path):
    (tmp_path / "sites").write_text(f"# new sites\n\n,\n{SHOP} {DEAD}\n")
    async with add_host(f"--domain {BLOG} --domain-file {tmp_path}/sites") as (site, host):
        assert await list_selected_names(host) == [[SHOP, DEAD], [BLOG]]
        await site.run(f"host confirm web-7 --select {UNFORWARDED} --yes", expect=1)
        await site.run(f"host add {SHOP} --domain {BLOG}", expect=2)
        await site.run("host add --target mail", expect=2)
        await site.run("host decline web-7")
        await host.send("orders", 409, keys=[BLOG])
