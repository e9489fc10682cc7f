"""Orders stay within a real CA's rate limits, and pause after the CA reports a limit."""

from __future__ import annotations

import json
import re
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from tests.support.faults import Answer, fault_proxy
from tests.support.node import AS_ADMINISTRATOR, node
from tests.support.servers.bind import bind
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import pebble

TOO_MANY = json.dumps(
    {
        "type": "urn:ietf:params:acme:error:rateLimited",
        "detail": 'too many certificates (50) already issued for "example.test" in the last 168h0m0s',
        "status": 429,
    }
).encode()


async def test_orders_stay_within_the_limits_of_a_ca(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(tmp_path, {"example.test": "zonesub TXT", "example.org": "zonesub TXT"}))
        bao = await enter(openbao(tmp_path))
        ca = await enter(pebble(tmp_path, dns=dns.at))
        proxy = await enter(fault_proxy(ca.directory.removesuffix("/dir")))
        issuer: dict[str, Any] = {
            "ca_bundle": str(ca.ca_pem),
            "dns_challenge": "rfc2136",
            "ca_dir_url": f"{proxy.url}/dir",
            "limits": {"preset": "none", "new_orders": "20/1h", "certificates_per_set": "1/1h"},
        }
        running = await enter(node(tmp_path, bao=bao, issuers={"ca": issuer}, dns=dns))
        client = await enter(running.client())

        async def order(domain: str, name: str) -> Any:
            return await client.post("/api/v1/certificate", json={"issuer": "ca", "domain": domain, "name": name})

        assert (await order("www.example.test", "one")).status_code == 201
        refused = await order("www.example.test", "two")
        assert (refused.status_code, refused.json()["type"].rpartition("/")[2]) == (503, "issuer-rate-limited")
        assert "1 certificate per hour for this exact set of names" in refused.json()["detail"]
        assert 3500 <= int(refused.headers["Retry-After"]) <= 3600
        assert proxy.count("POST /order-plz") == 1

        proxy.plan(Answer(429, (), TOO_MANY), on="POST /order-plz", times=100)
        limited = await order("b.example.test", "three")  # without Retry-After, the default applies
        assert (limited.status_code, limited.headers["Retry-After"]) == (503, "900")
        proxy.heal()
        proxy.plan(Answer(429, ((b"Retry-After", b"1800"),), TOO_MANY), on="POST /order-plz", times=100)
        limited = await order("b.example.test", "three")  # an estimated pause refuses no order
        assert (limited.status_code, limited.headers["Retry-After"]) == (503, "1800")
        until = limited.json()["detail"].partition(": ")[0]
        assert re.fullmatch(r"rate limited until [\d-]{10} \d\d:\d\d UTC", until)
        order_count = proxy.count("POST /order-plz")
        proxy.heal()
        paused = await order("b.example.test", "four")
        assert paused.json()["detail"].startswith(until)
        assert "the CA asked this server to wait before ordering again (b.example.test)" in paused.json()["detail"]
        assert proxy.count("POST /order-plz") == order_count
        assert (await order("c.example.test", "exempt")).status_code == 201
        assert (await order("www.example.org", "five")).status_code == 201

        (owner_view,) = (await client.get("/api/v1/issuers")).json()
        assert "paused" not in owner_view or not owner_view["paused"]
        assert not any("about" in budget for budget in owner_view["budget"])  # they may be another owner's
        (admin_view,) = (await client.get("/api/v1/issuers", headers=AS_ADMINISTRATOR)).json()
        assert [pause["about"] for pause in admin_view["paused"]] == ["b.example.test", "example.test"]
        assert {None, "www.example.org", "www.example.test"} <= {budget.get("about") for budget in admin_view["budget"]}
        metrics = (await client.get("/metrics", headers=AS_ADMINISTRATOR)).text
        assert 'acme_manager_issuer_budget_remaining{issuer="ca",limit="certificates_per_set"} 0.0' in metrics
