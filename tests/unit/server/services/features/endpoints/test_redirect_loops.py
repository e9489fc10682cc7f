"""An automatic endpoint finds a site that redirects to itself, and the site's host learns of the loop."""

from __future__ import annotations

import pytest

from acme_manager.common.tls_probe.visits import Visit
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.hosts.event_stream import parse_stream_line
from tests.unit.server.services.features.endpoints.monitoring import SHOP
from tests.unit.server.services.features.endpoints.shop import (
    HTTPS,
    issue_other_chain,
    open_shop,
    skip_pauses,  # noqa: F401 a fixture
)

pytestmark = pytest.mark.exhaustive

LOOP = Visit(status=301, location=f"https://{SHOP}/")


async def ask_as_agent(shop, owner="alice"):
    """Return the names in a loop, and the time that the event stream announces."""
    api = shop.monitor.api
    headers = api.token(Scope.READ, username=owner, machine="agent")
    names = (await shop.monitor.send("POST", "sync/redirect-loops", headers=headers))["names"]
    response = await api.client.get("/api/v1/events?digest=old&wait=1&stream=1&host=web1", headers=headers)
    event = parse_stream_line((await response.get_data(as_text=True)).partition("\n")[0])
    return names, event.loop_seen_at


async def test_loop_behind_a_new_proxy_is_a_critical_alert_until_a_response_shows_its_end():
    async with open_shop() as shop:
        network = shop.monitor.network
        await shop.report(HTTPS)
        await shop.check()
        assert await ask_as_agent(shop) == ([], 0)

        shop.serve(issue_other_chain(shop, 90))
        network.start_page = LOOP
        await shop.check(hours=1)
        (alert,) = await shop.monitor.list_notified_alerts()
        assert (alert.title, alert.severity) == (f"Redirect loop at {HTTPS}", Severity.BAD)
        names, first_seen_at = await ask_as_agent(shop)
        assert names == [SHOP]
        assert await ask_as_agent(shop, "bob") == ([], 0)

        network.start_page = Visit()
        await shop.check(minutes=2)
        assert await ask_as_agent(shop) == ([SHOP], first_seen_at + 120)

        network.start_page = Visit(status=200)
        await shop.check(hours=1)
        assert await shop.list_alerts() == []
        assert await ask_as_agent(shop) == ([], 0)


async def test_other_redirects_are_no_loop():
    async with open_shop() as shop:
        await shop.report(HTTPS)
        for status, location in (
            (302, f"https://{SHOP}/"),
            (301, f"https://{SHOP}/en/"),
            (301, f"https://{SHOP}/?"),
            (301, f"https://www.{SHOP}/"),
        ):
            shop.monitor.network.start_page = Visit(status=status, location=location)
            assert (await shop.check(hours=1))[HTTPS]["health"]["level"] == "healthy"
