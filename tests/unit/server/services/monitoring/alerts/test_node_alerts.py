"""The problems that only one node can detect, on that node and on the leader."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from acme_manager.domain.alerts.problem import Blockage, Fix, Problem, Symptoms
from acme_manager.domain.alerts.visibility import Subject, Visibility
from acme_manager.server.services.monitoring.alerts import system
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher, scene
from tests.unit.server.services.monitoring.notifications.incident import publish_certificate
from tests.unit.server.services.monitoring.notifications.site import ADMINISTRATORS, open_site

PROBLEM = Problem(key="restart", code="restart")
FAILURE_TITLE = "Alerts about a node may be missing"


@pytest.fixture
def local_problems(monkeypatch) -> list[Problem]:
    found = []
    monkeypatch.setattr(system, "find_local_problems", lambda _context: found)
    return found


async def test_faulty_local_problem_is_reported_and_stops_no_notification(local_problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        local_problems.append(replace(PROBLEM, code="mistyped"))
        publish_certificate(site, "alice", "a.test", -1, "caa")
        await site.dispatch()
        titles = {message.title for receiver, message in site.sent if receiver == ADMINISTRATORS}
        assert titles == {f"{FAILURE_TITLE} (alone)", "Expired: a.test"}


async def test_field_that_other_nodes_would_lose_is_refused(local_problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        for faulty in (
            replace(PROBLEM, needs_person=False),
            replace(PROBLEM, outage_at=NOW),
            replace(PROBLEM, group="all"),
            replace(PROBLEM, blocks=(Blockage(explains=Symptoms()),)),
            replace(PROBLEM, subject=Subject(shared_with=("alice",))),
            replace(PROBLEM, subject=Subject(visibility=Visibility.EVERYONE)),
            replace(PROBLEM, fix=Fix("cluster", read_only_page="dns")),
        ):
            local_problems[:] = [faulty]
            assert [alert["title"] for alert in await site.call("GET", "alerts")] == [FAILURE_TITLE]


async def test_leader_uses_its_own_problem_and_publishes_the_released_form(local_problems, monkeypatch):
    async with open_site(monkeypatch) as site:
        local_problems.append(system.build_dependency_problem("dns route53", "broken"))
        await site.dispatch()
        (problem,) = (await site.api.services.monitoring.alerts.collector.list_all_problems()).problems
        title = "DNS provider route53 can't be used"
        assert problem == replace(local_problems[0], title=f"{title} (alone)")
        (published,) = msgspec.json.decode(site.api.harness.cluster.get("member/alone/troubles"))
        assert (published["key"], published["tone"], published["title"]) == ("dns route53", "warn", title)


async def test_failed_check_on_another_node_resolves_none_of_its_alerts(local_problems):
    async with scene(after=0) as now:
        ring = now.harness.cluster
        ring.others = ["b"]
        node = make_dispatcher(now.harness)
        for problem in (PROBLEM, replace(PROBLEM, code="mistyped")):
            local_problems.append(problem)
            await node.alerts.exchange_node_problems()
            ring.put("member/b/troubles", ring.get("member/alone/troubles"))
            local_problems.clear()
            await now.after(node, hours=1)
        await now.after(node, hours=1)
        assert now.titles()[1:] == [f"{FAILURE_TITLE} (b)"]
