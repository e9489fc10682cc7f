"""The notifications page."""

from __future__ import annotations

import pytest

from acme_manager.common.config.model import CommonConfig, NotificationReceiver, SecretSource
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver
from tests.support.servers.mailbox import SECRET, mailbox
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Form, administrator

pytestmark = pytest.mark.exhaustive

MAIL_URL = "mailtos://acme:PASSWORD@mail.example.com?from=acme@example.com&to=ann@example.com,ben@example.com"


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
            assert page.root.all("nav", aria_label="Settings section")
            assert "there is no connection to Vault" in page.root.text


@pytest.mark.usefixtures("full_layout")
async def test_missing_receivers_are_reported_and_configured_receivers_are_read_only() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        assert "Notifications Not set up" in (await browser.get("")).root.text
        assert "No receivers yet" in (await browser.get("notifications")).root.text
    receivers = (NotificationReceiver(name="hook", to="https://example.com", signing_secret=SECRET),)
    receivers += (
        NotificationReceiver(name="mail", to=MAIL_URL),
        NotificationReceiver(name="env", to="env:WHERE"),
    )
    async with open_api(common=CommonConfig(notifications=receivers)) as api:
        browser = await administrator(api)
        assert "Notifications Set up" in (await browser.get("")).root.text
        page = (await browser.get("notifications")).root.text
        assert "email to ann@example.com,ben@example.com" in page
        assert ("PASSWORD" in page, "env:WHERE" in page) == (False, True)
        assert "Read-only, from config.yml" in page
        for address in ("receiver-edit?edited=mail", "receiver-delete?name=mail"):
            assert "is defined in config.yml" in (await browser.get(address)).root.text


@pytest.mark.usefixtures("full_layout")
async def test_alerts_without_receiver_are_listed() -> None:
    teams = tuple(NotificationReceiver(name=one, to=MAIL_URL, owners=(f"{one}-*",)) for one in ("web", "mail"))
    everything = NotificationReceiver(name="operations", to=MAIL_URL)
    for receivers, unheard in ((teams, True), ((*teams, everything), False)):
        async with open_api(common=CommonConfig(notifications=receivers)) as api:
            for owner in ("web-1", "shop"):
                api.harness.state.publish_certificate(certificate("www.example.com", owner))
            browser = await administrator(api)
            assert ("Some alerts have no receiver" in (await browser.get("")).root.text) == unheard
            message = "alerts about CAs, nodes and storage These owners have no receiver either: shop."
            assert (message in (await browser.get("notifications")).root.text) == unheard


async def test_receiver_is_added_edited_and_deleted_through_forms() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        form = (await browser.get("receiver-edit?type=email")).form("receiver-edit")
        mail = {
            "name": "mail",
            "smtp_server": "mail.example.com:2525",
            "smtp_user": "a@b",
            "smtp_password": "pw-of-acme?&/",
        }
        mail |= {"sender": "acme@example.com", "recipients": "ann@example.com ben+x@example.com"}
        rejected = await browser.submit(form, **mail | {"smtp_server": "example.com/?template=x", "sender": ""})
        assert set(rejected.wrong()) == {"smtp_server", "sender"}
        assert "pw-of-acme" not in rejected.text
        page = await browser.follow(await browser.submit(form, **mail))
        assert "email to ann@example.com,ben+x@example.com" in page.id("receiver-1").text
        (added,) = api.services.monitoring.receivers.list_receivers()
        assert added.to.startswith("mailtos://a%40b:pw-of-acme%3F%26%2F@mail.example.com:2525?mode=starttls&")
        assert "name" in (await browser.submit(form, **mail)).wrong()

        page = await browser.get("receiver-edit?edited=mail")
        assert "pw-of-acme%3F" not in page.text
        form = page.form("receiver-edit")
        await browser.follow(await browser.submit(form, min_severity="critical", quiet_hours="22:00-07:00\nsat,sun"))
        (edited,) = api.services.monitoring.receivers.list_receivers()
        assert (edited.to, edited.min_severity, edited.quiet_hours) == (
            added.to,
            "critical",
            ("22:00-07:00", "sat,sun"),
        )
        assert "is now critical" in (await browser.submit(form, owners="shop")).root.text

        page = await browser.get("receiver-delete?name=mail")
        assert "No other receiver gets all alerts" in page.root.text
        assert (
            "No receivers yet" in (await browser.follow(await browser.submit(page.form("receiver-delete")))).root.text
        )


async def test_empty_receiver_form_flags_the_name_and_the_connection() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        for receiver_type, field in (("slack", "url"), ("email", "smtp_server"), ("pagerduty", "integration_key")):
            form = (await admin.get(f"receiver-edit?type={receiver_type}")).form("receiver-edit")
            assert {"name", field} <= (await admin.submit(form)).wrong().keys()


@pytest.mark.usefixtures("full_layout")
async def test_pagerduty_needs_only_the_integration_key() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        form = (await admin.get("receiver-edit?type=pagerduty")).form("receiver-edit")
        await admin.submit(form, name="night-shift", integration_key="a" * 32)
        assert "night-shift" in (await admin.get("notifications")).root.text


async def test_browser_checks_the_name_and_refused_form_asks_for_its_secret_again() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        page = await browser.get("receiver-edit?type=webhook")
        assert page.root.all("input", pattern=r"[A-Za-z0-9][A-Za-z0-9._\-]{0,62}")
        page = await browser.submit(page.form("receiver-edit"), name="My hook", url="http://127.0.0.1:1/hook")
        assert "Enter this value again" in page.root.text


@pytest.mark.usefixtures("full_layout")
async def test_paused_receiver_is_marked_and_can_be_resumed() -> None:
    async with open_api() as api:
        await api.services.monitoring.receivers.save_receiver(
            "chat", lambda _: StoredReceiver(name="chat", to="json://127.0.0.1:1")
        )
        browser = await administrator(api)
        page = await browser.get("notifications")
        page = await browser.follow(await browser.submit(page.form("receiver-pause")))
        assert "Paused" in page.id("receiver-1").text
        assert "Nobody is notified" in page.root.text
        assert "Notifications Paused" in (await browser.get("")).root.text
        page = await browser.follow(await browser.submit(page.form("receiver-resume")))
        assert "Paused" not in page.id("receiver-1").text
        assert "Nobody is notified" not in page.root.text
