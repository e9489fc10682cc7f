"""Stored notification receivers: their validation, and how changes reach the other nodes."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import AsyncMock

import attrs
import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import InvalidRequest, StorageUnavailable
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.notifications.receiver_urls import ReceiverType
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.monitoring.notifications.receiver_store import ReceiverStore
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver, validate_receiver
from tests.fakes.single_node import Seat, SingleNode
from tests.fakes.storage import MemoryStorage
from tests.support.expected_errors import raises_invalid_field
from tests.support.servers.mailbox import SECRET, mailbox
from tests.unit.server.services.harness import MovableClock, make_partial_deps, open_harness, settings_with
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher

CHAT = StoredReceiver(name="chat", to="ntfys://ntfy.example.com/hidden-topic")
PATH = "certificates/.acme-manager/receivers/chat"


@pytest.mark.parametrize(
    "url",
    [
        "env:hidden",
        "file:/hidden",
        "file:///hidden",
        "vault:hidden#url",
        "syslog://hidden",
        "dbus://hidden",
        "macosx://hidden",
        "fcm://project/hidden?keyfile=/hidden",
        "https://hidden.example.com/",
        "https://discord.com.hidden.example.com/",
        "https://discord.com/api/webhooks/1/a?template=/hidden",
        "slack://a/b/c?template=/hidden",
        "slack://a/b/c?%74emplate=/hidden",
        "slack://a/b/c?to=a;TEMPLATE=/hidden",
        "slack://a/b/c?mode=insecuretemplate=/hidden",
        "https://hooks.slack.com/services/A/B/C?template=/hidden",
        "mailtos://mail.example.com?pgppub=/hidden",
        "ntfys://ntfy.example.com/a?attach=/hidden",
        "json://example.com/?+Authorization=hidden",
        "json://example.com/hidden?method=GET",
        "json://example.com/hidden syslog://",
        "json://example.com/hidden" + "a" * 2000,
    ],
    ids=lambda url: url[:60],
)
def test_urls_that_could_reach_local_resources_are_rejected_without_being_quoted(url: str) -> None:
    with raises_invalid_field("url") as raised:
        validate_receiver(attrs.evolve(CHAT, to=url))
    assert "hidden" not in str(raised.value)


def test_all_invalid_settings_are_reported() -> None:
    invalid = StoredReceiver(
        name="../chat",
        type=ReceiverType.WEBHOOK,
        to="ftp://example.com",
        signing_secret="env:SECRET",
        after=0,
        owners=("",),
        quiet_hours=("at night",),
        timezone="../../etc/hostname",
    )
    with pytest.raises(InvalidRequest) as raised:
        validate_receiver(invalid)
    fields = [error.where for error in raised.value.validation_errors]
    assert fields == ["name", "url", "signing_secret", "delay_seconds", "owners", "quiet_hours", "timezone"]


class Nodes:
    """A leader and a follower that share storage and the shared map."""

    def __init__(self) -> None:
        clock = MovableClock()
        self.shared = SingleNode()
        self.storage = MemoryStorage(clock)
        self.seats = (Seat("first", self.shared, leads=True), Seat("second", self.shared))
        self.deps = [make_partial_deps(self.storage, seat, clock, settings_with(CommonConfig())) for seat in self.seats]
        self.leader, self.follower = map(ReceiverStore, self.deps)
        for deps in self.deps:
            deps.state.loaded.set()


def list_urls(store: ReceiverStore) -> list[str]:
    return [receiver.to for receiver in store.list_receivers()]


async def test_follower_keeps_receivers_while_storage_is_down_unless_they_changed() -> None:
    nodes = Nodes()
    assert await nodes.follower.refresh()
    for name in ("chat", "deleted", "edited"):
        await nodes.leader.save_receiver(name, lambda _, name=name: attrs.evolve(CHAT, name=name))
    assert "hidden" not in repr(nodes.shared.items(""))
    assert await nodes.follower.refresh()
    assert list_urls(nodes.follower) == [CHAT.to] * 3

    await nodes.leader.delete_receiver("deleted")
    await nodes.leader.save_receiver("edited", lambda current: attrs.evolve(current, to="ntfys://example.com/new"))
    nodes.storage.down = StorageUnavailable("sealed")
    assert not await nodes.follower.refresh()
    assert list_urls(nodes.follower) == [CHAT.to]

    nodes.storage.down = None
    assert await nodes.follower.refresh()
    assert list_urls(nodes.follower) == [CHAT.to, "ntfys://example.com/new"]
    deleted_path = PATH.replace("chat", "deleted")
    versions = await nodes.storage.list_versions(deleted_path)
    assert not any([(await nodes.storage.get(deleted_path, info.version)).value for info in versions])


async def test_record_of_format_25_is_read_and_forbidden_records_are_skipped() -> None:
    nodes = Nodes()
    record = {
        "owner": "acme-server",
        "name": "chat",
        "type": "apprise",
        "to": CHAT.to,
        "signing_secret": "",
        "min_severity": "warning",
        "owners": [],
        "quiet_hours": [],
        "timezone": "UTC",
        "after": 900,
        "digest": True,
        "revision": "a",
    }
    await nodes.storage.put(PATH, record, expected=0)
    await nodes.storage.put(f"{PATH}-2", {**record, "name": "chat-2", "to": "slack://a/b/c?template=/x"}, expected=0)
    await nodes.deps[0].collections.catch_up()
    assert nodes.shared.get("receiver/revisions") == b'{"chat":"a"}'
    for store in (nodes.follower, nodes.leader):
        assert not await store.refresh(), "one receiver is unreadable"
        assert list_urls(store) == [CHAT.to]
    saved = await nodes.leader.save_receiver("chat", lambda current: attrs.evolve(current, digest=False))
    assert (await nodes.storage.get(PATH)).value == record | {"digest": False, "revision": saved.revision}


async def test_apprise_checks_only_new_urls() -> None:
    nodes = Nodes()
    unusable = attrs.evolve(CHAT, to="ntfys://example.com/unusable")
    await nodes.leader.save_receiver("chat", lambda _: CHAT)
    with pytest.raises(InvalidRequest, match="the URL can't be used") as raised:
        await nodes.leader.save_receiver("chat", lambda _: unusable)
    assert "unusable" not in str(raised.value)
    assert list_urls(nodes.leader) == [CHAT.to]

    record = await nodes.storage.get(PATH)  # an earlier release has saved the URL
    await nodes.storage.put(PATH, {**record.value, "to": unusable.to}, expected=record.version)
    await nodes.leader.save_receiver("chat", lambda current: attrs.evolve(current, min_severity="critical"))


async def test_receiver_for_critical_alerts_is_notified_once_an_alert_becomes_critical() -> None:
    clock = MovableClock()
    async with mailbox() as box, open_harness(clock=clock) as harness:
        services = harness.services
        pager = StoredReceiver(
            name="pager", type=ReceiverType.WEBHOOK, to=box.hook, signing_secret=SECRET, min_severity="critical"
        )
        await services.monitoring.receivers.save_receiver("pager", lambda _: pager)
        dispatcher = make_dispatcher(harness)

        async def dispatch_after(hours: int, *, expires_in_hours: int | None = None) -> list[str]:
            if expires_in_hours is not None:
                expiry = format_rfc3339(clock.at + timedelta(hours=expires_in_hours))
                served = ServedCertificateProbe(ok=True, serial=f"{expires_in_hours:x}", not_after=expiry)
                deleted = InstalledCertificate(issuer="test", domain="a.example", served=served)
                services.hosts.reports.accept_report("alice", AgentHostReport(host="web", certificates=(deleted,)))
            for _ in range(hours):
                clock.at += timedelta(hours=1)
                await dispatcher.send_due_notifications()
            return [title for title, _ in box.posts]

        assert await dispatch_after(2, expires_in_hours=27) == []
        (title,) = await dispatch_after(3)  # within a day of the outage
        assert "a.example" in title
        assert await dispatch_after(3, expires_in_hours=100) == [title], "a warning again, but not resolved"


async def test_pause_reaches_followers() -> None:
    nodes = Nodes()
    paused = attrs.evolve(CHAT, paused=True)
    await nodes.leader.save_receiver("chat", lambda _: paused)
    assert await nodes.follower.refresh()
    assert nodes.follower.list_receivers()[0].paused


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_unreadable_receiver", [False, True])
async def test_paused_receiver_gets_nothing_and_then_only_active_alerts(
    has_unreadable_receiver: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = MovableClock()
    async with mailbox() as box, open_harness(clock=clock) as harness:
        services = harness.services
        hook = StoredReceiver(name="hook", type=ReceiverType.WEBHOOK, to=box.hook, signing_secret=SECRET)
        dispatcher = make_dispatcher(harness)
        if has_unreadable_receiver:
            monkeypatch.setattr(services.monitoring.receivers, "refresh", AsyncMock(return_value=False))

        async def dispatch(*, paused: bool, has_alert: bool) -> list[str]:
            await services.monitoring.receivers.save_receiver("hook", lambda _: attrs.evolve(hook, paused=paused))
            served = ServedCertificateProbe(ok=True, serial="a", not_after=format_rfc3339(clock.at + timedelta(days=3)))
            deleted = (InstalledCertificate(issuer="test", domain="a.example", served=served),) if has_alert else ()
            services.hosts.reports.accept_report("alice", AgentHostReport(host="web", certificates=deleted))
            box.posts.clear()
            for _ in range(3):
                clock.at += timedelta(minutes=20)
                await dispatcher.send_due_notifications()
            return [title for title, _ in box.posts]

        assert await dispatch(paused=True, has_alert=True) == []
        (title,) = await dispatch(paused=False, has_alert=True)
        assert "a.example" in title
        assert await dispatch(paused=True, has_alert=False) == []
        assert not services.monitoring.notifier.get_last_attempt("hook"), (
            "every node forgets the last delivery, and with it a failure"
        )
        assert await dispatch(paused=False, has_alert=False) == []
