"""The API, the pages and the CLI show each service of a host with its own status."""

from __future__ import annotations

import re
from datetime import timedelta

import pytest

from acme_manager.domain.times import format_rfc3339
from tests.support.admin_cli import run_cli
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.deployments.site import Host, Site, open_site
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

MESSAGE = "postfix serves an outdated certificate on port 25. To fix this: systemctl reload postfix"
WEB = {"name": "nginx", "check": "localhost:443", "served": {"ok": True}}
UNCHECKED = {"name": "<b>backup</b>"}


async def renew_without_reload(site: Site):
    """Return the result of a check that still gets the previous version, which expires in five days."""
    await site.create()
    serial = site.certificate.serial
    await site.renew()
    site.wait(days=2)
    not_after = format_rfc3339(site.services.clock.now() + timedelta(days=5))
    return {"check": "localhost:25/smtp", "served": {"why": MESSAGE, "serial": serial, "not_after": not_after}}


async def report(site: Site, combined, services) -> None:
    current = {"name": site.name, "serial": site.certificate.serial, "fingerprint": site.certificate.fingerprint}
    await Host(site).report(1, [{**current, **combined, "services": services}])


async def list_services(site: Site):
    (deployment,) = (await site.read_details())["deployments"]
    return [(service["name"], service["status_label"]) for service in deployment["services"]]


async def test_all_interfaces_show_each_service_and_keep_messages_out_of_the_status() -> None:
    async with open_site() as site:
        outdated = await renew_without_reload(site)
        await report(site, outdated, [{"name": "postfix", **outdated}, WEB, UNCHECKED])
        expected = [("postfix", "Outdated on host"), ("nginx", "Deployed"), ("<b>backup</b>", "Not verified")]
        assert await list_services(site) == expected
        assert await site.list_places() == {"host-1": "Outdated on host"}

        browser = await administrator(site.api)
        for address in ("certificate?owner=alice&name=www&tab=deployments", "host?owner=alice&host=host-1"):
            table = (await browser.get(address)).root.one("tbody")
            cells = [row.all("td") for row in table.all("tr")]
            assert [(service.text, status.one(class_="status").text) for service, status, *_ in cells] == expected
            assert not any("systemctl" in status.text for _, status, *_ in cells)
            assert "systemctl reload postfix" in table.one("details").text

        async with serving(site.api.app) as server:
            environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
            for command in ("host show host-1", "certificate show alice/www"):
                output = (await run_cli(*command.split(), environ=environ)).stdout
                assert all(re.search(f"{name} +{label}", output) for name, label in expected), output
                assert f"(postfix): {MESSAGE}" in output


async def test_services_never_hide_the_combined_result() -> None:
    async with open_site() as site:
        outdated = await renew_without_reload(site)
        for services, expected in (
            ([], []),
            ([{"name": "postfix"}], [("postfix", "Outdated on host")]),
            ([WEB, {"name": "java"}], [("", "Outdated on host"), ("nginx", "Deployed"), ("java", "Not verified")]),
        ):
            await report(site, outdated, services)
            assert await list_services(site) == expected


async def test_version_of_one_service_expires_without_another_report() -> None:
    async with open_site() as site:
        outdated = await renew_without_reload(site)
        served = outdated["served"] | {"not_after": format_rfc3339(site.services.clock.now() + timedelta(minutes=5))}
        await report(site, outdated, [{"name": "postfix", **outdated}, {"name": "dovecot", "served": served}])
        assert await list_services(site) == [("postfix", "Outdated on host"), ("dovecot", "Outdated on host")]
        site.wait(minutes=6)
        assert await list_services(site) == [("postfix", "Outdated on host"), ("dovecot", "Expired on host")]
