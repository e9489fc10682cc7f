"""A host's sites in the API, on its page and in the CLI, and the alert for a name that its certificate lacks."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.hosts.automatic_sync import AutomaticSyncReport
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.host_report import ServedCertificateProbe
from acme_manager.domain.hosts.sites import MAX_REPORTED_SITES, SYNC_COMMAND, SiteStatus
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP, build_new_site, enroll_host, open_site_host

WWW = f"www.{DOMAIN}"
EXPANDED = attrs.evolve(
    SHOP, names=(DOMAIN, WWW), status=SiteStatus.NAMES_CHANGED, added_names=(WWW,), uncovered_names=(WWW,)
)
BLOG = build_new_site("blog.example.com")
HOST_PAGE = "host?owner=alice&host=web1"


@pytest.fixture
async def host():
    async with open_site_host() as opened:
        yield opened


async def get_resource(host, headers=ADMIN):
    return await (await host.api.client.get("/api/v1/hosts/alice/web1", headers=headers)).get_json()


async def list_host_alerts(host):
    alerts = await (await host.api.client.get("/api/v1/alerts", headers=ADMIN)).get_json()
    return [alert for alert in alerts if "web1" in alert["title"]]


async def get_certificate_list(host):
    return (await (await administrator(host.api)).get("certificates")).text


@pytest.mark.exhaustive
async def test_unknown_sites_differ_from_no_sites(host):
    for sites, command in ((None, ""), ([], SYNC_COMMAND)):
        host.report(sites)
        resource = await get_resource(host)
        assert (resource["sites"], resource["sync_command"]) == (sites, command)
        assert not (await (await administrator(host.api)).get(HOST_PAGE)).root.all("section", id="sites")


@pytest.mark.exhaustive
async def test_pending_work_is_shown_everywhere_and_is_no_alert(host):
    shrunk = attrs.evolve(SHOP, status=SiteStatus.NAMES_CHANGED, dropped_names=("old.example.com",))
    host.report([build_new_site("a.example.com", status="from a newer agent"), shrunk, BLOG])
    resource = await get_resource(host)
    assert [(site["display_status"]["label"], site["sync_action"]) for site in resource["sites"]] == [
        ("New", "Get a certificate"),
        ("Names changed", "Drop old.example.com"),
        ("from a newer agent", ""),
    ]
    assert resource["sites"][1]["certificate"]["id"] == host.certificate.key
    assert resource["status"] == "ok"
    assert await list_host_alerts(host) == []

    browser = await administrator(host.api)
    card = (await browser.get(HOST_PAGE)).id("sites")
    assert card.one("pre").text == SYNC_COMMAND
    assert "To update the certificates of 2 sites" in card.text
    assert card.one("tbody").all("tr")[1].text == f"{DOMAIN} Names changed nginx {DOMAIN} Drop old.example.com"
    assert (await browser.get(card.one("a")["href"])).root.one("h1").text.startswith(DOMAIN)
    assert len((await browser.json(HOST_PAGE)).json["sites"]) == 3

    output = await host.run_cli("host show web1")
    assert "Drop old.example.com" in output
    assert SYNC_COMMAND in output


async def test_site_whose_name_the_server_has_left_out_is_not_up_to_date(host):
    host.api.harness.state.publish_certificate(replace(host.certificate, san=WWW, missing_names=WWW))
    host.report([SHOP, attrs.evolve(SHOP, names=(WWW,))])
    sites = (await get_resource(host))["sites"]
    assert [site["display_status"]["label"] for site in sites] == ["Up to date", "Name missing"]


@pytest.mark.exhaustive
async def test_many_sites_are_folded_and_counted(host):
    host.report([BLOG, *(attrs.evolve(SHOP, names=(f"{number}.example",)) for number in range(MAX_REPORTED_SITES))])
    page = await (await administrator(host.api)).get(HOST_PAGE)
    assert page.id("settled-sites").one("summary").text == "499 sites without changes"
    assert BLOG.names[0] not in page.id("settled-sites").text
    assert "no room for 1 more site" in page.text
    (listed,) = await (await host.api.client.get("/api/v1/hosts?nested_limit=1", headers=ADMIN)).get_json()
    assert (len(listed["sites"]), listed["site_count"]) == (1, 501)


async def test_restricted_token_sees_only_the_sites_of_its_certificates(host):
    host.report([SHOP, BLOG])
    resource = await get_resource(host, host.api.token(domains=(DOMAIN,), limits_reading=True))
    assert [site["names"] for site in resource["sites"]] == [[DOMAIN]]
    assert resource["site_count"] == 1


@pytest.mark.exhaustive
async def test_uncovered_name_is_one_outage_until_the_certificate_covers_the_name(host):
    second = await enroll_host(host.api, host.clock, "web2")
    for reporter in (host, second):
        reporter.report([EXPANDED, BLOG])
    (alert,) = await list_host_alerts(host)
    assert alert["title"] == f"Hostname mismatch for {WWW} on web1, web2"
    assert alert["steps"][0]["command"] == SYNC_COMMAND
    resource = await get_resource(host)
    assert (resource["severity"], resource["display_status"]["label"]) == (alert["severity"], "Name not covered")
    assert resource["sites"][0]["display_status"]["label"] == "Name not covered"
    assert "Outage Name not covered" in await get_certificate_list(host)

    host.api.harness.state.publish_certificate(replace(host.certificate, san=WWW))
    assert await list_host_alerts(host) == []
    assert "Name not covered" not in await get_certificate_list(host)


@pytest.mark.exhaustive
async def test_name_that_a_purchased_certificate_lacks_has_its_own_alert_and_step(host):
    paid = build_new_site("paid.example.com", "www.paid.example.com", status=SiteStatus.OWN_CERTIFICATE)
    lacking = attrs.evolve(paid, uncovered_names=("www.paid.example.com",))
    host.report([SHOP, lacking], automatic_sync=AutomaticSyncReport())
    (alert,) = await list_host_alerts(host)
    assert (alert["title"], alert["severity"]) == ("Hostname mismatch for www.paid.example.com on web1", "critical")
    resource = await get_resource(host)
    assert alert["steps"][0]["command"] == resource["steps"][0]["command"] == f"{SYNC_COMMAND} paid.example.com"
    assert "Name not covered" in (await (await administrator(host.api)).get(HOST_PAGE)).id("sites").text
    assert "Name not covered" in await host.run_cli("host show web1")
    assert "paid" not in str(await get_resource(host, host.api.token(domains=(DOMAIN,), limits_reading=True)))

    host.report([EXPANDED, lacking])
    commands = {alert["id"]: alert["steps"][0]["command"] for alert in await list_host_alerts(host)}
    assert sorted(commands.values()) == [SYNC_COMMAND, f"{SYNC_COMMAND} paid.example.com"]

    host.report([SHOP, paid])
    assert await list_host_alerts(host) == []


@pytest.mark.exhaustive
async def test_name_of_a_failed_verification_raises_no_second_alert(host):
    fault = ServiceFault(code=ServiceFaultCode.NAME_REMOVED, sites=(WWW,))
    host.clock.at += timedelta(hours=2)
    host.report([EXPANDED], served=ServedCertificateProbe(why="mismatch", faults=(fault,)))
    assert [alert["title"] for alert in await list_host_alerts(host)] == [f"web1 serves a wrong certificate for {WWW}"]


@pytest.mark.exhaustive
async def test_offline_host_and_foreign_certificate_raise_no_alert_about_names(host):
    host.report([attrs.evolve(EXPANDED, certificate="test/not-installed.example.com")])
    assert await list_host_alerts(host) == []
    host.report([EXPANDED])
    assert "Name not covered" in await get_certificate_list(host)
    host.clock.at += timedelta(days=8)
    assert not [alert for alert in await list_host_alerts(host) if "mismatch" in alert["title"]]
    assert "Name not covered" not in await get_certificate_list(host)


def report_uncovered(host, *names):
    host.report([attrs.evolve(EXPANDED, names=(DOMAIN, *names), added_names=names, uncovered_names=names)])


def report_wrong_certificate(host, *names):
    faults = tuple(ServiceFault(code=ServiceFaultCode.WRONG_CERTIFICATE, sites=(name,)) for name in names)
    host.report([SHOP], served=ServedCertificateProbe(why="wrong", faults=faults) if names else None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("report_names", [report_uncovered, report_wrong_certificate])
@pytest.mark.parametrize("later_names", [("m.example.com",), (WWW, "m.example.com")])
async def test_silence_covers_only_the_names_that_it_was_set_for(host, report_names, later_names):
    async def is_silenced():
        (alert,) = await list_host_alerts(host)
        return bool(alert["silenced_until"])

    host.clock.at += timedelta(hours=2)
    report_names(host, WWW)
    (alert,) = await list_host_alerts(host)
    body = {"duration": "12h", "reason": "working on it"}
    await host.api.client.post(f"/api/v1/alerts/{alert['id']}/silence", json=body, headers=ADMIN)
    assert await is_silenced()
    report_names(host)
    assert await list_host_alerts(host) == []
    report_names(host, WWW)
    assert await is_silenced()
    report_names(host, *later_names)
    assert not await is_silenced()


async def test_own_certificate_for_other_names_is_shown_without_an_alert(host):
    site = build_new_site("hr.example.com", status=SiteStatus.OWN_CERTIFICATE)
    host.report([attrs.evolve(site, has_stand_in=True)])
    (shown,) = (await get_resource(host))["sites"]
    assert shown["display_status"]["label"] == "Own certificate for other names"
    assert await list_host_alerts(host) == []
