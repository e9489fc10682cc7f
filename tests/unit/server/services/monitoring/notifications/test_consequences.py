"""A cause and its consequences are one alert, one notification and one silence, for each reader."""

from __future__ import annotations

from datetime import timedelta

import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.monitoring.alerts.rule import Rule
from acme_manager.server.services.monitoring.alerts.rules import registry
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.site import ADMINISTRATORS, open_site

CAUSE = Problem(key="cause secret-name", code="backup", reason="secret-reason")


def build_consequence(owner: str, name: str, **fields) -> Problem:
    subject = Subject(ref=Ref(kind=ObjectKind.HOST, name=name, owner=owner))
    return replace(Problem(key=name, code="twice", names=(name,), subject=subject, caused_by=CAUSE.key), **fields)


@pytest.fixture
def problems(monkeypatch) -> list[Problem]:
    """The result of the only registered rule."""
    found = []
    monkeypatch.setattr(registry, "RULES", [Rule("test", lambda _state: found)])
    return found


async def list_notified_receivers(site) -> list[str]:
    await site.dispatch(minutes=5)
    return sorted(receiver for receiver, _ in site.sent)


async def test_each_reader_gets_one_alert_and_one_notification(problems, monkeypatch):
    outage_at = NOW + timedelta(hours=2)
    async with open_site(monkeypatch) as site:
        problems += [CAUSE, build_consequence("alice", "web1"), build_consequence("bob", "db1")]
        problems.append(build_consequence("alice", "web2", caused_by="web1", outage_at=outage_at))
        (alert,) = await site.call("GET", "alerts")
        assert (alert["severity"], alert["outage_at"]) == ("critical", format_rfc3339(outage_at))
        assert (alert["consequence_count"], alert["who_can_fix"]) == (3, "")
        assert await list_notified_receivers(site) == [ADMINISTRATORS, "alice", "bob"]
        assert "db1" in dict(site.sent)[ADMINISTRATORS].text
        for owner, severity, foreign_host in (("alice", "critical", "db1 "), ("bob", "warning", "web1")):
            (alert,) = await site.call("GET", "alerts", owner)
            message = dict(site.sent)[owner]
            assert alert["severity"] == severity
            assert "administrator" in alert["who_can_fix"]
            assert alert["who_can_fix"] in message.text
            assert "secret-" not in f"{alert} {message}"
            assert foreign_host not in f"{alert} {message}"


@pytest.mark.exhaustive
@pytest.mark.parametrize("causes", [("", ""), ("missing", "missing"), ("web2", "web1")])
async def test_problems_without_a_root_stay_alerts(causes, problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        problems.append(CAUSE)
        for name, cause in zip(("web1", "web2"), causes, strict=True):
            problems.append(build_consequence("alice", name, caused_by=cause))
        assert len(await site.call("GET", "alerts")) == 3


async def test_consequence_that_awaits_a_retry_is_neither_new_nor_resolved(problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        problems += [CAUSE, build_consequence("alice", "web1")]
        await site.dispatch()
        problems[:] = [build_consequence("alice", "web1", awaits_retry=True)]
        await site.dispatch(minutes=5)
        assert [(receiver, message.over) for receiver, message in site.sent] == [(ADMINISTRATORS, True)]
        problems.clear()
        await site.dispatch(minutes=5)
        assert [(receiver, message.over) for receiver, message in site.sent] == [("alice", True)]


async def test_silence_covers_new_consequences_until_one_is_worse(problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        problems += [CAUSE, build_consequence("alice", "web1")]
        await site.silence("")
        problems.append(build_consequence("bob", "db1"))
        assert await list_notified_receivers(site) == []
        problems[-1] = build_consequence("bob", "db1", outage_at=NOW)
        assert await list_notified_receivers(site) == [ADMINISTRATORS, "alice", "bob"]
        assert "db1" in dict(site.sent)[ADMINISTRATORS].title
        assert await site.call("GET", "silences") == []
        (alert,) = await site.call("GET", "alerts")
        assert alert["silenced_until"] is None


async def test_owner_silences_only_its_own_part_of_a_cause(problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        cause = replace(CAUSE, subject=Subject(visibility=Visibility.EVERYONE))
        problems += [cause, build_consequence("alice", "web1"), build_consequence("bob", "db1")]
        await site.silence("", "alice")
        assert await list_notified_receivers(site) == [ADMINISTRATORS, "bob"]


async def test_later_zone_or_host_of_a_notified_cause_is_sent_only_if_worse(problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        problems += [replace(CAUSE, silence_parts=("a.test",)), build_consequence("alice", "web1")]
        await site.dispatch()
        await site.restart()
        problems[0] = replace(CAUSE, silence_parts=("a.test", "b.test"))
        problems.append(build_consequence("alice", "web2"))
        assert await list_notified_receivers(site) == []
        problems.append(build_consequence("alice", "web3", outage_at=NOW))
        assert await list_notified_receivers(site) == [ADMINISTRATORS, "alice"]


async def test_problems_that_were_sent_apart_escalate_in_one_notification(problems, monkeypatch):
    outage_at = NOW + timedelta(minutes=8)
    async with open_site(monkeypatch) as site:
        problems += [build_consequence("alice", name, caused_by="", outage_at=outage_at) for name in ("web1", "web2")]
        await site.dispatch()
        problems[1] = replace(problems[1], caused_by="web1")
        assert await list_notified_receivers(site) == []
        assert await list_notified_receivers(site) == [ADMINISTRATORS, "alice"]
