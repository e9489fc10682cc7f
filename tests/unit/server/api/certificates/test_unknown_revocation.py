"""No interface shows a certificate as valid if the server would not notice its revocation."""

from __future__ import annotations

import csv

import pytest
import trio.testing

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.common.util.concurrency import run_in_background
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.services.certificates.helpers import use_as_private_client_ca
from tests.unit.server.services.features.imports.buyer import Buyer, open_buyer
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

SHOP = {"name": "shop", "issuer": "test", "domain": "shop.example.com"}
UNKNOWN = "Revocation unknown"


async def read_statuses(owner):
    """Return the statuses that the export, the search, the API's versions and the certificate's page show."""
    export = await owner.api.client.get("/api/v1/certificates?format=csv", headers=owner.headers)
    (row,) = csv.DictReader((await export.get_data(as_text=True)).splitlines())
    search = await owner.api.client.get("/api/v1/search?q=shop", headers=owner.headers)
    details = await owner.send("GET", "certificates/details?name=shop")
    browser = await administrator(owner.api)
    history = await browser.get("certificate?owner=alice&name=shop&tab=history")
    overview = await browser.get("certificate?owner=alice&name=shop")
    unknown = {
        UNKNOWN in await search.get_data(as_text=True),
        bool(details["versions"][0]["revocation_unknown"]),
        UNKNOWN in history.id("versions").text,
        "Revocation status" in overview.text,
    }
    return {row["status"], *(UNKNOWN if is_unknown else "Valid" for is_unknown in unknown)}


async def test_certificate_without_a_crl_is_unknown_at_once_and_raises_no_alert():
    async with open_buyer() as owner:
        await owner.send("POST", "certificate", 201, **SHOP)
        alerts = await owner.admin.send("GET", "alerts")
        async with run_in_background(owner.api.services.renewal.crls):
            await trio.testing.wait_all_tasks_blocked()
        assert await read_statuses(owner) == {UNKNOWN}
        assert await owner.admin.send("GET", "alerts") == alerts


async def test_status_is_unknown_only_while_the_crl_is_unreadable():
    async def fail_download(*_arguments):
        raise IssuerUnavailable("the CA is down")

    async def download(*_arguments):
        return ca.crl()

    async with open_buyer() as owner:
        ca = owner.api.harness.ca
        ca.crl_url = "http://ca.test/crl"
        await owner.send("POST", "certificate", 201, **SHOP)
        checker = owner.api.services.renewal.crls
        for fetch, status in ((download, "Valid"), (fail_download, UNKNOWN), (download, "Valid")):
            object.__setattr__(checker, "fetch", fetch)  # the checker is frozen
            await checker.run_once()
            assert await read_statuses(owner) == {status}


async def test_imported_certificate_is_unknown():
    async with open_buyer() as owner:
        await owner.buy()
        assert await read_statuses(owner) == {UNKNOWN}


async def test_private_ca_needs_no_crl_url():
    async with open_buyer() as owner:
        use_as_private_client_ca(owner.api.harness)
        await owner.send("POST", "certificate", 201, **SHOP)
        await owner.api.services.renewal.crls.run_once()
        assert await read_statuses(owner) == {"Valid"}


async def test_cli_shows_why_the_status_is_unknown():
    async with open_site() as site:
        await Buyer(site.server.api, site.server.api.token()).send("POST", "certificate", 201, **SHOP)
        version_row = (await site.run("certificate", None, "show", "alice/shop")).stdout.splitlines()[-1]
        assert "unknown" in version_row
        assert "names no CRL" in version_row
