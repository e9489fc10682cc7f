"""The alert about an endpoint is reported as resolved only after a check has succeeded."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.endpoints.state import FAILURES_BEFORE_ALERT
from acme_manager.domain.notifications.messages import Notification
from tests.unit.server.services.features.endpoints.monitoring import SHOP, issue_chain, open_monitor
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_restart_does_not_resolve_the_alert_of_a_broken_endpoint(*, is_reachable: bool) -> None:
    async with open_monitor() as monitor:
        sent: list[Notification] = []
        dispatcher = make_dispatcher(monitor.api.harness)
        dispatcher.record_in_audit_log = sent.append

        async def list_sent_kinds() -> set[str]:
            for _ in range(2):
                monitor.api.services.clock.at += timedelta(minutes=10)
                await dispatcher.send_due_notifications()
            return {notification.kind for notification in sent if SHOP in notification.title}

        monitor.network.servers = {"127.0.0.1": issue_chain("other.example.test")} if is_reachable else {}
        await monitor.add()
        for _ in range(FAILURES_BEFORE_ALERT):
            await monitor.run_checks(minutes=5)
        assert await list_sent_kinds() == {"problem"}

        endpoints = monitor.api.services.features.endpoints
        for key, _ in list(endpoints.registry.states.items()):  # earlier releases store no results
            endpoints.registry.results.remove(key)
        for _ in range(FAILURES_BEFORE_ALERT):
            assert await list_sent_kinds() == {"problem"}
            await monitor.run_checks()

        monitor.network.servers = {"127.0.0.1": issue_chain(), "127.0.1.1": issue_chain()}  # one address is skipped
        await monitor.run_checks(hours=1)
        assert await list_sent_kinds() == {"problem", "solved"}
