"""A certificate with a host that reports its sites, on a simulated network."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import timedelta

import attrs
import pytest

from acme_manager.common.tls_probe.starttls import TlsUnavailable
from tests.unit.server.services.features.endpoints.monitoring import (
    LOOPBACK_CONFIG,
    SHOP,
    Monitor,
    issue_chain,
    open_monitor,
)

COMMON = attrs.evolve(LOOPBACK_CONFIG, admin_lan_endpoints=True)
REQUEST = {"name": "shop", "issuer": "test", "domain": SHOP, "san": f"*.{SHOP}", "dns_challenge": "x"}
HTTPS = f"{SHOP}:443"
LAN_ADDRESS = "192.168.1.20"
REFUSED = TlsUnavailable("no answer: Connection refused")


@attrs.define
class Shop:
    """A certificate from a CA whose root the server lacks, like a staging CA, and the host that serves it."""

    monitor: Monitor
    token: dict[str, str]

    @property
    def services(self):
        return self.monitor.api.services

    def serve(self, answer, address="127.0.0.1"):
        self.monitor.network.servers = {address: answer}

    async def report(self, *sites, host="web1", **fields):
        (record,) = self.monitor.api.harness.state.certificates.records()
        installed = {
            "name": "shop",
            "fingerprint": record.fingerprint,
            "serial": record.serial,
            "check": "127.0.0.1:443",
            "served": {"ok": True, "serial": record.serial},
            "verified_sites": sites,
        }
        body = {"host": host, "certificates": [installed | fields]}
        await self.monitor.send("POST", "certificate/report", body, headers=self.token, status=204)

    async def check(self, **elapsed):
        """Let time pass, run the workers, and return the automatic endpoints by address."""
        self.services.clock.at += timedelta(**elapsed)
        await self.services.features.endpoints.automatic.update_endpoints()
        await self.services.features.endpoints.checker.check_due_endpoints()
        return {entry["address"]: entry for entry in await self.monitor.send("GET", "endpoints?origin=automatic")}

    async def check_repeatedly(self):
        for _ in range(3):
            endpoints = await self.check(hours=1)
        return endpoints

    async def list_alerts(self, owner="alice"):
        return [alert.key.split()[0] for alert in await self.monitor.list_notified_alerts(owner)]

    async def get_level(self):
        return (await self.monitor.send("GET", "certificates"))[0]["health"]["level"]

    async def list_rows(self):
        details = await self.monitor.send("GET", "certificates/details?owner=alice&name=shop")
        return {row["place"]: row["display_status"] for row in details["places"]}


@asynccontextmanager
async def open_shop():
    async with open_monitor(common=COMMON) as monitor:
        monitor.api.harness.ca.now = monitor.api.services.clock.now
        shop = Shop(monitor, monitor.api.token())
        issued = await monitor.send("POST", "certificate", REQUEST, headers=shop.token, status=201)
        shop.serve(issued["cert"] + issued["ca_issuer"])
        yield shop


def issue_other_chain(shop, days, name=SHOP):
    now = shop.services.clock.now()
    return issue_chain(name, start=now - timedelta(days=1), end=now + timedelta(days=days))


async def move_site(shop, san=""):
    """Let a provider serve the main name. The agent keeps reporting until the host is removed from the list."""
    await shop.monitor.send("PUT", "certificate?owner=alice", REQUEST | {"san": san})
    await shop.report(HTTPS)
    shop.serve(issue_other_chain(shop, 398))
    await shop.check()


@pytest.fixture(autouse=True)
def skip_pauses(monkeypatch):
    """Import this fixture to run the workers without pauses."""
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.automatic._PAUSE_FACTOR", 0)
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.checker._CHECK_SPACING_SECONDS", 0)
