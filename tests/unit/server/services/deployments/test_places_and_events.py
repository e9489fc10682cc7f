"""Every kind of place meets every event. The API, pages, CLI, metrics, previews and notifications must agree."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from acme_manager.common.tls_probe.starttls import TlsUnavailable
from acme_manager.domain.certificates.keys import split_chain
from acme_manager.domain.times import format_rfc3339
from tests.support.admin_cli import run_cli
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.deployments.site import (
    DOMAIN,
    AcmeClient,
    Destination,
    Endpoint,
    Host,
    Person,
    Script,
    open_site,
)
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

EVENTS = ("replaced", "not replaced", "expired", "revoked", "removed", "partly broken")
GONE = "the certificate is deleted"
EXPECTED = {
    Host: ("Healthy", "At risk", "Outage", "Outage", "No known deployment", "Outage"),
    Destination: ("Healthy", "At risk", "Outage", "Outage", "No known deployment", "Outage"),
    Endpoint: ("Healthy", "At risk", "Outage", "Outage", "No known deployment", "Outage"),
    AcmeClient: ("Issued to client", "Critical risk", "Outage", GONE, GONE, "At risk"),
    Script: ("Downloaded", "At risk", "At risk", "At risk", "No known deployment", "At risk"),
    Person: ("Downloaded", "At risk", "At risk", "At risk", "No known deployment", "At risk"),
}
LEVELS = {"Healthy": "healthy", "At risk": "at_risk", "Critical risk": "at_risk", "Outage": "outage"}
SEVERITIES = {"At risk": "warning", "Critical risk": "critical", "Outage": "critical"}


async def cause(event, place):
    """The first version lasts 90 days, and the renewal is on day 60."""
    site = place.site
    await place.create()
    for number in (1, 2):
        await place.install(number)
    await place.show_activity()
    if event == "revoked":
        await place.revoke()
        site.wait(hours=2)
    else:
        site.wait(days=60)
        await place.renew()
        for number in {"replaced": (1, 2), "partly broken": (1,)}.get(event, ()):
            await place.install(number)
        if event == "removed":
            await place.remove()
            place.leaves.clear()
        site.wait(days={"not replaced": 20, "removed": 38 if isinstance(place, AcmeClient) else 2}.get(event, 31))
    await place.show_activity()


async def check_list(place, details):
    places = details["places"]
    real_expiries = [format_rfc3339(leaf.not_valid_after_utc) for leaf in place.leaves.values()]
    assert min((entry["expires_at"] for entry in places), default=None) == min(real_expiries, default=None)
    assert all(entry["observed"] == isinstance(place, Host | Endpoint) for entry in places)
    has_problem = details["display_status"]["label"] in SEVERITIES
    assert any(entry["display_status"]["severity"] in SEVERITIES.values() for entry in places[:1]) == has_problem
    preview = await place.site.send("POST", "impact", {"action": "revoke", "certificates": [details["id"]]})
    (impact,) = preview["impacts"] if isinstance(preview, dict) else preview
    assert {dependent["name"] for dependent in impact["dependents"]} == {entry["place"] for entry in places}


async def check_pages(site, details):
    browser = await administrator(site.api)
    address = f"certificate?owner=alice&name={site.name}"
    tab = await browser.get(f"{address}&tab=deployments")
    assert tab.root.one("h1").one(class_="status").text == details["display_status"]["label"]
    expected_rows = [(entry["place"], entry["display_status"]["label"]) for entry in details["places"]]
    rows = [row for body in tab.root.all("tbody") for row in body.all("tr")]
    assert [(row.one("th").text, row.one(class_="status").text) for row in rows] == expected_rows
    runs_on = (await browser.get(address)).id("locations").all("li")
    assert [(row.one(class_="row-title").text, row.one(class_="status").text) for row in runs_on] == expected_rows


async def check_cli(site, details):
    async with serving(site.api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        output = (await run_cli("certificate", "show", details["id"], environ=environ)).stdout
    assert re.search(rf"^Health: +{details['health']['label']}", output, re.MULTILINE), output
    for entry in details["places"]:
        assert re.search(rf"{re.escape(entry['place'])} +{entry['display_status']['label']}", output), output


async def check_metrics(site):
    text = await (await site.api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True)
    samples = re.findall(r'^acme_manager_health_status\{kind="managed",level="(\w+)"\} (\d+)', text, re.MULTILINE)
    levels = Counter(certificate["health"]["level"] for certificate in await site.send("GET", "certificates"))
    assert +Counter({level: int(count) for level, count in samples}) == levels


@pytest.mark.parametrize(
    "event", [pytest.param(event, marks=() if event == "expired" else pytest.mark.exhaustive) for event in EVENTS]
)
@pytest.mark.parametrize("kind", EXPECTED)
async def test_all_interfaces_agree(kind, event):
    expected = EXPECTED[kind][EVENTS.index(event)]
    async with open_site() as site:
        place = kind(site)
        await cause(event, place)
        if expected == GONE:
            assert site.certificate is None
        else:
            details = await site.read_details()
            assert details["display_status"]["label"] == expected, details["health"]
            assert details["health"]["level"] == LEVELS.get(expected, "not_verified")
            await check_list(place, details)
            await check_pages(site, details)
            await check_cli(site, details)
        await check_metrics(site)
        alerts = await site.send("GET", "alerts")
        assert next((alert["severity"] for alert in alerts), None) == SEVERITIES.get(expected), alerts
        notifications = await site.notify()
        assert bool(notifications) == bool(alerts), notifications
        assert all(DOMAIN in text or site.name in text for text in notifications)


@pytest.mark.parametrize("fault", ["revoked", "no chain"])
async def test_observed_failure_ends_only_when_its_address_is_seen_repaired(fault):
    async with open_site() as site:
        place = Endpoint(site)
        servers = site.network.servers

        async def check_repeatedly():
            for _ in range(4):
                site.wait(hours=1)
                await place.show_activity()
            return (await site.read_details())["health"]

        await place.create()
        if fault == "revoked":
            await place.revoke()
        else:
            servers["127.0.0.1"] = split_chain(site.chain)[0]
        await place.install(2)
        advice = (await check_repeatedly())["reasons"][0]["remedy"]
        assert ("Replace the revoked" if fault == "revoked" else "whole chain") in advice
        for address in servers:
            servers[address] = TlsUnavailable("no answer: Connection refused")
            assert (await check_repeatedly())["level"] == "outage"
        await place.install(1)
        assert (await check_repeatedly())["level"] == "not_verified"  # the other address is still down


async def test_default_certificate_is_not_deployed_for_another_name():
    async with open_site() as site:
        place = Endpoint(site)
        await place.create()
        await site.send("POST", "endpoints", {"owner": "alice", "address": "nas.example.com"}, status=201)
        await place.show_activity()
        assert await site.list_places() == {f"{DOMAIN}:443": "Healthy"}
        assert (await site.read_details())["health"]["level"] == "healthy"
