"""A proposal that waits for a person is an alert, and the host's sites show what has become of the host's requests."""

from __future__ import annotations

from datetime import timedelta
from unittest import mock

import pytest

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.alerts.visibility import Reader, can_see
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.server.services.features.migrations.store import MigrationStore
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, MigratingHost, propose, read_json
from tests.unit.server.api.hosts.syncing_host import NEWS, WWW, SyncingHost, open_sync_api
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.site_host import SiteHost

pytestmark = pytest.mark.exhaustive

HOST_PAGE = "host?owner=alice&host=web"


@pytest.fixture
async def host():
    async with open_sync_api(clock=MovableClock()) as api:
        enrolled = await SyncingHost.enroll(api, "web", SHOP)
        await report_sites(enrolled, {BLOG: "new", NEWS: "new"})
        yield enrolled


async def report_sites(host, status_by_name):
    sites = [{"web_server": "nginx", "names": [name], "status": status} for name, status in status_by_name.items()]
    await host.post("/certificate/report", 204, host=host.name, certificates=[], sites=sites)


async def submit_proposal(host, *names):
    host.api.services.clock.at += timedelta(seconds=1)
    return await host.submit(*map(propose, names), uses_permission=False)


async def list_alerts(api, headers=ADMIN):
    alerts = await read_json(await api.client.get("/api/v1/alerts", headers=headers), 200)
    return [alert for alert in alerts if "proposal" in alert["title"]]


async def list_notified(api, owner_filter=None):
    alerts = await compute_notified_alerts(api.services.monitoring.alerts.collector, owner_filter)
    return [alert for alert in alerts.values() if alert.runbook_key == "proposal waiting"]


async def get_resource(host, headers=ADMIN):
    return await read_json(await host.api.client.get("/api/v1/hosts/alice/web", headers=headers), 200)


async def list_site_states(host):
    sites = (await get_resource(host))["sites"]
    return [(site["display_status"]["label"], site["sync_action"]) for site in sites]


async def run_cli(host, line):
    return await SiteHost(host.api, host.api.services.clock, host.name, host.token.id).run_cli(line)


async def test_waiting_proposal_is_shown_everywhere_and_its_step_ends_the_alert(host):
    sync = await submit_proposal(host, BLOG, NEWS)
    (alert,) = await list_alerts(host.api)
    assert f"{BLOG}, {NEWS} on web" in alert["title"]
    admin = await administrator(host.api)
    for page in ("", HOST_PAGE):
        assert (await admin.get(page)).root.all("a", href=f"host-migration?id={sync.id}")
    (step,) = alert["steps"]
    for line in ("status", "host show web"):
        assert step["command"] in await run_cli(host, line)

    await run_cli(host, step["command"].removeprefix("acme-manager ") + " --yes --no-wait")
    assert await list_alerts(host.api) == []
    assert (await get_resource(host))["proposals"] == []


async def test_only_a_proposal_that_stays_open_is_notified_and_only_to_those_who_may_open_it(host):
    sync = await submit_proposal(host, BLOG)
    assert await list_notified(host.api) == []
    host.api.services.clock.at += timedelta(minutes=5)
    for owner_filter in (None, "alice".__eq__):
        assert [alert.page for alert in await list_notified(host.api, owner_filter)] == [f"host-migration?id={sync.id}"]
    assert await list_notified(host.api, "bob".__eq__) == []

    token = host.api.token()
    assert await list_alerts(host.api, token) == []
    resource = await get_resource(host, token)
    assert (resource["proposals"], {site["progress"] for site in resource["sites"]}) == ([], {None})
    problems = await host.api.services.monitoring.alerts.collector.list_all_problems()
    (subject,) = (problem.subject for problem in problems.problems if problem.code == "proposal waiting")
    for team, is_visible in (("alice", True), ("bob", False)):
        assert can_see(Reader(owner_filter=team.__eq__, team=team, is_admin=False), subject) == is_visible
    assert not can_see(Reader(is_public=True, is_admin=False), subject)


@pytest.mark.parametrize("ending", ["declined", "replaced", "permitted", "expired", "host removed"])
async def test_alert_ends_with_the_proposal(host, ending):
    sync = await submit_proposal(host, BLOG)
    if ending == "declined":
        await sync.decide("decline")
    elif ending == "replaced":
        await submit_proposal(host, NEWS)
    elif ending == "permitted":
        host.answered_names |= {BLOG, NEWS}
        await host.sync(NEWS)
        assert len(await list_alerts(host.api)) == 1
        await host.sync(BLOG)
    elif ending == "expired":
        host.api.services.clock.at += timedelta(days=1)
    else:
        await host.api.client.delete("/api/v1/hosts/alice/web", headers=ADMIN)
    assert not [alert for alert in await list_alerts(host.api) if sync.id in alert["page"]]


@pytest.mark.parametrize("ending", ["confirmed", "host stops waiting"])
async def test_proposal_of_automatic_sync_is_one_alert_while_the_host_waits(host, ending):
    clock = host.api.services.clock
    sync = await host.submit(propose(BLOG), uses_permission=False, is_automatic=True)
    clock.at += timedelta(minutes=5)
    (first,) = await list_notified(host.api)
    for _ in range(8):
        clock.at += timedelta(hours=7)
        await sync.send("status")
        (alert,) = await list_notified(host.api)
        assert (alert.key, alert.since, alert.page, alert.detail) == (first.key, first.since, first.page, first.detail)
    if ending == "confirmed":
        assert "acme-manager host confirm web" in first.detail
        await run_cli(host, "host confirm web --yes --no-wait")
    else:
        clock.at += timedelta(days=1)
    assert await list_alerts(host.api) == []


async def test_waiting_does_not_extend_the_proposal_of_a_person(host):
    sync = await submit_proposal(host, BLOG)
    host.api.services.clock.at += timedelta(hours=23)
    await sync.send("status")
    host.api.services.clock.at += timedelta(hours=1)
    assert await list_alerts(host.api) == []


async def test_leader_restores_the_alert_after_a_restart_and_forgets_expired_proposals(host):
    await submit_proposal(host, BLOG)
    async with open_api(storage=host.api.harness.storage, clock=host.api.services.clock) as restarted:
        waiting = restarted.services.features.migrations.waiting
        await waiting.compare_with_storage()
        assert len(await list_alerts(restarted)) == 1
        restarted.services.clock.at += timedelta(days=1)
        assert await waiting.compare_with_storage() == {"waiting": 0}


async def test_rollout_to_many_new_hosts_raises_a_limited_number_of_alerts(host):
    for number in range(13):
        new_host = await MigratingHost.create(host.api.client)
        new_host.name = f"new-{number}"
        await new_host.submit(propose(BLOG))
    assert len(await list_alerts(host.api)) == 11


async def test_sites_follow_the_proposal_and_the_decision(host):
    new = ("New", "Get a certificate")
    waiting = ("Awaiting confirmation", "Wait for the confirmation")
    await submit_proposal(host, BLOG)
    assert await list_site_states(host) == [waiting, new]
    sync = await submit_proposal(host, NEWS)
    assert await list_site_states(host) == [new, waiting]
    await sync.decide("decline")
    assert await list_site_states(host) == [new, ("Left out", "")]
    card = (await (await administrator(host.api)).get(HOST_PAGE)).id("sites")
    assert f"{SYNC_COMMAND} {NEWS}" in card.text
    assert "1 site," in card.text

    sync = await submit_proposal(host, BLOG, NEWS)
    await sync.decide("confirm", keys=[NEWS])
    assert await list_site_states(host) == [("Left out", ""), ("Confirmed", "Get a certificate")]
    with mock.patch.object(MigrationStore, "list_of_owner", side_effect=StorageUnavailable("sealed")):
        assert await list_site_states(host) == [new, new]


async def test_site_shows_its_failed_order_and_a_skipped_site_its_command(host):
    await report_sites(host, {WWW: "new", BLOG: "left_out", "~^(?<any>.+)$": "left_out"})
    _, result = await host.sync(WWW)  # the name does not reach the host
    failed, left_out, pattern = (await get_resource(host))["sites"]
    assert (failed["progress"], failed["order_error"]) == ("order_failed", result["error"])
    assert f"`{SYNC_COMMAND} {BLOG}`" in left_out["sync_advice"]
    assert f"`{SYNC_COMMAND} NAME`" in pattern["sync_advice"]
    assert result["error"] in (await (await administrator(host.api)).get(HOST_PAGE)).id("sites").text


async def test_step_for_an_uncovered_name_is_the_confirmation_once_the_name_is_proposed(host):
    installed = {"issuer": "test", "domain": SHOP, "fingerprint": host.certificates[SHOP].fingerprint}
    site = {"names": [SHOP, WWW], "status": "names_changed", "certificate": f"test/{SHOP}"}
    site |= {"added_names": [WWW], "uncovered_names": [WWW]}
    await host.post("/certificate/report", 204, host=host.name, certificates=[installed], sites=[site])
    assert (await get_resource(host))["steps"][0]["command"] == SYNC_COMMAND
    await host.submit(propose(SHOP, WWW, changed_uid=host.uid(SHOP)), uses_permission=False)
    assert [step["command"] for step in (await get_resource(host))["steps"]] == ["acme-manager host confirm web"]
    (alert,) = await list_alerts(host.api)
    assert f"for {WWW} on web" in alert["title"]
