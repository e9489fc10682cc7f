"""A deleted site takes its automatic endpoint with it, and its name can leave the certificate without an alert."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.unit.server.services.features.endpoints.monitoring import SHOP, issue_chain
from tests.unit.server.services.features.endpoints.shop import (
    HTTPS,
    REFUSED,
    REQUEST,
    open_shop,
    skip_pauses,  # noqa: F401 a fixture
)

PREVIEW = f"preview.{SHOP}:443"
BLOG = "blog.example.test"


@pytest.mark.exhaustive
async def test_deleted_site_below_a_wildcard_frees_its_place(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.name_plan.MAX_AUTOMATIC_ENDPOINTS_PER_HOST", 2)
    async with open_shop() as shop:
        for number in range(3):
            site = f"preview{number}.{SHOP}:443"
            await shop.report(HTTPS, site)
            assert set(await shop.check()) == {HTTPS, site}
        registry = shop.services.features.endpoints.registry
        assert len(registry.names.table) == len(registry.states) == 2


@pytest.mark.exhaustive
async def test_site_below_a_wildcard_that_has_moved_with_a_copy_is_still_checked():
    async with open_shop() as shop:
        await shop.report(PREVIEW)
        await shop.check()
        shop.serve(shop.monitor.network.servers["127.0.0.1"], "127.0.0.2")
        await shop.report(HTTPS, PREVIEW)
        await shop.check()
        await shop.report(HTTPS)
        assert set(await shop.check()) == {HTTPS, PREVIEW}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "fields", [{"served": {"ok": False, "why": "stopped"}}, {"served": None, "unseen": "no permission"}]
)
async def test_fault_or_failed_verification_is_no_deletion(fields):
    async with open_shop() as shop:
        await shop.report(HTTPS, PREVIEW)
        await shop.check()
        await shop.report(**fields)
        assert set(await shop.check()) == {HTTPS, PREVIEW}


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_refused", [True, False])
async def test_endpoint_of_a_deleted_site_ends_without_an_alert(is_refused):
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        await shop.report(served=None)
        assert list(await shop.check()) == [HTTPS], "visitors still get the certificate"
        shop.serve(REFUSED if is_refused else issue_chain("other.example.test"))
        for _ in range(4):
            endpoints = await shop.check(hours=1)
            assert await shop.list_alerts() == []
        assert not endpoints


@pytest.mark.exhaustive
async def test_check_before_the_report_of_a_deletion_raises_no_alert():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.serve(issue_chain("other.example.test"))
        assert "subjectAltName" in (await shop.check(hours=1))[HTTPS]["error"]
        assert await shop.list_alerts() == []
        await shop.report(served=None)
        for _ in range(3):
            endpoints = await shop.check(minutes=1)
            assert await shop.list_alerts() == []
        assert not endpoints


@pytest.mark.exhaustive
async def test_deleting_a_site_ends_the_alert_of_its_endpoint():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        await shop.check()
        shop.serve(issue_chain("other.example.test"))
        await shop.check(hours=1)
        await shop.check(minutes=2)
        assert await shop.list_alerts() == ["endpoint_rejected"]
        await shop.report(served=None)
        assert not await shop.check()
        assert await shop.list_alerts() == []


@pytest.mark.exhaustive
async def test_endpoint_follows_its_site_to_another_host(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.name_plan.MAX_AUTOMATIC_ENDPOINTS_PER_HOST", 1)
    async with open_shop() as shop:
        registry = shop.services.features.endpoints.registry

        def get_site_host():
            (status,) = (status for status in registry.iter_all_statuses() if status.endpoint.address == HTTPS)
            return status.endpoint.site_host

        await shop.report(HTTPS)
        await shop.report(PREVIEW, host="web2")
        await shop.check()
        await shop.report(served=None)
        await shop.report(HTTPS, PREVIEW, f"other.{SHOP}:443", host="web2")
        await shop.check()
        assert get_site_host() == "web2"


@pytest.mark.parametrize(
    ("sites", "report_age", "is_in_use"),
    [
        ([HTTPS], timedelta(), False),
        pytest.param([HTTPS, f"{BLOG}:443"], timedelta(), True, marks=pytest.mark.exhaustive),
        pytest.param([HTTPS, f"{SHOP}:993"], timedelta(), True, marks=pytest.mark.exhaustive),
        pytest.param([], timedelta(), True, marks=pytest.mark.exhaustive),
        pytest.param([HTTPS], timedelta(days=2), True, marks=pytest.mark.exhaustive),
    ],
)
async def test_dropping_a_name_is_refused_only_if_a_host_may_serve_the_name(sites, report_age, is_in_use):
    async with open_shop() as shop:
        await shop.monitor.send("PUT", "certificate?owner=alice", REQUEST | {"san": BLOG})
        shop.services.clock.at += timedelta(hours=1)
        agent = shop.token | {"User-Agent": "acme-manager-client/0.5.0"}
        await shop.monitor.send("GET", "certificate/shop", headers=agent)
        await shop.report(*sites)
        shop.services.clock.at += report_age
        await shop.monitor.send(
            "PUT", "certificate?owner=alice", REQUEST | {"san": ""}, status=400 if is_in_use else 200
        )
