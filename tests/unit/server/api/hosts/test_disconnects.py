"""A host whose agent is gone becomes disconnected, but reboots, new leaders and cron agents stay quiet."""

from __future__ import annotations

import pytest
import trio

from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.disconnects import run_detector
from tests.unit.server.api.hosts.event_streams import open_node

CONNECTED = ("ok", False, [])
DISCONNECTED = ("attention", True, [get_runbook_entry("disconnected").format_title("web")])


async def send_report(node):
    certificate = Certificate(owner="alice", issuer="test", domain="a.example", fingerprint="f")
    node.api.harness.state.certificates.put(certificate.key, certificate)
    installed = {"issuer": "test", "domain": "a.example", "fingerprint": "f", "served": {"ok": True}}
    report = {"host": "web", "certificates": [installed]}
    (await node.client.post("/api/v1/certificate/report", json=report, headers=node.api.token())).raise_for_status()


async def connect_for_a_minute(node):
    stream = await node.open_stream(node.api.token(), host="web", certificate="unchanged")
    await trio.sleep(60)
    stream.scope.cancel()


async def read_state_after(node, minutes):
    await trio.sleep(60 * minutes)
    host = (await node.client.get("/api/v1/hosts/alice/web", headers=ADMIN)).json()
    alerts = (await node.client.get("/api/v1/alerts", headers=ADMIN)).json()
    titles = [alert["title"] for alert in alerts if " web " in alert["title"]]
    return host["status"], bool(host["disconnected_at"]), titles


@pytest.mark.exhaustive
async def test_host_is_disconnected_from_minutes_after_its_agent_stops_until_the_agent_is_back(autojump_clock):
    async with open_node() as node, run_detector(node):
        await send_report(node)
        assert await read_state_after(node, minutes=20) == CONNECTED, "an agent that runs from cron"
        for _ in range(2):
            await connect_for_a_minute(node)
            assert await read_state_after(node, minutes=5) == CONNECTED, "a reboot"
        assert await read_state_after(node, minutes=2) == DISCONNECTED
        await connect_for_a_minute(node)
        assert await read_state_after(node, minutes=0) == CONNECTED
        assert await read_state_after(node, minutes=7) == DISCONNECTED
        await send_report(node)
        assert await read_state_after(node, minutes=20) == CONNECTED, "the agent runs from cron again"


@pytest.mark.exhaustive
async def test_new_leader_gives_agents_time_but_ends_no_alert(autojump_clock):
    async with open_node() as node:
        await send_report(node)
        async with run_detector(node):
            await connect_for_a_minute(node)
        await trio.sleep(1200)
        async with run_detector(node):
            assert await read_state_after(node, minutes=5) == CONNECTED
            assert await read_state_after(node, minutes=1) == DISCONNECTED
        async with run_detector(node):
            assert await read_state_after(node, minutes=1) == DISCONNECTED


async def test_administrator_removes_any_host_and_its_owner_a_disconnected_host(autojump_clock):
    async with open_node() as node, run_detector(node):

        async def remove(headers):
            return (await node.client.delete("/api/v1/hosts/alice/web", headers=headers)).status_code

        await send_report(node)
        assert [await remove(node.api.token()), await remove(ADMIN)] == [400, 204]
        await send_report(node)
        await connect_for_a_minute(node)
        assert await read_state_after(node, minutes=7) == DISCONNECTED
        assert await remove(node.api.token()) == 204
