"""The renewal tests show whether the visitors of a name still reach a host."""

from __future__ import annotations

import pytest

from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.renewal.renewal_tests import HTTP01_CHECK
from acme_manager.domain.request_bodies import PreflightResult
from tests.unit.server.services.features.endpoints.monitoring import SHOP
from tests.unit.server.services.features.endpoints.shop import (
    HTTPS,
    REQUEST,
    move_site,
    open_shop,
    skip_pauses,  # noqa: F401 a fixture
)

pytestmark = pytest.mark.exhaustive

WWW = f"www.{SHOP}"
CHECKED_ADDRESS = "127.0.0.1"
OTHER_ADDRESS = "192.0.2.7"


def record_test(shop, name, *, ok, address="", fault=""):
    """Record a renewal test with one HTTP-01 check."""
    (certificate,) = shop.monitor.api.harness.state.certificates.records()
    finding = PreflightResult(
        check=HTTP01_CHECK,
        ok=ok,
        detail="result",
        names=(name,),
        reached_addresses=(address,) if ok else (),
        runbook_key=str(fault),
    )
    shop.services.orders.renewal_tests.record(certificate, [finding], is_manual=True)


@pytest.mark.parametrize(
    ("reached_address", "last_result", "is_served", "level"),
    [
        (CHECKED_ADDRESS, False, True, "outage"),
        (OTHER_ADDRESS, True, True, "outage"),
        (OTHER_ADDRESS, False, True, "at_risk"),
        (OTHER_ADDRESS, None, True, "at_risk"),
        (CHECKED_ADDRESS, True, False, "at_risk"),
    ],
    ids=["origin lost its route", "CDN with changing addresses", "moved", "moved, no port 80", "origin without TLS"],
)
async def test_expiry_at_the_origin_of_a_cdn_is_an_outage(reached_address, last_result, is_served, level):
    async with open_shop() as shop:
        await move_site(shop)
        record_test(shop, SHOP, ok=True, address=reached_address)
        await shop.check(days=85)
        await shop.report(HTTPS)
        record_test(shop, SHOP, ok=last_result, address=reached_address)
        await shop.check(days=7)
        if is_served:
            await shop.report(HTTPS)
        else:
            await shop.report(served=None)
        assert await shop.get_level() == level


async def test_endpoint_for_the_origin_keeps_the_certificate_in_use():
    async with open_shop() as shop:
        issued = await shop.monitor.send("PUT", "certificate?owner=alice", REQUEST | {"san": ""})
        await move_site(shop)
        (certificate,) = shop.monitor.api.harness.state.certificates.records()
        verify = shop.services.features.endpoints.registry.verify_certificate
        assert verify(certificate) is EndpointEvidence.SERVED_ELSEWHERE
        shop.serve(issued["cert"] + issued["ca_issuer"])
        await shop.monitor.add("origin.example.test", server_name=SHOP, allow_untrusted=True)
        await shop.monitor.run_checks()
        assert verify(certificate) is not EndpointEvidence.SERVED_ELSEWHERE
