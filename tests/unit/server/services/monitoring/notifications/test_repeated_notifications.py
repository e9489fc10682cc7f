"""An alert is sent again when its outage comes closer or a further problem joins it, and at no other time."""

from __future__ import annotations

import random
from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.delivery import NotificationSendResult
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.monitoring.alerts.rule import Rule
from acme_manager.server.services.monitoring.alerts.rules import registry
from acme_manager.server.services.monitoring.notifications.history import SENT_NOTIFICATIONS, StatesByReceiver
from acme_manager.server.services.monitoring.notifications.notifier import Notifier
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.incident import publish_certificate
from tests.unit.server.services.monitoring.notifications.site import ADMINISTRATORS, Site, open_site


@pytest.fixture
def problems(monkeypatch) -> list[Problem]:
    """The result of the only registered rule."""
    found = []
    monkeypatch.setattr(registry, "RULES", [Rule("test", lambda _state: found)])
    return found


def predict_outage(key: str, day: float, **fields) -> Problem:
    outage_at = NOW + timedelta(days=day)
    return replace(Problem(key=key, code="backup", group="cause", outage_at=outage_at), **fields)


async def dispatch_on(site: Site, day: float) -> list[Notification]:
    site.clock.at = NOW + timedelta(days=day)
    await site.dispatch()
    return [message for receiver, message in site.sent if receiver == ADMINISTRATORS]


class Model:
    """The manual's rules for one critical alert, as a calendar that is read day by day."""

    def __init__(self) -> None:
        self.outage_days = dict[str, int]()
        self.notified_keys = set[str]()
        self.notified_on = 0
        self.silenced_keys = set[str]()
        self.silenced_until = 0

    def expect(self, today: int) -> list[str]:
        is_covered = self.silenced_keys.issuperset(self.outage_days)
        if not is_covered and not self.silenced_keys.isdisjoint(self.outage_days):
            self.silenced_until = 0
        if is_covered and today < self.silenced_until:
            return []
        outage_day = min(self.outage_days.values())
        days_left = {outage_day - day for day in range(self.notified_on + 2, today + 1)}
        if self.outage_days.keys() - self.notified_keys:
            kind = "problem"
        elif days_left & {30, 14, 7, 3, 1}:
            kind = "reminder"
        else:
            return []
        self.notified_keys.update(self.outage_days)
        self.notified_on = today
        return [kind]


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(6))
async def test_random_sequence_matches_the_model(seed, problems, monkeypatch):
    rng = random.Random(seed)
    model = Model()
    today = 0
    sent = []
    async with open_site(monkeypatch) as site:
        for _ in range(60):
            today += rng.choice((1, 1, 1, 2, 6))
            # Each problem is fixed just in time. Other problems appear, recur or get another date.
            model.outage_days = {key: day for key, day in model.outage_days.items() if day > today}
            if not model.outage_days or rng.random() < 0.15:
                model.outage_days[rng.choice("abcdef")] = today + rng.randint(2, 45)
            problems[:] = [predict_outage(key, day, severity=Severity.BAD) for key, day in model.outage_days.items()]
            if rng.random() < 0.3:
                await site.restart()
            messages = await dispatch_on(site, today)
            kinds = ["reminder" if message.title.startswith("Reminder: ") else message.kind for message in messages]
            assert kinds == model.expect(today), today
            sent += messages
            if today >= model.silenced_until and rng.random() < 0.1:
                await site.silence("", duration="9d")
                model.silenced_keys = set(model.outage_days)
                model.silenced_until = today + 9
    assert len({message.id for message in sent}) == len(sent)


@pytest.mark.exhaustive
async def test_warning_is_repeated_five_times_before_its_outage(problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        problems.append(predict_outage("token", 40))
        days_left = [40 - day for day in range(43) for _ in await dispatch_on(site, day)]
    assert days_left == [40, 30, 14, 7, 3, 1, 0]


@pytest.mark.exhaustive
async def test_hosts_with_one_cause_share_their_reminders(problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        problems += [predict_outage(f"web{day}", day, notified_as=f"web{day}") for day in range(20, 35)]
        assert [20 - day for day in range(20) for _ in await dispatch_on(site, day)] == [20, 14, 7, 3, 1]


@pytest.mark.exhaustive
@pytest.mark.parametrize("notified_as", ["", "another zone"])
async def test_outage_in_progress_hides_no_later_outage(notified_as, problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        problems.append(predict_outage("expired", -1))
        await dispatch_on(site, 0)
        problems.append(predict_outage("later", 20, notified_as=notified_as))
        await dispatch_on(site, 1)
        (reminder,) = await dispatch_on(site, 6)
        assert f"{problems[1].outage_at:%-d %b %Y}" in reminder.text


async def test_next_leader_repeats_an_unconfirmed_reminder_with_the_same_id(problems, monkeypatch):
    lost = []

    async def lose(_notifier, _receiver, message, **_):
        lost.append(message)
        return NotificationSendResult(reached=False, uncertain=True)

    async with open_site(monkeypatch) as site:
        problems.append(predict_outage("token", 20))
        await dispatch_on(site, 0)
        with monkeypatch.context() as network:
            network.setattr(Notifier, "send", lose)
            await dispatch_on(site, 6)
        await site.restart()
        (reminder,) = await dispatch_on(site, 6.1)
        assert [reminder] == lost


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(3))
async def test_repeated_notifications_leave_no_incident_open(seed, problems, monkeypatch):
    monkeypatch.setattr(Notifier, "is_incident_receiver", lambda *_: True)
    rng = random.Random(seed)
    opened = set()
    async with open_site(monkeypatch) as site:
        for day in range(0, 30, 3):
            for number in range(rng.choice((0, 1, 3))):
                key = f"{day} {number}"
                problems.append(predict_outage(key, day + rng.randint(2, 20), group=rng.choice("ab"), notified_as=key))
            opened.update(message.incident_id for message in await dispatch_on(site, day))
        problems.clear()
        assert {message.incident_id for message in await dispatch_on(site, 31)} == opened


async def test_upgrade_sends_no_missed_reminder_and_no_known_problem(problems, monkeypatch):
    at = NOW.timestamp()
    tracked = {"id": "1", "title": "Backup", "since": at, "tried": at, "told": at, "rank": 0}
    format_31 = msgspec.convert({ADMINISTRATORS: {"problems": {"cause": tracked}}}, StatesByReceiver)
    async with open_site(monkeypatch) as site:
        problems += [predict_outage("a", 40), predict_outage("b", 50)]
        await site.api.harness.base.collections.open(SENT_NOTIFICATIONS).edit("", lambda _: format_31)
        for day, count in ((27, 0), (28, 0), (34, 1)):
            await site.restart()
            assert len(await dispatch_on(site, day)) == count


@pytest.mark.exhaustive
async def test_each_revoked_certificate_of_a_zone_is_notified_once(monkeypatch):
    async with open_site(monkeypatch) as site:
        for domain in ("a.shop.test", "b.shop.test", "c.shop.test"):
            publish_certificate(site, "alice", domain, 60, revoked_at=to_unix_milliseconds(NOW))
            await site.dispatch(minutes=5)
            assert [receiver for receiver, message in sorted(site.sent) if domain in message.title] == [
                ADMINISTRATORS,
                "alice",
            ]
            await site.restart()
            assert not await site.dispatch(minutes=5)


def fail_renewal(site: Site, domain: str, error: str) -> None:
    publish_certificate(site, "alice", domain, 20)
    failure = RenewalState(leaf=domain.encode().hex(), retry_at=NOW, failures=3, error=error, cause="challenge")
    site.api.harness.state.publish_renewal_state(f"alice/test/{domain}", failure)


async def test_notification_about_several_causes_names_all_certificates_in_its_title(monkeypatch):
    async with open_site(monkeypatch) as site:
        domains = [f"site-{letter}.shop.test" for letter in "abcdefg"]
        for domain, error in zip(domains, ["one", "two", "three", "four", "five", "six", "seven"], strict=True):
            fail_renewal(site, domain, error)
        (message,) = await dispatch_on(site, 0)
        assert message.title == f"Renewal failed: {', '.join(domains)}, for 7 different reasons"
        assert f"All 7 affected certificates: {', '.join(domains)}." in message.text


@pytest.mark.exhaustive
@pytest.mark.parametrize(("count", "heading"), [(11, "All 11"), (60, "The first 50 of 60")])
async def test_notification_names_up_to_fifty_certificates(count, heading, monkeypatch):
    async with open_site(monkeypatch) as site:
        for number in range(count):
            fail_renewal(site, f"site{number}.shop.test", "refused")
        (message,) = await dispatch_on(site, 0)
        names = message.text.partition(f"{heading} affected certificates: ")[2].partition("\n")[0]
        assert len(set(names.split(", "))) == min(count, 50)
