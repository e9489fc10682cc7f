"""A name that the server has left out keeps one alert, whatever endpoints and agents find at that name."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.server.services.features.endpoints.monitoring import SHOP
from tests.unit.server.services.features.endpoints.shop import HTTPS, REQUEST, open_shop, skip_pauses

pytestmark = pytest.mark.exhaustive

__all__ = ["skip_pauses"]

OTHER = "other.example.com"


async def leave_out_shop(shop):
    """Issue and serve a version for `OTHER`, whose record also wants `SHOP`."""
    request = REQUEST | {"domain": OTHER, "san": "", "allow_in_use": True}
    issued = await shop.monitor.send("PUT", "certificate?owner=alice", request)
    shop.serve(issued["cert"] + issued["ca_issuer"])
    state = shop.monitor.api.harness.state
    (record,) = state.certificates.records()
    state.publish_certificate(replace(record, san=SHOP, missing_names=SHOP))


async def test_automatic_endpoint_ends_while_its_name_is_missing():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        assert list(await shop.check()) == [HTTPS]
        await leave_out_shop(shop)
        await shop.report()
        assert HTTPS not in await shop.check_repeatedly()
        assert await shop.list_alerts() == ["missing"]
        await shop.monitor.send("POST", "certificate/renew?owner=alice", {"name": "shop"})
        await shop.report(HTTPS)
        assert HTTPS in await shop.check()


async def test_mismatch_at_an_added_endpoint_belongs_to_the_alert_of_the_missing_name():
    async with open_shop() as shop:
        await shop.monitor.send("POST", "endpoints", {"address": HTTPS}, headers=shop.token, status=201)
        await leave_out_shop(shop)
        await shop.check_repeatedly()
        (endpoint,) = await shop.monitor.send("GET", "endpoints")
        assert endpoint["health"]["level"] == "outage"
        assert await shop.list_alerts() == ["missing"]


@pytest.mark.parametrize(("site", "alert_count"), [(SHOP, 1), (OTHER, 2)])
async def test_failure_without_facts_belongs_to_the_alert_of_the_missing_name(site, alert_count):
    async with open_shop() as shop:
        await leave_out_shop(shop)
        await shop.check(hours=2)
        await shop.report(
            served={"why": f"nginx still has a site for {site}, but the certificate no longer has that name"}
        )
        assert len(await shop.list_alerts()) == alert_count
