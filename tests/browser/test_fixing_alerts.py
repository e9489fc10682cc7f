"""Fixing alerts from the overview, and the clicks that it takes."""

from __future__ import annotations

import signal
from datetime import UTC, datetime
from typing import Any

import attrs
from playwright.sync_api import expect

from acme_manager.domain.times import to_unix_milliseconds
from tests.browser.browser_user import BrowserUser
from tests.browser.environment import Stage
from tests.browser.pages import CERTIFICATES
from tests.browser.server_thread import ServerThread
from tests.fakes.secrets import DAY, secret
from tests.support.node import AS_ADMINISTRATOR
from tests.support.servers.dns_server import zone_file

LOST = ("pay.lost.example", "old.lost.example")  # no server has that zone yet
SERVED = ("one.example.test", "two.example.test", "three.example.test")


async def neglect(stage: Stage) -> None:
    """Create failing renewals, and a host that has missed some renewals."""
    now = datetime.now(UTC)  # noqa: TID251 the nodes have no other clock either
    for names, left in ((LOST, 4), (SERVED, 60)):
        for name in names:
            fields: dict[str, Any] = {"issuer": "pebble", "domain": name, "fingerprint": f"new {name}"}
            fields["issued_at"] = to_unix_milliseconds(now + (left - 90) * DAY)
            await stage.cluster.bao.write(f"certificates/alice/pebble/{name}", secret(left, now=now, **fields))
    async with stage.leader.anonymous(**AS_ADMINISTRATOR) as client:
        # Operations of other tests would replace these certificates too.
        for item in (await client.get("/api/v1/operations")).json():
            if item["state"] == "running":
                (await client.post(f"/api/v1/operations/{item['id']}/abort")).raise_for_status()
        (await client.post("/api/v1/operations/resync")).raise_for_status()
    old = [{"issuer": "pebble", "domain": name, "fingerprint": "old"} for name in SERVED]
    async with stage.node.client() as client:
        (await client.post(f"{CERTIFICATES}/report", json={"host": "lb-1", "certificates": old})).raise_for_status()


async def add_zone(stage: Stage, zone: str) -> None:
    """Fix the cause by adding the DNS zone, and wait until the server has it."""
    dns = stage.cluster.dns
    folder = dns.program.folder
    (folder / f"{zone}.zone").write_text(zone_file(zone, dns.address, {}))
    with (folder / "named.conf").open("a") as config:
        policy = f"update-policy {{ grant {dns.key.name} zonesub TXT; }};"
        config.write(f'zone "{zone}" {{ type primary; file "{zone}.zone"; {policy} }};\n')
    dns.program.send(signal.SIGHUP)
    await attrs.evolve(dns, zones=(zone,)).ready()


def test_alerts_are_visible_immediately_and_fixed_with_one_click(
    admin: BrowserUser, behind: ServerThread[Stage]
) -> None:
    behind.call(neglect, behind.value)
    page, problems = admin.page, admin.page.locator("#alerts")
    admin.go()
    zone = problems.locator(".alert").filter(has_text="2 renewal failed").filter(has_text=LOST[0])
    host = problems.locator(".alert").filter(has_text="lb-1 serves 3 old certificates")
    expect(zone).to_contain_text("is not authoritative for any zone")
    expect(host).to_be_visible()
    assert admin.clicks() == 0

    host.get_by_role("link", name="View host").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("lb-1")
    for name in SERVED:
        expect(page.get_by_role("row").filter(has_text=name).first).to_be_visible()
    assert admin.clicks() == 1

    admin.go()
    behind.call(add_zone, behind.value, "lost.example")
    zone.get_by_role("button", name="Retry all").click()
    expect(page.get_by_text("being retried")).to_be_visible()
    expect(zone).to_have_count(0)
    for name in LOST:
        expect(page.locator("#alerts")).not_to_contain_text(name)
    assert admin.clicks() == 1
