"""The alerts about a failed validation name the failing name and its host, and have one step that ends them."""

from __future__ import annotations

import secrets
from datetime import timedelta

import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.hosts.sites import SYNC_COMMAND, ReportedSite, SiteStatus
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import format_utc_time
from tests.support.advice import lists_possibilities
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.renewal.tested_world import DAY, HOST, HOUR, KEY, NO_ROUTE, STRANGER, WWW, open_world
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.site_host import DOMAIN

pytestmark = pytest.mark.exhaustive

PRUNE = f"`{SYNC_COMMAND} --prune`"


def build_site(*names, status=SiteStatus.CURRENT, **fields):
    return ReportedSite(web_server="nginx", names=names, status=status, certificate=f"test/{DOMAIN}", **fields)


async def list_notified(world):
    return list((await compute_notified_alerts(world.api.services.monitoring.alerts.collector, None)).values())


async def lose_name(world, name, addresses, sites):
    await world.wait(HOUR)
    world.dns.records_of[f"{name} A"] = addresses
    await world.wait(DAY)
    await world.wait(HOUR)
    world.host.report(sites)


def fail_due_renewal(world, sites, **failure):
    world.clock.at = world.api.services.renewal.plans.plan_renewal(world.host.certificate, world.clock.now()).due
    world.host.report(sites)
    for _ in range(3):
        world.record_failed_validation(world.host.certificate, **failure)


@pytest.mark.parametrize(
    ("addresses", "sites", "step"),
    [
        ([STRANGER], [build_site(DOMAIN), build_site(WWW)], f"On web1, remove the site {WWW}, reload the web server"),
        ([], [build_site(DOMAIN, WWW)], f"On web1, remove {WWW} from its site, reload the web server"),
        ([], [build_site(DOMAIN, status=SiteStatus.NAMES_CHANGED, dropped_names=(WWW,))], "On web1, run"),
    ],
)
async def test_every_interface_names_the_departed_customer_and_the_step_on_the_host(addresses, sites, step):
    async with open_world() as world:
        await lose_name(world, WWW, addresses, sites)
        deadline = format_utc_time(get_validity_period(world.host.certificate).end - 3 * DAY)
        for has_renewal_failed in (False, True):
            if has_renewal_failed:
                fail_due_renewal(world, sites)
            (notified,) = await list_notified(world)
            assert f" {WWW} on web1" in notified.title
            assert f" {DOMAIN}" not in notified.title
            (alert,) = [alert for alert in await world.fetch_api_alerts() if alert["title"] == notified.title]
            assert alert["runbook"].endswith("another-machine" if addresses else "no-address-in-dns")
            browser = await administrator(world.api)
            texts = [
                notified.detail,
                f"{alert['cause']} {alert['remedy']}",
                await world.host.run_cli("status"),
                await world.host.run_cli(f"certificate show {KEY}"),
                (await browser.get("")).text,
                (await browser.get(notified.page)).text,
            ]
            for text in texts:
                assert f"serves {DOMAIN}. " in text
                assert f"and then renews without {WWW}." in text
                assert step in text
                assert PRUNE.strip("`") in text
                assert "--remove-domain" not in text
                assert "Edit button" not in text
            assert f"until {deadline}," in notified.detail
            assert not lists_possibilities(notified.detail)
            assert alert["runbook"] in texts[2]


@pytest.mark.parametrize("has_renewal_failed", [False, True])
@pytest.mark.parametrize("name", [WWW, DOMAIN])
async def test_notified_command_ends_the_alert_of_a_name_that_no_site_has(name, has_renewal_failed):
    async with open_world() as world:
        await lose_name(world, name, [STRANGER], sites=[])
        if has_renewal_failed:
            fail_due_renewal(world, sites=[])
        (notified,) = await list_notified(world)
        command = notified.steps[0].command
        assert f"`{command}`" in notified.detail
        confirmation = "--yes --allow-in-use"  # a terminal asks instead
        output = await world.host.run_cli(f"{command.removeprefix('acme-manager ')} {confirmation}")
        assert [alert.title for alert in await list_notified(world) if "enewal" in alert.title] == [], output


async def test_error_of_the_ca_names_the_name_if_there_are_no_renewal_tests():
    async with open_world(common=CommonConfig(renewal_tests=False)) as world:
        sites = [build_site(DOMAIN), build_site(WWW)]
        fail_due_renewal(world, sites, diagnosis="name moved", message=f"the CA can't validate {WWW}: 404")
        (notified,) = await list_notified(world)
        assert notified.title == f"Renewal failed: {WWW} on web1"
        assert f"remove the site {WWW}" in notified.detail


async def test_manual_renewal_has_the_diagnosis_in_its_error_and_its_alert():
    async with open_world() as world:
        await lose_name(world, WWW, [STRANGER], [build_site(DOMAIN), build_site(WWW)])
        error = await world.fail_renewal(message=f"{WWW}: 404")
        (alert,) = [alert for alert in await world.fetch_api_alerts() if alert["title"].startswith("Request failed")]
        assert alert["title"] == f"Request failed: {WWW} on web1"
        for text in (error, alert["remedy"]):
            assert f"On web1, remove the site {WWW}" in text
            assert "--remove-domain" not in text


@pytest.mark.parametrize("has_tests", [True, False])
async def test_renewals_that_fail_with_the_same_404_have_one_reason(has_tests):
    async with open_world(common=CommonConfig(renewal_tests=has_tests)) as world:
        other_name = "cdn.example.com"
        world.dns.records_of[f"{other_name} A"] = [HOST]
        await world.api.harness.certificates.request(ALICE, certificate_params(domain=other_name))
        certificates = [world.host.certificate, world.api.harness.state.certificates.get(f"alice/test/{other_name}")]
        await world.wait(70 * DAY)
        world.host.report(None)
        world.api.services.hosts.reports.collection.remove("alice/web1")
        world.answers[HOST] = NO_ROUTE
        world.clock.at += timedelta(seconds=1)
        for certificate in certificates * 3:
            url = f"http://{certificate.domain}/.well-known/acme-challenge/{secrets.token_urlsafe(32)}"
            world.record_failed_validation(certificate, "no challenge route", f"Invalid response from {url}: 404")
        await world.wait(timedelta(seconds=1))
        (notified,) = await list_notified(world)
        assert DOMAIN in notified.title
        assert other_name in notified.title
        assert "reasons" not in notified.title
