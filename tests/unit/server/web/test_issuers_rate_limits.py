"""The page of the server's own rate limits: open windows, their usage, and their owners."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.certificates.certificate import Certificate
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE
from tests.unit.server.web.access.helpers import configure
from tests.unit.server.web.browser import Browser, administrator, owner

LIMITED = CommonConfig(rate_limit_enabled=True, rate_limit_window=3600, rate_limit_max_requests=2)


async def order(api: Api, owner: str, domain: str, times: int = 1) -> None:
    requested = Certificate(owner=owner, issuer="test", domain=domain)
    for _ in range(times):
        async with api.harness.rate_limits.counting_order(attrs.evolve(ALICE, username=owner), requested):
            api.harness.progress.publish_step(requested.id, IssuanceStep.PRESENTED)


@pytest.mark.usefixtures("full_layout")
async def test_fullest_window_is_first_and_shows_reset_time() -> None:
    async with open_api(common=LIMITED) as api:
        await order(api, "alice", "a.example")
        await order(api, "bob", "b.example", times=2)
        page = await (await administrator(api)).get("ratelimits")
        assert "2 times every 60 minutes" in page.root.one(class_="page-head").text
        first, second = page.id("limit-list").one("tbody").all("tr")
        assert first.text == "b.example bob test 2 of 2 Limit reached now in 60 minutes"
        assert second.text == "a.example alice test 1 of 2 now in 60 minutes"
        assert [row.one("svg")["aria-label"] for row in (first, second)] == ["2 of 2 orders used", "1 of 2 orders used"]


@pytest.mark.exhaustive
async def test_owners_see_own_windows_and_search_filters() -> None:
    async with open_api(common=LIMITED) as api:
        await order(api, "alice", "a.example")
        await order(api, "bob", "b.example")
        bob = await owner(api, username="bob")
        assert "a.example" not in (await bob.get("ratelimits")).body
        assert [item["Owner"] for item in (await bob.json("ratelimits")).json] == ["bob"]
        assert (await bob.json("ratelimits?q=alice")).json == []
        admin = await administrator(api)
        results_page = await admin.submit((await admin.get("ratelimits")).form("ratelimits"), q="ALICE a.ex")
        assert [row.one("th").text for row in results_page.id("limit-list").one("tbody").all("tr")] == ["a.example"]
        assert [item["Domain"] for item in (await admin.json("ratelimits?q=b.example")).json] == ["b.example"]
        configure(api, public_read=True)
        assert len((await Browser(api).json("ratelimits")).json) == 2


@pytest.mark.exhaustive
async def test_page_explains_unused_or_disabled_limits() -> None:
    async with open_api() as api:
        page = await (await administrator(api)).get("ratelimits")
        assert "rate limit for orders is disabled" in page.text
        assert not page.root.all("table")
    async with open_api(common=LIMITED) as api:
        page = await (await administrator(api)).get("ratelimits")
        assert "No recent orders" in page.text
