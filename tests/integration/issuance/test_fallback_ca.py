"""Failover to a fallback CA while the primary is busy, limited by real CAA records, and the preflight check for it.

The fallback's certificates last only seconds here, so that the primary is soon tried again.
"""

from __future__ import annotations

import base64
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import httpx

from tests.integration.site import eventually
from tests.support.faults import FaultProxy, busy, fault_proxy
from tests.support.node import node
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.bind import bind
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import pebble

SHORT = 20  # seconds
RECORDS = {"example.test": ["@ A 127.0.0.1", 'guarded CAA 0 issue "other.test"', 'closed CAA 0 issue ";"']}


async def test_fallback_ca_issues_where_caa_records_allow(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(tmp_path, {"example.test": "zonesub TXT"}, records=RECORDS))
        bao = await enter(openbao(tmp_path))
        cas = [await enter(pebble(tmp_path, dns=dns.at, validity=seconds)) for seconds in (90 * 86400, SHORT)]
        first, second = [await enter(fault_proxy(ca.directory.removesuffix("/dir"))) for ca in cas]
        common = {"ca_bundle": str(cas[0].ca_pem), "dns_challenge": "rfc2136"}
        issuers: dict[str, dict[str, Any]] = {
            "first": {**common, "ca_dir_url": f"{first.url}/dir", "fallback": ["second"]},
            "second": {**common, "ca_dir_url": f"{second.url}/dir"},
        }
        running = await enter(node(tmp_path, bao=bao, issuers=issuers, dns=dns))
        client = await enter(running.client())
        first.plan(busy("3600"), on="POST /order-plz", times=100)

        # So that the certificate is not renewed meanwhile.
        one_day_request = {
            "issuer": "first",
            "domain": "www.example.test",
            "days": 1,
        }
        created = await client.post("/api/v1/certificate", json=one_day_request)
        assert created.status_code == 201, created.text
        assert created.json()["issued_by"] == "second"
        assert (await client.get("/api/v1/certificate/first/www.example.test")).json()["issued_by"] == "second"

        first.heal()
        changed = await client.put("/api/v1/certificate", json=one_day_request | {"key_type": "ec384", "revoke": True})
        assert changed.status_code == 200, changed.text
        assert "issued_by" not in changed.json()
        assert second.count("POST /revoke-cert") == 1

        first.plan(busy("3600"), on="POST /order-plz", times=100)
        await client.post("/api/v1/certificate", json={"issuer": "first", "domain": "goes-back.example.test"})

        guarded = {"issuer": "first", "domain": "guarded.example.test"}
        refused = await client.post("/api/v1/certificate", json=guarded)
        assert refused.status_code == 503
        assert "www.example.test" in ordered(second)
        assert "guarded.example.test" not in ordered(second)

        await check_preflight(client, guarded)

        first.heal()
        changed = await client.put("/api/v1/certificate", json=one_day_request | {"key_type": "ec256"})
        assert changed.status_code == 200, changed.text  # so the primary is known to be available again

        async def has_returned() -> bool:
            stored = (await client.get("/api/v1/certificate/first/goes-back.example.test")).json()
            return "issued_by" not in stored and await cas[0].status(int(stored["serial"], 16)) == "Valid"

        await eventually(has_returned, within=WAIT_TIMEOUT_SECONDS + SHORT)  # without a request


def ordered(ca: FaultProxy) -> set[str]:
    """Return the names that were ordered from a CA."""
    bodies = [json.loads(request.body)["payload"] for request in ca.seen if request.line.startswith("POST /order-plz")]
    orders = [json.loads(base64.urlsafe_b64decode(payload + "==")) for payload in bodies]
    return {identifier["value"] for order in orders for identifier in order["identifiers"]}


async def check_preflight(client: httpx.AsyncClient, guarded: dict[str, str]) -> None:
    """Pebble publishes no CAA identity, so the preflight can't tell whether CAA records allow it."""
    for body in (guarded, {**guarded, "domain": "a.closed.example.test"}):
        answer = await client.post("/api/v1/certificate/check", json=body)
        assert answer.status_code == 200
        findings = {finding["check"]: finding for finding in answer.json()["findings"]}
        assert findings["caa"]["ok"] is None, findings
        assert findings["issuer"]["ok"] is findings["dns-01"]["ok"] is findings["operation"]["ok"] is True
        assert (
            "zone example.test, which the DNS provider hosts (write access was not tested)"
            in findings["dns-01"]["detail"]
        )
