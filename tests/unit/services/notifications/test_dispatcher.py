"""What the nodes tell people, with a webhook of the test's own."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pytest
from structlog.testing import capture_logs

from acme_manager.config.model import CommonConfig, NotificationReceiver, SecretSource
from acme_manager.domain import formats
from acme_manager.domain.alerts import Notification
from acme_manager.domain.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.runbook_alerts import build_runbook_alert
from acme_manager.domain.token import Token
from acme_manager.errors import NoQuorum
from acme_manager.notifiers.send import NotificationDeliveryReport, RecipientDeliveryFailure
from acme_manager.services.notifications import notifier
from acme_manager.services.notifications.dispatcher import NotificationDispatcher, format_monthly_digest_lines
from acme_manager.services.runtime.readiness import HealthResults
from tests.fakes.single_node import SingleNode
from tests.parts.mailbox import SECRET, Mailbox, mailbox
from tests.unit.services.world import ALICE, NOW, MovableClock, World, open_world, wish

KEY = "certificates/.acme-manager/notifications"


def teller(world: World, log: Callable[[Notification], None] = lambda _: None) -> NotificationDispatcher:
    """A node that has just started, or begins to lead."""
    services = world.services
    return NotificationDispatcher(
        alerts=services.alerts,
        plans=services.plans,
        notifier=services.notifier,
        deps=world.base,
        record_in_audit_log=log,
    )


@attrs.frozen(kw_only=True)
class Scene:
    world: World
    box: Mailbox
    clock: MovableClock

    def titles(self) -> list[str]:
        return [title for title, _ in self.box.posts]

    async def after(self, node: NotificationDispatcher, **time: float) -> list[str]:
        """Let time pass until a node looks again; the titles that arrive."""
        before = len(self.box.posts)
        self.clock.at += timedelta(**time)
        await node.send_due_notifications()
        return self.titles()[before:]


@asynccontextmanager
async def scene(**receiver: Any) -> AsyncIterator[Scene]:
    clock = MovableClock()
    async with mailbox() as box:
        one = NotificationReceiver(**{"name": "hook", "to": box.hook, "signing_secret": SECRET, **receiver})
        async with open_world(common=CommonConfig(notifications=(one,)), clock=clock, cluster=Ring()) as world:
            with world.services.catalogue.watch_state(), world.services.reports.subscribed():
                yield Scene(world=world, box=box, clock=clock)


class Ring(SingleNode):
    """A cluster that has lost its majority when it does not lead."""

    others: Sequence[str] = ()
    state = "ACTIVE"  # of the others
    elsewhere: str | None = None

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": self.name, "state": "ACTIVE"}, *({"name": one, "state": self.state} for one in self.others)]

    def explain_why_not_writable(self) -> NoQuorum:
        return NoQuorum("1 of 3 voters is reachable")

    def get_leader_url(self) -> str | None:
        return "http://127.0.0.1" if self.leading else None

    def get_statistics(self) -> dict[str, Any]:
        return {**super().get_statistics(), "leader_since": NOW, "leader_elsewhere": self.elsewhere}


async def test_a_cause_has_one_message_and_one_when_it_is_over_through_a_killed_leader() -> None:
    async with scene() as now:
        first = teller(now.world)
        assert await now.after(first) == []
        failed = [one for family in now.world.services.notifier.failed.collect() for one in family.samples]
        assert ({"receiver": "hook"}, 0) in [(one.labels, one.value) for one in failed]
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        assert await now.after(first, minutes=1) == []
        now.box.unheard = "Issuer"
        assert await now.after(first, minutes=15) == ["Issuer test is unavailable"]
        now.box.unheard = "-"
        now.world.services.notifier.last.clear()
        second = teller(now.world)  # the first was killed before it heard that the message has arrived
        assert await now.after(second, minutes=1) == ["Issuer test is unavailable"]
        assert len(set(now.box.posts)) == 1
        assert await now.after(second, days=1) == []
        now.world.findings.record_check("test", None)
        third = teller(now.world)
        assert await now.after(third, minutes=1) == []
        assert await now.after(third, minutes=15) == ["Resolved: Issuer test is unavailable"]
        assert await now.after(third, days=3) == []


async def test_without_receivers_the_log_has_what_began_and_ended_once_whoever_leads() -> None:
    clock, noted = MovableClock(), list[Notification]()
    async with open_world(clock=clock) as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            issued = (await world.certificates.request(ALICE, wish())).certificate
            for fingerprint, titles in (
                ("before", ["web-1 serves an old certificate"]),
                (issued.fingerprint, ["Resolved: web-1 serves an old certificate"]),
            ):
                has = InstalledCertificate(issuer="test", domain="example.com", fingerprint=fingerprint)
                for _ in range(6):
                    clock.at += timedelta(hours=1)
                    world.services.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(has,)))
                    await teller(world, noted.append).send_due_notifications()  # each time another one
                assert [one.title for one in noted] == titles
                noted.clear()


async def test_without_a_leader_one_node_tells_and_the_next_leader_says_that_it_is_over() -> None:
    async with scene() as now:
        now.world.cluster.leading = False
        one, other = teller(now.world), teller(now.world)
        assert await now.after(one) == await now.after(other) == []
        assert await now.after(one, minutes=15) == ["Quorum lost: a majority of the nodes is unreachable"]
        assert await now.after(other, minutes=1) == []
        now.world.cluster.leading = True
        assert await now.after(other, minutes=1) == []
        assert await now.after(other, minutes=15) == ["Resolved: Quorum lost: a majority of the nodes is unreachable"]
        assert await now.after(other, hours=1) == await now.after(one) == await now.after(one, minutes=15) == []
        now.world.cluster.leading = False
        assert await now.after(one) == await now.after(other) == []
        assert await now.after(other, minutes=15) == ["Quorum lost: a majority of the nodes is unreachable"]
        assert await now.after(one, minutes=1) == []


async def test_what_a_node_lacks_stays_one_problem_when_another_one_leads_or_lacks_it_too() -> None:
    async def lacking() -> HealthResults:
        return {"dns route53": "lego is not installed"}

    async with scene() as now:
        await now.world.services.dependencies.run_probe(lacking)
        node = teller(now.world)
        assert await now.after(node) == []
        assert await now.after(node, minutes=15) == ["DNS provider route53 can't be used (alone)"]
        own = now.world.cluster.get("member/alone/troubles")
        now.world.cluster.others = ["b"]
        now.world.cluster.put("member/b/troubles", own)
        assert await now.after(teller(now.world), hours=1) == []


async def test_a_node_that_can_not_reach_the_leader_leaves_it_to_that_to_tell() -> None:
    async with scene() as now:
        ring = now.world.cluster
        ring.leading, ring.elsewhere = False, "b"
        node = teller(now.world)
        assert await now.after(node) == await now.after(node, hours=1) == []
        ring.leading, ring.elsewhere, ring.others = True, None, ["c"]
        ring.put("member/c/troubles", ring.get("member/alone/troubles"))
        assert await now.after(node) == []
        assert await now.after(node, minutes=15) == ["This node can't reach the leader (c)"]


async def test_what_a_node_lacks_is_not_solved_when_that_node_dies() -> None:
    async with scene() as now:
        ring, node = now.world.cluster, teller(now.world)
        ring.others = ["b"]
        ring.put("member/b/troubles", msgspec.json.encode([build_runbook_alert("restart", "restart")]))
        assert await now.after(node) == []
        (told,) = await now.after(node, minutes=15)
        ring.state = "Unhealthy"
        assert await now.after(node) == []
        assert await now.after(node, hours=1) == ["No contact with b"]
        ring.state = "ACTIVE"
        ring.put("member/b/troubles", b"[]")
        assert await now.after(node) == []
        assert f"Resolved: {told}" in await now.after(node, hours=1)


async def test_nobody_is_disturbed_in_quiet_hours_or_by_what_is_over_by_then() -> None:
    async with scene(quiet_hours=("12:00-14:00",)) as now:
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        now.world.findings.record_check("bare", NoQuorum("connection refused"))
        node = teller(now.world)
        assert await now.after(node) == await now.after(node, hours=1) == []
        now.world.findings.record_check("bare", None)
        assert await now.after(node, minutes=10) == []
        assert await now.after(node, hours=1) == ["Issuer test is unavailable"]


async def test_a_host_that_was_dismissed_is_not_called_solved() -> None:
    async with scene() as now:
        services, node = now.world.services, teller(now.world)
        known = (await now.world.certificates.request(ALICE, wish())).certificate
        has = InstalledCertificate(issuer=known.issuer, domain=known.domain, fingerprint=known.fingerprint)
        services.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(has,)))
        now.clock.at += timedelta(days=8)
        services.reports.mark_offline_hosts()
        assert await now.after(node) == ["web-1 stopped reporting"]
        services.reports.remove_host("alice/web-1")
        await node.send_due_notifications()
        assert await now.after(node, minutes=16) == ["Dismissed: web-1 stopped reporting"]


async def test_owners_hear_only_of_what_is_theirs_and_in_time() -> None:
    async with scene(owners=("bob",)) as now:
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        ends = (NOW + timedelta(days=10)).strftime("%Y-%m-%d %H:%M:%S +0000 UTC")
        for name, owner in (("a", "alice"), ("b", "bob")):
            token = Token(id=name, token_hash="-", username=owner, expires=ends)
            now.world.state.tokens.put(name, token)
        node = teller(now.world)
        await now.after(node)
        assert await now.after(node, minutes=15) == ["A token of bob expires on 4 Dec 2026"]


async def test_who_lacks_a_message_gets_it_from_the_next_leader_and_others_only_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failed, got = {"joe": RecipientDeliveryFailure("joe@x.example", "451 greylisted")}, list[str]()

    async def send(*_: object, only_target: str, **_options: object) -> NotificationDeliveryReport:
        got.append(only_target or "all")
        return NotificationDeliveryReport(failed=failed)

    monkeypatch.setattr(notifier, "send_via_apprise", send)
    async with scene(to="mailto://x.example", signing_secret="") as now:
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        first = teller(now.world)
        await now.after(first)
        with monkeypatch.context() as older:
            older.setattr(now.world.cluster, "get_data_format", lambda: formats.DELIVERIES - 1)
            await now.after(first, minutes=15)
            stored = (await now.world.storage.get_consistent(KEY)).value
        assert stored is not None
        assert json.loads(stored["ledgers"])["hook"].keys() == {"problems", "digest"}  # nodes of version 11 may lead
        assert now.world.services.notifier.last["hook"].warning == "joe@x.example: 451 greylisted"
        failed.clear()
        await now.after(first, seconds=1)  # too early, but all nodes can read who lacks what
        assert got == ["all"]
        await now.after(teller(now.world), minutes=1)
        await now.after(teller(now.world), hours=2)
        assert got == ["all", "joe"]


@pytest.mark.parametrize("leads", [True, False])
async def test_who_does_not_answer_is_left_alone_ever_longer_until_a_test_arrives(leads: bool) -> None:
    async with scene() as now:
        now.world.cluster.leading = leads
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        node, now.box.unheard = teller(now.world), ""  # everything arrives, and nobody hears of that
        await now.after(node)
        got = [len(await now.after(node, minutes=minutes)) for minutes in (15, *[1] * 9)]
        assert got == [1, 1, 0, 1, 0, 0, 0, 0, 0, 0]
        now.box.unheard = "-"
        now.world.cluster.leading = True
        await now.world.services.notifier.send_test_message("hook", "Somebody")
        assert await now.after(node, seconds=1) == ["Issuer test is unavailable"]


@pytest.mark.parametrize("key", ["to", "signing_secret"])
async def test_an_address_is_remembered_while_its_file_is_empty(key: str, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    async with scene(**{key: SecretSource(str(file))}) as now:
        file.write_text(now.box.hook if key == "to" else SECRET)
        await now.world.services.notifier.send_test_message("hook", "Somebody")
        file.write_text("")  # whoever replaces it has just begun, or has no space
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        node = teller(now.world)
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]


async def test_whoever_is_at_a_new_address_hears_of_what_is_wrong_already(tmp_path: Path) -> None:
    file = tmp_path / "address"
    async with mailbox() as new, scene(to=SecretSource(str(file))) as now:
        file.write_text(now.box.hook)
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        node = teller(now.world)
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]
        file.write_text(new.hook)
        assert await now.after(node, minutes=1) == []
        assert await now.after(node, minutes=15) == []
        assert [title for title, _ in new.posts] == ["Issuer test is unavailable"]


async def test_a_receiver_with_another_name_goes_on_with_what_it_knows() -> None:
    async with scene() as now:
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        node, settings = teller(now.world), now.world.base.context.settings
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]
        [other] = (attrs.evolve(one, name="on-call") for one in settings.common.notifications)
        settings.apply_config(
            attrs.evolve(settings.config, common=attrs.evolve(settings.common, notifications=(other,)))
        )
        assert [*await now.after(node), *await now.after(node, minutes=16)] == []
        now.world.findings.record_check("test", None)
        assert [*await now.after(node), *await now.after(node, minutes=16)] == ["Resolved: Issuer test is unavailable"]


async def test_who_is_no_receiver_any_more_is_no_trouble_once_others_have_a_message() -> None:
    async with scene(name="left") as now:
        notifier, settings = now.world.services.notifier, now.world.base.context.settings
        now.box.refused = ""
        assert (await notifier.send_test_message("left", "Somebody")).error
        now.box.refused = "-"
        [other] = (attrs.evolve(one, name="on-call") for one in settings.common.notifications)
        settings.apply_config(
            attrs.evolve(settings.config, common=attrs.evolve(settings.common, notifications=(other,)))
        )
        with capture_logs() as logs:
            await notifier.send_test_message("on-call", "Somebody")
        assert [one["resolved"] for one in logs if one["event"] == "notification sent"] == [True]


async def test_what_a_receiver_hears_of_no_more_is_not_called_solved() -> None:
    async with scene(owners=("bob",)) as now:
        ends = (NOW + timedelta(days=10)).strftime("%Y-%m-%d %H:%M:%S +0000 UTC")
        now.world.state.tokens.put("b", Token(id="b", token_hash="-", username="bob", expires=ends))
        node, settings = teller(now.world), now.world.base.context.settings
        await now.after(node)
        assert len(await now.after(node, minutes=15)) == 1
        [other] = (attrs.evolve(one, owners=("alice",)) for one in settings.common.notifications)
        settings.apply_config(
            attrs.evolve(settings.config, common=attrs.evolve(settings.common, notifications=(other,)))
        )
        assert [*await now.after(node), *await now.after(node, minutes=16)] == []


async def test_a_message_that_is_refused_keeps_none_behind_it() -> None:
    async with scene() as now:
        for name in ("test", "bare"):
            now.world.findings.record_check(name, NoQuorum("connection refused"))
        node, now.box.refused = teller(now.world), "Issuer bare"
        await now.after(node)
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]
        now.box.refused = "-"
        assert await now.after(node, minutes=1) == ["Issuer bare is unavailable"]


async def test_what_the_last_release_has_told_is_not_told_again() -> None:
    told = {"id": "5f1d0c7ab4e2936d", "title": "Issuer test is unavailable", "since": NOW.timestamp() - 9999}
    told |= {"tried": NOW.timestamp() - 9000, "told": NOW.timestamp() - 9000}
    async with scene() as now:
        ledgers = {"hook": {"problems": {"issuer test": told}, "digest": "2026-10"}}
        await now.world.storage.put(KEY, {"owner": "acme-server", "ledgers": json.dumps(ledgers)}, expected=0)
        now.world.findings.record_check("test", NoQuorum("connection refused"))
        node = teller(now.world)
        assert await now.after(node, hours=1) == []
        now.world.findings.record_check("test", None)
        assert await now.after(node, minutes=1) == []
        assert await now.after(node, minutes=15) == ["Resolved: Issuer test is unavailable"]
        assert now.box.posts[-1][1] == "5f1d0c7ab4e2936d-over"


async def test_a_month_is_summed_up_once() -> None:
    async with scene(digest=True, timezone="Europe/Berlin") as now:
        await now.world.certificates.request(ALICE, wish())
        node = teller(now.world)
        assert await now.after(node) == []
        assert await now.after(node, days=7) == ["Certificate summary for 2026-11"]
        assert await now.after(node, days=1) == await now.after(teller(now.world), days=20) == []


async def test_all_days_are_those_of_the_receiver() -> None:
    kiritimati = ZoneInfo("Pacific/Kiritimati")  # 14 hours ahead of UTC
    async with open_world() as world:
        stored = await world.certificates.request(ALICE, wish())
        plans = world.services.plans
        plan = plans.plan_renewal(stored.certificate, NOW)
        assert plan is not None
        lines = await format_monthly_digest_lines(world.state, plans, plan.due, None, "2026-11", kiritimati, {})
    issued, due = (line for line in lines if line.startswith("- "))
    assert NOW.astimezone(kiritimati).day != NOW.day
    assert issued.endswith(f", {day(NOW.astimezone(kiritimati))}")
    assert due.endswith(f", {day(plan.due.astimezone(kiritimati))}")


def day(at: datetime) -> str:
    return f"{at:%-d %b}"
