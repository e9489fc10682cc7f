"""A request for a name of an enrolled host shows that host and `sync`, instead of the general advice."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus
from tests.fakes.dns import MemoryLookup
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.site_host import SHOP, build_new_site, enroll_host, open_site_host

NAME = "elsewhere.example.com"  # the fake probe finds no challenge route for such names
STRANGER = "elsewhere.example.org"
ROUTED = "blog.example.com"
RECORDS = {f"{NAME} A": ["192.0.2.1"], f"{STRANGER} A": ["192.0.2.9"], f"{ROUTED} A": ["192.0.2.1"]}


@pytest.fixture
async def host():
    async with open_site_host() as opened:
        opened.api.services.preflight.dns.lookup = MemoryLookup(RECORDS)
        yield opened


async def check(host, domain, san="", headers=None):
    """Return the findings about hosts and HTTP-01 that have not passed, by check."""
    body = {"issuer": "test", "domain": domain, "san": san, "http_challenge": "builtin"}
    response = await host.api.client.post("/api/v1/certificate/check", json=body, headers=headers or host.api.token())
    findings = (await response.get_json())["findings"]
    return {found["check"]: found for found in findings if found["check"] in {"host", "http-01"} and not found["ok"]}


async def test_site_without_a_route_gets_the_command_instead_of_the_general_advice(host):
    host.report([SHOP])
    assert list(await check(host, NAME)) == ["http-01"]
    host.report([SHOP, build_new_site(NAME)])
    findings = await check(host, NAME)
    assert list(findings) == ["host"]
    assert (findings["host"]["ok"], findings["host"]["host"]) == (False, "alice/web1")
    assert findings["host"]["command"] == SYNC_COMMAND
    assert "check that DNS points to that host" in findings["host"]["remedy"]
    assert list(await check(host, NAME, san=STRANGER)) == ["host", "http-01"]
    host.report([SHOP, build_new_site(NAME, status=SiteStatus.LEFT_OUT)])
    assert (await check(host, NAME))["host"]["command"] == f"{SYNC_COMMAND} {NAME}"


async def test_name_that_would_validate_gets_a_note_only_if_its_site_needs_sync(host):
    await host.download_from("192.0.2.1")
    host.report([SHOP])
    assert await check(host, ROUTED) == {}
    host.report([SHOP, build_new_site(ROUTED)])
    assert (await check(host, ROUTED))["host"]["ok"] is None
    assert "host" not in await check(host, ROUTED, san="*.example.com")


async def test_host_is_recognized_by_an_address_that_no_other_host_has(host):
    await host.download_from("192.0.2.1 via 10.0.0.1")
    host.report([SHOP])
    assert "add the names to a site" in (await check(host, NAME))["host"]["remedy"]
    host.report(None)
    assert "upgrade the agent" in (await check(host, NAME))["host"]["remedy"]
    neighbor = await enroll_host(host.api, host.clock, "web2")
    await neighbor.download_from("192.0.2.1")
    neighbor.report([SHOP])
    assert list(await check(host, NAME)) == ["http-01"]
    neighbor.report([SHOP, build_new_site(NAME)])
    assert (await check(host, NAME))["host"]["host"] == "alice/web2"


async def test_hidden_removed_and_offline_hosts_are_not_named(host):
    host.report([SHOP, build_new_site(NAME)])
    for limits in ({"username": "bob"}, {"domains": (NAME,), "limits_reading": True}):
        assert list(await check(host, NAME, headers=host.api.token(**limits))) == ["http-01"]
    lookup = host.api.services.preflight.host_names
    host.report([SHOP, build_new_site(NAME), build_new_site(ROUTED, status=SiteStatus.REMOVED)])
    assert list(await lookup.find_answering_hosts({NAME: (), ROUTED: ()}, ALL_CERTIFICATES)) == [NAME]
    host.clock.at += timedelta(days=8)
    assert await lookup.find_answering_hosts({NAME: ()}, ALL_CERTIFICATES) == {}


@pytest.mark.exhaustive
async def test_form_and_cli_show_the_host_and_the_command(host):
    host.report([SHOP, build_new_site(NAME)])
    browser = await administrator(host.api)
    form = (await browser.get("certificate-request?owner=alice")).form("certificate-request")
    page = await browser.post("certificate-check", form.with_({"domain": NAME, "challenge": "http:builtin"}))
    results = page.id("preflight-results")
    assert results.one("pre").text == SYNC_COMMAND
    assert results.one("a")["href"] == "host?owner=alice&host=web1"
    assert "proxy" not in results.text
    output = await host.run_cli(f"certificate request {NAME} --owner alice --issuer test --http-challenge builtin")
    assert f"the enrolled host web1 has a site for {NAME}" in output
    assert SYNC_COMMAND in output
