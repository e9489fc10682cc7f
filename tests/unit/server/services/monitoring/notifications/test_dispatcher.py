"""Notification delivery, tested with the test's own webhook."""

from __future__ import annotations

import json
from datetime import datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest

from acme_manager.common.config.model import SecretSource
from acme_manager.common.errors import NoQuorum, StorageUnavailable
from acme_manager.domain.access.token import Token
from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.notifications.messages import RESOLVED_ID_SUFFIX, Notification
from acme_manager.server.notifiers.send import NotificationDeliveryReport, NotificationFailed, RecipientDeliveryFailure
from acme_manager.server.services.monitoring.notifications import notifier
from acme_manager.server.services.monitoring.notifications.dispatcher import format_monthly_digest_lines
from acme_manager.server.services.runtime.readiness import HealthResults
from tests.support.servers.mailbox import SECRET, mailbox
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params, open_harness
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher, scene

KEY = "certificates/.acme-manager/notifications"


async def test_alert_and_resolution_are_each_notified_once_across_a_leader_crash() -> None:
    async with scene() as now:
        first = make_dispatcher(now.harness)
        assert await now.after(first) == []
        failed = [
            family_sample
            for family in now.harness.services.monitoring.notifier.failed.collect()
            for family_sample in family.samples
        ]
        assert ({"receiver": "hook"}, 0) in [(sample.labels, sample.value) for sample in failed]
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        assert await now.after(first, minutes=1) == []
        now.box.unheard = "Issuer"
        assert await now.after(first, minutes=15) == ["Issuer test is unavailable"]
        now.box.unheard = "-"
        second = make_dispatcher(now.harness)  # the first leader was killed before the delivery was confirmed
        assert await now.after(second, minutes=1) == ["Issuer test is unavailable"]
        assert len(set(now.box.posts)) == 1
        assert await now.after(second, days=1) == []
        now.harness.issuer_health.record_check("test", None)
        third = make_dispatcher(now.harness)
        assert await now.after(third, minutes=1) == []
        assert await now.after(third, minutes=15) == ["Resolved: Issuer test is unavailable"]
        assert await now.after(third, days=3) == []


async def test_node_that_leads_again_resolves_the_alert_that_another_leader_has_sent() -> None:
    async with scene() as now:
        first, second = make_dispatcher(now.harness), make_dispatcher(now.harness)
        assert await now.after(first) == []
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        assert await now.after(second, minutes=1) == []
        assert await now.after(second, minutes=15) == ["Issuer test is unavailable"]
        now.harness.issuer_health.record_check("test", None)
        now.harness.cluster.term += 1
        assert await now.after(first, minutes=1) == []
        assert await now.after(first, minutes=15) == ["Resolved: Issuer test is unavailable"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["unreadable", "too large"])
async def test_unusable_history_does_not_stop_notifications(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with scene() as now:
        if fault == "unreadable":
            await now.harness.storage.put(KEY, {"ledgers": "{"}, expected=0)
        else:
            monkeypatch.setattr("acme_manager.server.services.collections.stored._MAX_RECORD_BYTES", 10)
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        node = make_dispatcher(now.harness)
        assert await now.after(node) == []
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]
        assert await now.after(node, minutes=15) == []


@pytest.mark.exhaustive
async def test_without_receivers_alert_and_resolution_are_logged_once_across_leaders() -> None:
    clock, noted = MovableClock(), list[Notification]()
    async with open_harness(clock=clock) as harness:
        issued = (await harness.certificates.request(ALICE, certificate_params())).certificate
        for fingerprint, titles in (
            ("before", ["web-1 serves an old certificate for example.com"]),
            (issued.fingerprint, ["Resolved: web-1 serves an old certificate for example.com"]),
        ):
            has = InstalledCertificate(issuer="test", domain="example.com", fingerprint=fingerprint)
            for _ in range(6):
                clock.at += timedelta(hours=1)
                harness.services.hosts.reports.accept_report(
                    "alice", AgentHostReport(host="web-1", certificates=(has,))
                )
                await make_dispatcher(harness, noted.append).send_due_notifications()  # each time another one
            assert [notification.title for notification in noted] == titles
            noted.clear()


async def test_one_node_notifies_without_a_leader_and_next_leader_sends_the_resolution() -> None:
    async with scene() as now:
        now.harness.cluster.leading = False
        first, other = make_dispatcher(now.harness), make_dispatcher(now.harness)
        assert await now.after(first) == await now.after(other) == []
        assert await now.after(first, minutes=15) == ["Quorum lost: a majority of the nodes is unreachable"]
        assert await now.after(other, minutes=1) == []
        now.harness.cluster.leading = True
        assert await now.after(other, minutes=1) == []
        assert await now.after(other, minutes=15) == ["Resolved: Quorum lost: a majority of the nodes is unreachable"]
        assert await now.after(other, hours=1) == await now.after(first) == await now.after(first, minutes=15) == []
        now.harness.cluster.leading = False
        assert await now.after(first) == await now.after(other) == []
        assert await now.after(other, minutes=15) == ["Quorum lost: a majority of the nodes is unreachable"]
        assert await now.after(first, minutes=1) == []


async def test_missing_leader_is_notified_again_if_storage_fails_right_after_the_resolution(monkeypatch) -> None:
    title = "Quorum lost: a majority of the nodes is unreachable"
    async with scene() as now:
        dispatcher = make_dispatcher(now.harness)
        now.harness.cluster.leading = False
        await now.after(dispatcher)
        assert await now.after(dispatcher, minutes=15) == [title]
        now.harness.cluster.leading = True
        await now.after(dispatcher, minutes=1)
        send = notifier.Notifier.send

        async def send_and_lose_storage(*arguments, **options):
            outcome = await send(*arguments, **options)
            now.harness.storage.down = StorageUnavailable("sealed")
            return outcome

        monkeypatch.setattr(notifier.Notifier, "send", send_and_lose_storage)
        with pytest.raises(StorageUnavailable):
            await now.after(dispatcher, minutes=15)
        now.harness.cluster.leading = False
        await now.after(dispatcher)
        assert await now.after(dispatcher, minutes=15) == [title]


async def test_node_failure_stays_one_alert_across_leaders_and_nodes() -> None:
    async def lacking() -> HealthResults:
        return {"dns route53": "lego is not installed"}

    async with scene() as now:
        await now.harness.services.health.dependencies.run_probe(lacking)
        node = make_dispatcher(now.harness)
        assert await now.after(node) == []
        assert await now.after(node, minutes=15) == ["DNS provider route53 can't be used (alone)"]
        own = now.harness.cluster.get("member/alone/troubles")
        now.harness.cluster.others = ["b"]
        now.harness.cluster.put("member/b/troubles", own)
        assert await now.after(make_dispatcher(now.harness), hours=1) == []


async def test_node_cut_off_from_the_leader_leaves_notifying_to_the_leader() -> None:
    async with scene() as now:
        ring = now.harness.cluster
        ring.leading, ring.elsewhere = False, "b"
        node = make_dispatcher(now.harness)
        assert await now.after(node) == await now.after(node, hours=1) == []
        ring.leading, ring.elsewhere, ring.others = True, None, ["c"]
        ring.put("member/c/troubles", ring.get("member/alone/troubles"))
        assert await now.after(node) == []
        assert await now.after(node, minutes=15) == ["This node can't reach the leader (c)"]


async def test_node_alert_is_not_resolved_when_the_node_dies() -> None:
    async with scene() as now:
        ring, node = now.harness.cluster, make_dispatcher(now.harness)
        ring.others = ["b"]
        ring.put(
            "member/b/troubles",
            msgspec.json.encode([summarize_problem(Problem(key="restart", code="restart"), Reader())]),
        )
        assert await now.after(node) == []
        (title,) = await now.after(node, minutes=15)
        ring.state = "Unhealthy"
        assert await now.after(node) == []
        assert await now.after(node, hours=1) == ["No contact with b"]
        ring.state = "ACTIVE"
        ring.put("member/b/troubles", b"[]")
        assert await now.after(node) == []
        assert f"Resolved: {title}" in await now.after(node, hours=1)


async def test_quiet_hours_defer_notifications_and_drop_resolved_alerts() -> None:
    async with scene(quiet_hours=("12:00-14:00",)) as now:
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        now.harness.issuer_health.record_check("bare", NoQuorum("connection refused"))
        node = make_dispatcher(now.harness)
        assert await now.after(node) == await now.after(node, hours=1) == []
        now.harness.issuer_health.record_check("bare", None)
        assert await now.after(node, minutes=10) == []
        assert await now.after(node, hours=1) == ["Issuer test is unavailable"]


async def test_dismissed_host_is_not_reported_as_resolved() -> None:
    async with scene() as now:
        services, node = now.harness.services, make_dispatcher(now.harness)
        certificate = (await now.harness.certificates.request(ALICE, certificate_params())).certificate
        has = InstalledCertificate(
            issuer=certificate.issuer, domain=certificate.domain, fingerprint=certificate.fingerprint
        )
        services.hosts.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(has,)))
        now.clock.at += timedelta(days=8)
        services.hosts.reports.mark_offline_hosts()
        assert await now.after(node) == ["web-1 stopped reporting"]
        services.hosts.reports.remove_host("alice/web-1")
        await node.send_due_notifications()
        assert await now.after(node, minutes=16) == ["Dismissed: web-1 stopped reporting"]


async def test_owners_are_notified_in_time_of_their_own_alerts_only() -> None:
    async with scene(owners=("bob",)) as now:
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        ends = (NOW + timedelta(days=10)).strftime("%Y-%m-%d %H:%M:%S +0000 UTC")
        for name, owner in (("a", "alice"), ("b", "bob")):
            token = Token(id=name, token_hash="-", username=owner, expires=ends)
            now.harness.state.tokens.put(name, token)
        node = make_dispatcher(now.harness)
        await now.after(node)
        assert await now.after(node, minutes=15) == ["A token of bob expires on 4 Dec 2026"]


async def test_next_leader_redelivers_only_to_receivers_that_missed_a_notification(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failed, got = {"joe": RecipientDeliveryFailure("joe@x.example", "451 greylisted")}, list[str]()

    async def send(*_: object, only_target: str, **_options: object) -> NotificationDeliveryReport:
        got.append(only_target or "all")
        return NotificationDeliveryReport(failed=failed)

    monkeypatch.setattr(notifier, "send_via_apprise", send)
    async with scene(to="mailto://x.example", signing_secret="") as now:
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        first = make_dispatcher(now.harness)
        await now.after(first)
        await now.after(first, minutes=15)
        assert (
            now.harness.services.monitoring.notifier.get_last_attempt("hook").warning == "joe@x.example: 451 greylisted"
        )
        failed.clear()
        await now.after(first, seconds=1)  # too early
        assert got == ["all"]
        await now.after(make_dispatcher(now.harness), minutes=1)
        await now.after(make_dispatcher(now.harness), hours=2)
        assert got == ["all", "joe"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("leads", [True, False])
async def test_unresponsive_receiver_backs_off_until_a_test_notification_succeeds(leads: bool) -> None:
    async with scene() as now:
        now.harness.cluster.leading = leads
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        # Every notification arrives, but no delivery is confirmed.
        node, now.box.unheard = (
            make_dispatcher(now.harness),
            "",
        )
        await now.after(node)
        got = [len(await now.after(node, minutes=minutes)) for minutes in (15, *[1] * 9)]
        assert got == [1, 1, 0, 1, 0, 0, 0, 0, 0, 0]
        now.box.unheard = "-"
        now.harness.cluster.leading = True
        await now.harness.services.monitoring.notifier.send_test_message("hook", "Somebody")
        assert await now.after(node, seconds=1) == ["Issuer test is unavailable"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("key", ["to", "signing_secret"])
async def test_an_address_is_remembered_while_its_file_is_empty(key: str, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    async with scene(**{key: SecretSource(str(file))}) as now:
        file.write_text(now.box.hook if key == "to" else SECRET)
        await now.harness.services.monitoring.notifier.send_test_message("hook", "Somebody")
        file.write_text("")  # the file is being replaced, or the disk is full
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        node = make_dispatcher(now.harness)
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]


async def test_new_address_is_notified_of_active_alerts(tmp_path: Path) -> None:
    file = tmp_path / "address"
    async with mailbox() as new, scene(to=SecretSource(str(file))) as now:
        file.write_text(now.box.hook)
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        node = make_dispatcher(now.harness)
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]
        file.write_text(new.hook)
        assert await now.after(node, minutes=1) == []
        assert await now.after(node, minutes=15) == []
        assert [title for title, _ in new.posts] == ["Issuer test is unavailable"]


async def test_renamed_receiver_keeps_its_delivery_state() -> None:
    async with scene() as now:
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        node, settings = make_dispatcher(now.harness), now.harness.base.context.settings
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]
        [other] = (attrs.evolve(receiver, name="on-call") for receiver in settings.common.notifications)
        settings.apply_config(
            attrs.evolve(settings.config, common=attrs.evolve(settings.common, notifications=(other,)))
        )
        assert [*await now.after(node), *await now.after(node, minutes=16)] == []
        now.harness.issuer_health.record_check("test", None)
        assert [*await now.after(node), *await now.after(node, minutes=16)] == ["Resolved: Issuer test is unavailable"]


async def test_alert_no_longer_routed_to_a_receiver_is_not_reported_as_resolved() -> None:
    async with scene(owners=("bob",)) as now:
        ends = (NOW + timedelta(days=10)).strftime("%Y-%m-%d %H:%M:%S +0000 UTC")
        now.harness.state.tokens.put("b", Token(id="b", token_hash="-", username="bob", expires=ends))
        node, settings = make_dispatcher(now.harness), now.harness.base.context.settings
        await now.after(node)
        assert len(await now.after(node, minutes=15)) == 1
        [other] = (attrs.evolve(receiver, owners=("alice",)) for receiver in settings.common.notifications)
        settings.apply_config(
            attrs.evolve(settings.config, common=attrs.evolve(settings.common, notifications=(other,)))
        )
        assert [*await now.after(node), *await now.after(node, minutes=16)] == []


async def test_rejected_notification_does_not_block_later_notifications() -> None:
    async with scene() as now:
        for name in ("test", "bare"):
            now.harness.issuer_health.record_check(name, NoQuorum("connection refused"))
        node, now.box.refused = make_dispatcher(now.harness), "Issuer bare"
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]
        now.box.refused = "-"
        assert await now.after(node, minutes=1) == ["Issuer bare is unavailable"]


async def test_alerts_notified_by_the_last_release_are_not_repeated() -> None:
    old_notification = {
        "id": "5f1d0c7ab4e2936d",
        "title": "Issuer test is unavailable",
        "since": NOW.timestamp() - 9999,
    }
    old_notification |= {"tried": NOW.timestamp() - 9000, "told": NOW.timestamp() - 9000}
    async with scene() as now:
        ledgers = {"hook": {"problems": {"issuer test": old_notification}, "digest": "2026-10"}}
        await now.harness.storage.put(KEY, {"owner": "acme-server", "ledgers": json.dumps(ledgers)}, expected=0)
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        node = make_dispatcher(now.harness)
        assert await now.after(node, hours=1) == []
        now.harness.issuer_health.record_check("test", None)
        assert await now.after(node, minutes=1) == []
        assert await now.after(node, minutes=15) == ["Resolved: Issuer test is unavailable"]
        assert now.box.posts[-1][1] == "5f1d0c7ab4e2936d-over"


async def test_monthly_summary_is_sent_once() -> None:
    async with scene(digest=True, timezone="Europe/Berlin") as now:
        await now.harness.certificates.request(ALICE, certificate_params())
        node = make_dispatcher(now.harness)
        assert await now.after(node) == []
        assert await now.after(node, days=7) == ["Certificate summary for 2026-11"]
        assert await now.after(node, days=1) == await now.after(make_dispatcher(now.harness), days=20) == []


async def test_dates_use_the_receivers_time_zone() -> None:
    kiritimati = ZoneInfo("Pacific/Kiritimati")  # 14 hours ahead of UTC
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        plans = harness.services.renewal.plans
        plan = plans.plan_renewal(stored.certificate, NOW)
        assert plan is not None
        lines = await format_monthly_digest_lines(harness.state, plans, plan.due, None, "2026-11", kiritimati, {})
    issued, due = (line for line in lines if line.startswith("- "))
    assert NOW.astimezone(kiritimati).day != NOW.day
    assert issued.endswith(f", {day(NOW.astimezone(kiritimati))}")
    assert due.endswith(f", {day(plan.due.astimezone(kiritimati))}")


def day(at: datetime) -> str:
    return f"{at:%-d %b}"


async def test_test_notification_fails_if_no_incident_is_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    async def accept_only_resolutions(_url, message, *_arguments, **_options) -> NotificationDeliveryReport:
        if not message.id.endswith(RESOLVED_ID_SUFFIX):
            raise NotificationFailed("error=400", refused=True)
        return NotificationDeliveryReport()

    monkeypatch.setattr(
        "acme_manager.server.services.monitoring.notifications.notifier.send_via_apprise", accept_only_resolutions
    )
    async with scene(to="pagerduty://key@token", signing_secret="") as now:
        attempt = await now.harness.services.monitoring.notifier.send_test_message("hook", "Somebody")
    assert attempt.error == "error=400"
