"""`/api/v1/receivers`."""

from __future__ import annotations

import json

import pytest
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig, NotificationReceiver
from tests.support.servers.mailbox import SECRET, mailbox
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api

pytestmark = pytest.mark.exhaustive

RECEIVERS = "/api/v1/receivers"


async def test_receiver_is_added_tested_edited_and_deleted_without_revealing_its_secrets() -> None:
    configured = NotificationReceiver(name="mail", to="mailtos://acme:hidden@mail.example.com?to=ann@example.com")
    async with mailbox() as box, open_api(common=CommonConfig(notifications=(configured,))) as api, audited(api):
        bodies = list[str]()

        async def send(method: str, path: str, status: int, **body):
            response = await api.client.open(RECEIVERS + path, method=method, headers=ADMIN, json=body or None)
            bodies.append(await response.get_data(as_text=True))
            assert response.status_code == status, bodies[-1]
            return json.loads(bodies[-1] or "null")

        with capture_logs() as log:
            url = f"{box.hook}/hidden"
            await send("PUT", "/hook", 400, type="webhook", url=url)
            await send("PUT", "/hook", 400, type="slack", url=url)
            await send("PUT", "/hook", 400, owners=["shop"])
            created = await send("PUT", "/hook", 201, type="webhook", url=url, signing_secret=SECRET)
            assert (created["source"], created["delay_seconds"], created["last_delivery"]) == ("storage", 900, None)

            edited = await send("PUT", "/hook", 200, min_severity="critical", owners=["shop-*"])
            assert (edited["type"], edited["min_severity"], edited["owners"]) == ("webhook", "critical", ["shop-*"])
            await send("PUT", "/hook", 400, type="apprise")
            assert (await send("POST", "/hook/test", 200))["delivered"]
            assert [title for title, _ in box.posts] == ["Test notification"]
            box.refused = "Test"
            assert "status 413" in (await send("POST", "/hook/test", 200))["error"]

            mail, hook = await send("GET", "", 200)
            assert (mail["source"], mail["type"], mail["destination"]) == (
                "config",
                "email",
                "email to ann@example.com",
            )
            assert hook == await send("GET", "/hook", 200)
            assert not hook["last_delivery"]["delivered"]
            await send("PUT", "/mail", 409, url="ntfys://example.com/a")
            await send("DELETE", "/mail", 409)

            await send("PUT", "/hook", 200, url=f"{url}-2")
            await send("DELETE", "/hook", 204)
            for method, path in (("GET", "/hook"), ("DELETE", "/hook"), ("POST", "/hook/test")):
                await send(method, path, 404)

        audit = repr(await entries(api))
        for text in ("receiver.change", "warning → critical", "URL replaced", "receiver.delete", "notification.test"):
            assert text in audit
        visible = repr((bodies, log, audit, api.harness.base.ring.items("")))
        assert "hidden" not in visible
        assert SECRET.removeprefix("whsec_") not in visible


async def list_delivery_alerts(api):
    return await (await api.client.get("/api/v1/alerts?q=delivered", headers=ADMIN)).get_json()


async def test_failures_are_audited_and_reported_only_for_receivers_that_still_fail() -> None:
    async with mailbox() as box, open_api() as api, audited(api):
        box.refused = "Test"
        for name in ("broken", "repaired"):
            body = {"type": "webhook", "url": box.hook, "signing_secret": SECRET}
            await api.client.put(f"{RECEIVERS}/{name}", headers=ADMIN, json=body)
            await api.client.post(f"{RECEIVERS}/{name}/test", headers=ADMIN)
        assert "status 413" in repr(await entries(api))

        box.refused = "Another title"
        await api.client.post(f"{RECEIVERS}/repaired/test", headers=ADMIN)
        edit = await api.client.put(f"{RECEIVERS}/broken", headers=ADMIN, json=body | {"digest": True})
        assert edit.status_code == 200
        (alert,) = await list_delivery_alerts(api)
        assert "broken" in alert["detail"]
        assert "repaired" not in alert["detail"]
        await api.client.delete(f"{RECEIVERS}/broken", headers=ADMIN)
        assert not await list_delivery_alerts(api)


async def test_pause_ends_the_delivery_alert_survives_edits_and_is_audited() -> None:
    configured = NotificationReceiver(name="mail", to="env:MAIL", owners=("shop",))
    async with mailbox() as box, open_api(common=CommonConfig(notifications=(configured,))) as api, audited(api):

        async def post(path: str) -> int:
            return (await api.client.post(f"{RECEIVERS}/{path}", headers=ADMIN)).status_code

        box.refused = "Test"
        webhook = {"type": "webhook", "url": box.hook, "signing_secret": SECRET}
        await api.client.put(f"{RECEIVERS}/hook", headers=ADMIN, json=webhook)
        await post("hook/test")
        assert await list_delivery_alerts(api)
        assert await post("hook/pause") == 200
        assert not await list_delivery_alerts(api)
        assert not api.services.monitoring.notifier.has_receiver_for_all_alerts
        for path, status in {"hook/pause": 200, "hook/test": 409, "mail/pause": 409, "other/pause": 404}.items():
            assert await post(path) == status, path
        for edit in ({"digest": True}, {"type": "apprise", "url": "json://127.0.0.1:1"}):
            response = await api.client.put(f"{RECEIVERS}/hook", headers=ADMIN, json=edit)
            assert (await response.get_json())["paused"]
        assert await post("hook/resume") == 200
        assert api.services.monitoring.notifier.has_receiver_for_all_alerts
        audit = repr(await entries(api))
        assert "receiver.pause" in audit
        assert "receiver.resume" in audit
