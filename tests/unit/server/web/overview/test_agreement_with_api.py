"""The Overview page and the API give a certificate alert the same title, advice and actions."""

from __future__ import annotations

import json

import pytest

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.times import format_rfc3339
from tests.unit.server.api.issuers.issuer_settings import DNS, send
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.incident import publish_certificate
from tests.unit.server.services.monitoring.notifications.site import Site, open_site
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


def publish_failed_request(site: Site, domain: str, cause: str, **fields: str) -> None:
    request = {"issuer": "test", "domain": domain, **fields}
    attempt = {"began": format_rfc3339(NOW), "outcome": "failed", "error": "failed", "cause": cause, "request": request}
    site.api.harness.cluster.put(f"attempt/alice/test/{domain}", json.dumps([attempt]).encode())


@pytest.mark.parametrize("cause", ["caa", "timeout"])
async def test_title_calls_only_the_expired_certificate_expired(monkeypatch, cause):
    async with open_site(monkeypatch) as site:
        publish_certificate(site, "alice", "a.zone.test", -1, cause)
        publish_certificate(site, "alice", "b.zone.test", 20, cause)
        (alert,) = await site.call("GET", "alerts")
        page = await (await administrator(site.api)).get()
        assert page.id("alerts").one("h3").text == alert["title"] == "Expired: a.zone.test (1 more affected)"


@pytest.mark.parametrize(("is_renewal", "button"), [(True, "Retry now"), (False, "Edit the request")])
async def test_failing_credentials_of_a_parent_zone_are_not_the_fix(monkeypatch, is_renewal, button):
    async with open_site(monkeypatch) as site:
        services = site.api.services
        for name, zone, error in (("corp", "sub.bad.test", ""), ("unused", "bad.test", "BADSIG")):
            await send(site.api, f"PUT /dns/credentials/{name}", 201, DNS | {"zones": [zone]})
            services.issuer_settings.dns_status.record_test(services.settings.config.dns_credentials[name], zone, error)
        if is_renewal:
            publish_certificate(site, "alice", "a.sub.bad.test", 20, "credentials", dns_challenge="corp")
        else:
            publish_failed_request(site, "a.sub.bad.test", "credentials", dns_challenge="corp")
        (alert,) = await site.call("GET", "alerts?q=a.sub.bad.test")
        page = await (await administrator(site.api)).get()
        (row,) = (row for row in page.root.all("li", class_="alert") if alert["title"] in row.text)
        assert row.one(class_="alert-action").text == button
        assert "no longer detected" in alert["remedy"]
        assert ("automatic attempt" in alert["remedy"]) is is_renewal
        assert alert["remedy"] in row.text


async def test_failed_request_among_failed_renewals_can_be_dismissed(monkeypatch):
    async with open_site(monkeypatch) as site:
        publish_certificate(site, "alice", "a.zone.test", 20, "caa")
        publish_failed_request(site, "b.zone.test", "caa")
        (alert,) = await site.call("GET", "alerts")
        assert [action["name"] for action in alert["actions"]] == ["retry", "dismiss"]
        admin = await administrator(site.api)
        await admin.submit((await admin.get()).form("certificates-dismiss"))
        (alert,) = await site.call("GET", "alerts")
        assert alert["title"] == "Renewal failed: a.zone.test"


async def test_retry_covers_all_consequences_of_an_alert(monkeypatch):
    async with open_site(monkeypatch) as site:
        site.api.harness.issuer_health.record_check("test", IssuerUnavailable("no response"))
        publish_certificate(site, "alice", "a.test", 20, "ca_unavailable")
        publish_certificate(site, "alice", "b.test", 20, "account")
        (alert,) = await site.call("GET", "alerts")
        assert alert["consequence_count"] == 2
        admin = await administrator(site.api)
        await admin.submit((await admin.get()).form("certificates-retry"))
        assert not any(renewal.failures for _, renewal in site.api.harness.state.renewals.items())
