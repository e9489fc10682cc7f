"""A renewal or its test that fails because a template has reverted a site's challenge route has no alert of its own."""

from __future__ import annotations

import pytest

from acme_manager.domain.hosts.automatic_sync import AutomaticSyncReport, PendingName, PendingNameState
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.times import format_rfc3339
from tests.unit.server.services.renewal.tested_world import HOST, HOUR, NO_ROUTE, WWW, open_world
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP

pytestmark = pytest.mark.exhaustive


async def test_revert_explains_the_lost_route_only_if_all_failing_names_are_reverted():
    async with open_world() as world:
        await world.wait(HOUR)
        world.answers[HOST] = NO_ROUTE
        await world.wait_for_alerts()
        since = format_rfc3339(world.clock.now())
        for names, alert_count in (([DOMAIN], 2), ([DOMAIN, WWW], 1)):
            reverted = tuple(PendingName(name=name, state=PendingNameState.REVERTED, since=since) for name in names)
            world.host.report([SHOP], automatic_sync=AutomaticSyncReport(names=reverted))
            titles = [alert["title"] for alert in await world.fetch_api_alerts() if DOMAIN in alert["title"]]
            assert len(titles) == alert_count
            assert any("keeps reverting" in title for title in titles)


async def test_revert_explains_the_failed_renewal_only_if_all_rejected_names_are_reverted():
    async with open_world() as world:
        await world.wait(HOUR)
        world.answers[HOST] = NO_ROUTE
        await world.wait_for_alerts()
        world.record_failed_validation(world.host.certificate, Http01Fault.HOST_LOST_ROUTE.value)
        since = format_rfc3339(world.clock.now())
        for names, has_own_alert in (([DOMAIN], True), ([DOMAIN, WWW], False)):
            reverted = tuple(PendingName(name=name, state=PendingNameState.REVERTED, since=since) for name in names)
            world.host.report([SHOP], automatic_sync=AutomaticSyncReport(names=reverted))
            alerts = await world.fetch_api_alerts()
            assert any(alert["title"].startswith("Renewal failed") for alert in alerts) is has_own_alert
        (alert,) = (alert for alert in alerts if "keeps reverting" in alert["title"])
        assert any(consequence["title"].startswith("Renewal failed") for consequence in alert["consequences"])
