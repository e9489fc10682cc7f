"""A replacement drill on real hosts: its measurements, the hosts it misses, and a report confirmed by handshakes."""

from __future__ import annotations

import csv
from contextlib import AsyncExitStack
from pathlib import Path

from tests.integration.site import eventually, open_site
from tests.support import closing_check
from tests.support.agent import agent_of
from tests.support.managed_host import tended_host
from tests.support.node import AS_ADMINISTRATOR

OWNERS = ("alice", "bob", "carol")  # carol's host is switched off


async def test_drill_measures_until_certificates_are_served_and_matches_independent_probes(tmp_path: Path) -> None:
    async with (
        open_site(tmp_path) as site,
        site.node.anonymous(**AS_ADMINISTRATOR) as client,
        AsyncExitStack() as stack,
    ):
        hosts, services = [], []
        for name in OWNERS:
            agent = agent_of(tmp_path, site.node.url, await site.node.new_token(name))
            hosts.append(await stack.enter_async_context(tended_host(agent, f"{name}.example.test")))
            services.append(stack.enter_context(agent.serving("--server.listen-address=")))

        async def lines() -> dict[tuple[str, str], str]:
            text = (await client.get("/ui/readiness-csv")).raise_for_status().text.lstrip("\ufeff")
            return {(metric, value): number for metric, value, number in csv.reader(text.splitlines())}

        async def all_served() -> bool:
            return (await lines())["automation", "served"] == "3"

        await eventually(all_served)
        services[-1].kill()
        closing_check.allow("arriving", about="carol.example.test", reason="the drill has to miss one host")
        before = [await host.serial() for host in hosts]

        body = {"all": True, "share": 100}
        preview = (await client.post("/api/v1/operations/replace", json={**body, "preview": True})).json()
        assert preview["total"] == 3
        drill = (await client.post("/api/v1/operations/replace", json=body)).raise_for_status().json()

        async def two_reached() -> bool:
            operation = (await client.get(f"/api/v1/operations/{drill['id']}")).json()
            return bool(operation["outcome"]["reached"] == 2 and operation["done"] == 3)

        await eventually(two_reached)
        over = (await client.post(f"/api/v1/operations/{drill['id']}/abort")).raise_for_status().json()
        outcome = over["outcome"]
        assert outcome["reached"] == 2
        assert 0 <= outcome["first"] <= outcome["median"] <= outcome["last"] < 300
        ((key, reason),) = ((failure["key"], failure["error"]) for failure in over["failures"])
        assert key == "carol/pebble/carol.example.test"
        assert reason.startswith("owner carol: ")
        assert "has not reported since" in reason

        # An independent count from TLS handshakes and the API's list gives the same result.
        served = [await host.serial() for host in hosts]
        assert [serial == old for serial, old in zip(served, before, strict=True)] == [False, False, True]
        current = set()
        for host in hosts:
            async with site.node.client(host.agent.token) as owner:
                (metadata,) = (await owner.get("/api/v1/certificate/metadata")).raise_for_status().json()
                current.add(metadata["serial"])
        report_lines = await lines()
        assert report_lines["automation", "served"] == str(len(current & set(served))) == "2"
        assert report_lines["key", "ECDSA-256"] == report_lines["certificates", "all"] == "3"
        assert report_lines["audit log", "chain"] == "intact"
