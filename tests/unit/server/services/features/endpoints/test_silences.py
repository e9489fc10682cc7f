"""The silence of an alert about several endpoints follows each endpoint."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.server.services.monitoring.alerts.notified_alerts import select_notified_alerts
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.services.features.endpoints.monitoring import SHOP, Monitor, issue_chain, open_monitor
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher
from tests.unit.server.web.browser import administrator


async def add_expiring_endpoint(monitor: Monitor, port: int, days_left: int) -> None:
    monitor.network.servers["127.0.0.1"] = issue_chain(end=NOW + timedelta(days=days_left))
    await monitor.add(f"{SHOP}:{port}")
    await monitor.run_checks(minutes=1)


async def assert_silenced(monitor: Monitor, *, expected: bool) -> None:
    """Check the owner's receivers, the list of silences and the alert."""
    silencer = monitor.api.services.monitoring.silencer
    await make_dispatcher(monitor.api.harness).send_due_notifications()
    problems = await monitor.api.services.monitoring.alerts.collector.list_all_problems()
    silences = silencer.list_silences_of_receiver("alice".__eq__)
    notified = await select_notified_alerts(problems, "alice".__eq__, silences=silences)
    (key,) = notified.alerts
    assert (key in notified.silenced_keys) is expected
    assert bool(await monitor.send("GET", "silences")) is expected
    (listed,) = await monitor.send("GET", f"alerts?q={SHOP}")
    assert bool(listed["silenced_until"]) is expected


@pytest.mark.exhaustive
@pytest.mark.parametrize("event", ["restart", "second outage", "further endpoint"])
async def test_silence_ends_only_if_an_endpoint_gets_worse(event: str) -> None:
    async with open_monitor() as monitor, audited(monitor.api):
        await add_expiring_endpoint(monitor, 443, days_left=-1)
        await add_expiring_endpoint(monitor, 444, days_left=10)
        (alert,) = await monitor.send("GET", f"alerts?q={SHOP}")
        await monitor.send("POST", f"alerts/{alert['id']}/silence", {"duration": "30d", "reason": "known"}, status=201)
        await assert_silenced(monitor, expected=True)

        if event == "restart":  # the results of checks are not stored
            states = monitor.api.services.monitoring.alerts.collector.endpoints.states
            for key, _ in list(states.items()):
                states.remove(key)
            await make_dispatcher(monitor.api.harness).send_due_notifications()  # the alert is unknown, and not over
            await monitor.run_checks(minutes=1)
            for endpoint in await monitor.send("GET", "endpoints"):
                await monitor.send("POST", f"endpoints/{endpoint['id']}/check")
        elif event == "second outage":
            monitor.network.servers["127.0.0.1"] = issue_chain(end=NOW - timedelta(days=1))
            await monitor.run_checks(hours=2)
        else:
            await add_expiring_endpoint(monitor, 445, days_left=10)
        await assert_silenced(monitor, expected=event == "restart")


async def test_expiry_of_an_endpoint_with_a_warning_notifies_again() -> None:
    async with open_monitor() as monitor:
        await add_expiring_endpoint(monitor, 443, days_left=10)
        (warning,) = await monitor.list_notified_alerts()
        await monitor.run_checks(days=11)
        (outage,) = await monitor.list_notified_alerts()
        assert warning.worse < outage.worse == NOW + timedelta(days=10)


@pytest.mark.exhaustive
async def test_form_does_not_silence_an_outage_that_began_after_it_was_opened() -> None:
    async with open_monitor() as monitor, audited(monitor.api):
        await add_expiring_endpoint(monitor, 443, days_left=10)
        (alert,) = await monitor.send("GET", f"alerts?q={SHOP}")
        admin = await administrator(monitor.api)
        page = await admin.get(f"alert-silence?id={alert['id']}")
        monitor.network.servers["127.0.0.1"] = issue_chain(end=NOW - timedelta(days=1))
        (endpoint,) = await monitor.send("GET", "endpoints")
        await monitor.send("POST", f"endpoints/{endpoint['id']}/check")

        page = await admin.submit(page.form("alert-silence"), reason="known")
        assert "has become worse" in page.said
        assert not monitor.api.services.monitoring.silencer.store.list_active()
        await admin.submit(page.form("alert-silence"))
        (silence,) = monitor.api.services.monitoring.silencer.store.list_active()
        objects = (await admin.get("audit?action=problem.silence")).root.all("td", class_="audit-object")
        assert silence.title in [cell.text for cell in objects]
