"""Agentless devices, as seen by users of the server."""

from __future__ import annotations

import re
import sys
from functools import partial
from pathlib import Path
from secrets import token_hex
from typing import Any

import httpx
import trio

from acme_manager.agent.run.runner import INCOMPLETE
from tests.integration.site import Site, case, eventually, open_site
from tests.support.agent import agent_of
from tests.support.cluster import open_cluster
from tests.support.node import API_KEY, AS_ADMINISTRATOR, Node
from tests.support.program import PATH
from tests.support.servers.bmc import bmc
from tests.unit.agent.destinations.devices import device, program_in

WWW: dict[str, Any] = {"domain": "www.example.test", "issuer": "pebble", "destinations": ["fw"]}


async def press(node: Node, action: str) -> None:
    """Log in as the administrator, and press the only such button on the page of hosts."""
    fields = partial(re.findall, r'<input type="hidden" name="(.*?)" value="(.*?)"')
    async with node.anonymous() as browser:
        form = dict(fields((await browser.get("/ui/login")).text))
        await browser.post("/ui/login", data=form | {"secret": API_KEY})
        page = (await browser.get("/ui/hosts")).text
        form = dict(fields(page.partition(f'action="{action}"')[2].partition("</form>")[0]))
        assert (await browser.post(f"/ui/{action}", data=form)).status_code == httpx.codes.SEE_OTHER


async def test_bulk_replacement_and_device_key(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        with case("a bulk replacement is finished when the device serves the new certificate"):
            await check_bulk_replacement(site, tmp_path)
        with case("a management board gets a certificate for a key that never leaves the board"):
            await check_device_key(site, tmp_path)


async def check_bulk_replacement(site: Site, tmp_path: Path) -> None:
    async with device(tmp_path, "fw") as fw, site.node.anonymous(**AS_ADMINISTRATOR) as client:
        agent = agent_of(tmp_path, site.node.url, site.node.token)
        agent.content["destinations"] = [fw.entry(program_in(tmp_path))]
        agent.configure(WWW)
        assert (await agent.once()).problems == []

        async def hosts() -> dict[str, list[str]]:
            reports = (await client.get("/ui/hosts", headers={"Accept": "application/json"})).json()
            return {report["name"]: [each["use"] for each in report["certificates"]] for report in reports}

        async def is_at(**expected: object) -> bool:
            operation = (await client.get("/api/v1/operations/1")).json()
            return {name: operation.get(name) for name in expected} == expected

        assert (await hosts())["fw"] == ["current"]
        begun = await client.post("/api/v1/operations/renew", json={"names": ["www.example.test"]})
        assert begun.status_code == httpx.codes.ACCEPTED, begun.text
        await eventually(partial(is_at, state="running", done=1, unserved=1))
        fw.become("refuses")
        assert "the import was refused" in (await agent.once()).problems[0]
        assert await is_at(state="running", done=1, unserved=1)
        fw.become("well")
        runner = agent.runner()
        assert "next try after" in (await runner.plan_and_apply()).problems[0]
        await press(site.node, "hosts-redeliver")
        assert (await runner.wait_for_server_change("", 0)).redeliver.keys() == {"fw"}
        assert (await runner.plan_and_apply()).problems == []
        assert (await runner.wait_for_server_change("", 0)).redeliver == {}
        await eventually(partial(is_at, state="done", unserved=None))
        assert (await hosts())["fw"] == ["current"]


async def check_device_key(site: Site, tmp_path: Path) -> None:
    token = await site.node.new_token("bob")  # an owner without other certificates
    with bmc(tmp_path, password=token_hex()) as board:
        agent = agent_of(tmp_path, site.node.url, token)
        env = {"REDFISH_URL": f"https://{board.at}", "REDFISH_USER": "acme", "REDFISH_PASSWORD": "wrong"}
        env["PATH"] = f"{Path(sys.executable).parent}:{PATH}"
        entry = {"name": "bmc", "program": "redfish", "env": env}
        agent.content["destinations"] = [entry]
        own = {"domain": "bmc.example.test", "issuer": "pebble", "destinations": ["bmc"], "device_key": True}
        agent.configure(own)
        assert (await agent.plan(), (await agent.once()).exit_code) == (
            {"pebble/bmc.example.test": "create"},
            INCOMPLETE,
        )
        env["REDFISH_PASSWORD"] = board.password
        agent.configure(own)
        assert (await agent.once()).problems == []
        begin, key, *_ = (board.folder / "served.pem").read_text().splitlines()
        assert "PRIVATE KEY" in begin
        for word, is_shown in {"request": True, "deploy": True, key: False, board.password: False}.items():
            assert any(word.encode() in line for line in board.command_lines) is is_shown
        assert "PRIVATE KEY" not in str([path.read_text() for path in agent.folder.rglob("*") if path.is_file()])
        async with site.node.client(token) as client:
            (stored,) = (await client.get("/api/v1/certificate/metadata")).json()
            assert stored["domain"] == "bmc.example.test"
            assert (
                await client.post(
                    "/api/v1/certificate/renew", json={name: stored[name] for name in ("issuer", "domain")}
                )
            ).is_success
        assert (await agent.once()).problems == []


async def test_leader_failure_during_a_deployment_causes_no_duplicate_order(tmp_path: Path) -> None:
    async with open_cluster(tmp_path) as cluster, device(tmp_path, "fw") as fw:
        leader = await cluster.wait_for_leader()
        agent = agent_of(tmp_path, leader.url, leader.token)
        agent.url = ",".join(f"{node.url}/api/v1" for node in (leader, *cluster.others(leader)))
        agent.content["destinations"] = [fw.entry(program_in(tmp_path))]
        agent.configure(WWW)
        fw.become("waits")

        async def deliver() -> None:
            assert (await agent.once()).problems == []

        async def is_under_way() -> bool:
            return fw.runs == ["deploy"]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(deliver)
            await eventually(is_under_way)
            leader.program.kill()
            await cluster.wait_for_leader()
            fw.become("well")
        assert (await agent.once()).problems == []
        assert fw.runs == ["deploy"]
        assert cluster.to_ca.count("POST /order-plz") == 1
