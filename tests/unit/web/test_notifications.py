"""The notifications page."""

from __future__ import annotations

import yaml

from acme_manager.config.model import CommonConfig, NotificationReceiver, SecretSource
from acme_manager.web.notifications import EXAMPLE_RECEIVER_URLS
from tests.parts.mailbox import SECRET, mailbox
from tests.unit.api.world import open_api
from tests.unit.services.cataloguing import certificate
from tests.unit.web.browser import Form, administrator


async def test_test_notification_shows_result_without_receiver_url() -> None:
    async with mailbox() as box:
        receivers = (
            NotificationReceiver(name="hook", to=box.hook, signing_secret=SECRET, owners=("team-*",)),
            NotificationReceiver(name="stored", to=SecretSource("notifications", "chat")),
        )
        async with open_api(common=CommonConfig(notifications=receivers)) as api:
            browser = await administrator(api)
            page = await browser.get("notifications")
            assert "vault:notifications#chat" in page.root.text
            assert box.hook not in page.root.text
            assert SECRET not in page.root.text
            page = await browser.submit(Form.read(page.id("receiver-1").one("form")))
            assert "The test notification to hook was accepted" in page.root.text
            assert [title for title, _ in box.posts] == ["Test notification"]
            page = await browser.submit(Form.read(page.id("receiver-2").one("form")))
            assert "was not sent" in page.root.text
            assert "there is no connection to Vault" in page.root.text


async def test_missing_receivers_are_reported_with_config_snippet() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        assert "No notification channels are configured" in (await browser.get("")).root.text
        lines = (await browser.get("notifications")).id("service-1").one("button").attributes["data-copy"]
        config = yaml.safe_load(f"common:\n{lines}")
        assert config["common"]["notifications"][0]["to"] == EXAMPLE_RECEIVER_URLS["Mail"]
    receivers = (NotificationReceiver(name="hook", to="https://example.com", signing_secret=SECRET),)
    receivers += (
        NotificationReceiver(name="mail", to=EXAMPLE_RECEIVER_URLS["Mail"]),
        NotificationReceiver(name="env", to="env:WHERE"),
    )
    async with open_api(common=CommonConfig(notifications=receivers)) as api:
        browser = await administrator(api)
        assert "notification channel" not in (await browser.get("")).root.text
        page = (await browser.get("notifications")).root.text
        assert "email to ann@example.com,ben@example.com" in page
        assert ("PASSWORD" in page, "env:WHERE" in page) == (False, True)


async def test_alerts_without_receiver_are_listed() -> None:
    teams = tuple(
        NotificationReceiver(name=one, to=EXAMPLE_RECEIVER_URLS["Mail"], owners=(f"{one}-*",))
        for one in ("web", "mail")
    )
    everything = NotificationReceiver(name="operations", to=EXAMPLE_RECEIVER_URLS["Mail"])
    for receivers, unheard in ((teams, True), ((*teams, everything), False)):
        async with open_api(common=CommonConfig(notifications=receivers)) as api:
            for owner in ("web-1", "shop"):
                api.world.state.publish_certificate(certificate("www.example.com", owner))
            browser = await administrator(api)
            assert ("Some alerts have no notification channel" in (await browser.get("")).root.text) == unheard
            message = "Nobody is notified of alerts for: CAs, nodes and storage, shop"
            assert (message in (await browser.get("notifications")).root.text) == unheard
