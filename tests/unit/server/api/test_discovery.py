"""`/api/v1/discovery`."""

from __future__ import annotations

from datetime import timedelta

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from tests.unit.domain.discovery.samples import LEAF, make_certificate, pem
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.features.endpoints.monitoring import issue_chain, open_monitor
from tests.unit.server.services.harness import NOW
from tests.unit.server.web.browser import administrator

SHOP = make_certificate("shop.example.com", "shop.example.com", by="Other CA")
SCAN = {"by": "nmap", "found": [{"certificate": pem(SHOP), "place": "shop.example.com:443"}]}
PATH = "/api/v1/discovery"


async def test_complete_scan_replaces_the_discovered_certificates():
    async with open_api() as api:
        headers = api.token(Scope.REPORT)
        invalid = await api.client.post(PATH, json=SCAN | {"found": [{"certificate": "x"}]}, headers=headers)
        assert invalid.status_code == 400

        assert (await api.client.post(PATH, json=SCAN, headers=headers)).status_code == 204
        (discovered,) = await api.services.features.discovery.list_visible_certificates(ALL_CERTIFICATES)
        assert discovered.names == ["shop.example.com"]

        empty_scan = {"by": "nmap", "complete": True, "found": []}
        assert (await api.client.post(PATH, json=empty_scan, headers=headers)).status_code == 204
        assert not await api.services.features.discovery.list_visible_certificates(ALL_CERTIFICATES)


@pytest.mark.exhaustive
async def test_uploaded_file_stays_until_it_expires_and_is_found_by_its_expiry():
    async with open_monitor() as node:
        await node.send("POST", "discovery/import", {"text": issue_chain(end=NOW + timedelta(days=190))})
        node.api.services.clock.at += timedelta(days=180)
        await node.api.harness.base.collections.clean_up()
        admin = await administrator(node.api)
        for days, count in ((7, 0), (14, 1)):
            assert len(await node.send("GET", f"discovery?expires_within={days}")) == count
            assert ("shop.example.test" in (await admin.get(f"findings?expires_within={days}")).text) == bool(count)
        assert "shop.example.test" in (await admin.get("findings?expires_within=&owner=")).text
        node.api.services.clock.at += timedelta(days=11)
        await node.api.harness.base.collections.clean_up()
        assert not await node.send("GET", "discovery")


@pytest.mark.exhaustive
async def test_assigned_owner_gets_the_alerts_of_a_renewal_but_cannot_delete_the_reports_of_others():
    async with open_monitor() as node:
        scanner = node.api.token(username="security")
        bob = node.api.token(username="bob")

        async def scan(chain):
            report = {"by": "nmap", "found": [{"certificate": chain, "place": "shop.example.test:443"}]}
            await node.send("POST", "discovery", report, headers=scanner, status=204)
            (entry,) = await node.send("GET", "discovery")
            return f"discovery/{entry['id']}"

        path = await scan(issue_chain())
        await node.send("GET", path, headers=bob, status=404)
        await node.send("PUT", f"{path}/owner", {"owner": "bbo"}, status=400)
        await node.send("PUT", f"{path}/owner", {"owner": "bob"})
        path = await scan(issue_chain(end=NOW + timedelta(days=5)))
        assert len(await node.send("GET", "discovery?owner=bob", headers=bob)) == 1
        assert await node.list_notified_alerts("bob")
        await node.send("DELETE", path, headers=bob, status=403)
        await node.send("DELETE", path, headers=scanner, status=204)
    async with open_monitor(storage=node.api.harness.storage) as restarted:
        assert not await restarted.send("GET", "discovery")


async def test_acknowledged_upload_survives_a_crash() -> None:
    async with open_monitor() as node:
        upload = {"text": LEAF.public_bytes(Encoding.PEM).decode()}
        await node.send("POST", "discovery/import", upload)
    async with open_monitor(storage=node.api.harness.storage) as restarted:
        assert len(await restarted.send("GET", "discovery")) == 1
