"""Events that happen once, and need a person, are alerts from stored state."""

from datetime import timedelta
from unittest.mock import AsyncMock

import attrs
import pytest

from acme_manager.common.errors import CertificateRejected, StorageDenied
from acme_manager.common.storage.keys import OnRestore
from acme_manager.server.notifiers.send import NotificationDeliveryReport, RecipientDeliveryFailure
from acme_manager.server.services.activity.notification_attempts import NOTIFICATION_ATTEMPTS
from acme_manager.server.services.monitoring.alerts.rules.delivery_alerts import DELIVERY_ALERT_KEY
from acme_manager.server.services.monitoring.notifications import notifier
from acme_manager.server.services.runtime.follow_ups import FOLLOW_UPS, FollowUpKind, FollowUps
from tests.unit.server.api.audit.helpers import entries
from tests.unit.server.services.collections.harness import FaultyStorage, Node, Note, declare_notes
from tests.unit.server.services.harness import ALICE, NOW, certificate_params, open_harness
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher, scene
from tests.unit.server.services.monitoring.notifications.site import ADMINISTRATORS, open_site


async def load_from_storage(harness, declaration):
    for key, _ in list(harness.cluster.items(declaration.sharing.prefix)):
        harness.cluster.remove(key)
    await harness.base.collections.open(declaration).synchronizer.sync_all(None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", FollowUpKind)
async def test_follow_up_is_notified_and_lasts_until_an_administrator_dismisses_it(monkeypatch, kind):
    async with open_site(monkeypatch) as site:
        harness = site.api.harness
        stored = await harness.certificates.request(ALICE, certificate_params())
        await harness.base.follow_ups.record(kind, stored.certificate, "Happened")
        assert {receiver for receiver, _ in await site.dispatch()} == {ADMINISTRATORS, "alice"}

        await load_from_storage(harness, FOLLOW_UPS)
        await site.restart()
        await site.dispatch(minutes=60)
        assert not site.sent
        (alert,) = await site.call("GET", "alerts?q=Happened")
        assert [action["name"] for action in alert["actions"]] == ["dismiss"]
        path = f"alerts/{alert['id']}/dismiss"
        await site.call("POST", path, "bob", 404)
        await site.call("POST", path, "alice", 403)
        await site.call("POST", path)
        await load_from_storage(harness, FOLLOW_UPS)
        assert not await site.call("GET", "alerts?q=Happened")
        assert "problem.dismiss" in repr(await entries(site.api))


async def test_each_further_follow_up_is_notified_and_expires(monkeypatch):
    async with open_site(monkeypatch) as site:
        harness = site.api.harness
        for name in ("first", "second"):
            await harness.base.follow_ups.record(
                FollowUpKind.MANUAL_REVOCATION, name, "Happened", expires_at=NOW + timedelta(hours=1)
            )
            assert await site.dispatch(minutes=1)
        first, _ = await site.call("GET", "alerts?q=Happened")
        await site.call("POST", f"alerts/{first['id']}/dismiss")
        await site.dispatch(minutes=60)
        assert not await site.call("GET", "alerts?q=Happened")


async def test_follow_up_survives_a_change_of_leader_and_a_restart():
    storage = FaultyStorage()
    first = Node(FOLLOW_UPS, storage)
    await first.lead()
    await FollowUps(first.registry, first.deps.clock).record(FollowUpKind.LEAKED_KEY, "shop", "Happened")
    second = await Node(FOLLOW_UPS, storage, first.copy_map()).lead()
    await second.registry.catch_up()
    assert len(second.collection.table) == 1
    restarted = await Node(FOLLOW_UPS, storage).lead()
    assert [follow_up.name for _, follow_up in restarted.collection.table.items()] == ["shop"]


async def test_replaced_secret_that_storage_refuses_to_destroy_is_notified(monkeypatch):
    async with open_site(monkeypatch) as site:
        harness = site.api.harness
        notes = harness.base.collections.open(declare_notes(OnRestore.REVERT, sharing=None, has_secrets=True))
        monkeypatch.setattr(harness.storage, "destroy_versions", AsyncMock(side_effect=StorageDenied("denied")))
        await notes.edit("a", lambda _: Note(1))
        assert not await site.dispatch()
        await notes.edit("a", lambda _: Note(2))
        assert {receiver for receiver, _ in await site.dispatch()} == {ADMINISTRATORS}
        (alert,) = await site.call("GET", "alerts?q=remain")
        assert notes.stored.locate_path("a") in alert["title"]
        await site.call("POST", f"alerts/{alert['id']}/dismiss", "alice", 404)
        await harness.storage.purge(notes.stored.locate_path("a"))  # the harness accepts only the product's records


async def test_wrongly_issued_certificate_that_cannot_be_revoked_opens_a_follow_up():
    async def reject(step):
        if step == "finalize":
            raise CertificateRejected("wrong names", "an unreadable chain")

    async with open_harness(before=reject) as harness:
        with pytest.raises(CertificateRejected):
            await harness.certificates.request(ALICE, certificate_params())
        (follow_up,) = harness.base.follow_ups.list_open().values()
        assert (follow_up.kind, follow_up.name) == (FollowUpKind.MANUAL_REVOCATION, "alice/test/example.com")


async def test_token_with_the_reserved_owner_is_notified(monkeypatch):
    async with open_site(monkeypatch) as site:
        site.api.token(username="acme-server")
        await site.dispatch()
        assert [message.about[0].rpartition(" ")[0] for _, message in site.sent] == ["reserved owner"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("fix", [{}, {"to": "mailto://y.example"}, {"name": "other"}])
async def test_rejected_recipient_is_an_alert_until_the_receiver_is_fixed(monkeypatch, fix):
    failed = {
        "gone": RecipientDeliveryFailure("gone@x.example", "550 unknown user", refused=True),
        "slow": RecipientDeliveryFailure("slow@x.example", "451 greylisted"),
    }
    sent = []

    async def send(_url, message, *_, only_target, **_options):
        sent.extend((key, only_target) for key in message.about)
        return NotificationDeliveryReport(failed={} if only_target else failed)

    async def list_reasons():
        found = await harness.services.monitoring.alerts.collector.list_all_problems(lambda _owner: True)
        return [problem.reason for problem in found.problems if problem.group == DELIVERY_ALERT_KEY]

    monkeypatch.setattr(notifier, "send_via_apprise", send)
    async with scene(to="mailto://x.example", signing_secret="") as now:
        harness = now.harness
        await harness.services.monitoring.notifier.send_test_message("hook", "node")
        await harness.base.collections.open(NOTIFICATION_ATTEMPTS).flush()
        await load_from_storage(harness, NOTIFICATION_ATTEMPTS)
        for _ in range(4):
            await now.after(make_dispatcher(harness), minutes=15)
        assert sent == [(DELIVERY_ALERT_KEY, ""), (DELIVERY_ALERT_KEY, "slow")]
        (reason,) = await list_reasons()
        assert "550" in reason, "the retry for another recipient says nothing about the rejected recipient"
        assert "451" not in reason

        failed.clear()
        if fix:
            settings = harness.base.settings
            receiver = attrs.evolve(settings.common.notifications[0], **fix)
            common = attrs.evolve(settings.common, notifications=(receiver,))
            settings.apply_config(attrs.evolve(settings.config, common=common))
        else:
            await harness.services.monitoring.notifier.send_test_message("hook", "node")
        await now.after(make_dispatcher(harness))
        assert not await list_reasons()
