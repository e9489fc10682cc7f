"""Preflight checks through the API against a real name server, including the remedies that they suggest."""

from __future__ import annotations

import re
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import httpx

from tests.support.node import node
from tests.support.servers.acme2certifier import acme2certifier
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.openbao import openbao

ZONE = "example.test"
RECORDS = {
    ZONE: [
        '@ CAA 0 issue "ca.test"',
        'other CAA 0 issue "other.test"',
        'account CAA 0 issue "ca.test; accounturi=https://ca.test/acct/1"',
        'method CAA 0 issue "ca.test; validationmethods=http-01"',
        'nobody CAA 0 issue ";"',
        "_acme-challenge.aliased CNAME aliased.auth.test.",
    ]
}
FORBIDDEN = {
    "other": "is for a different CA",
    "account": "is for a different ACME account than this server's (http",
    "method": "does not allow the validation method dns-01",
    "nobody": "allows no CA",
}
ADD = re.compile(r"add the record: (?P<name>\S+)\. CAA (?P<value>.+)")


async def test_preflight_passes_after_its_caa_remedies_are_applied(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        dns = await enter(bind(tmp_path, {ZONE: "zonesub ANY", "auth.test": "zonesub ANY"}, records=RECORDS))
        ca = await enter(acme2certifier(tmp_path, dns=dns.at, caa_identity="ca.test"))
        bao = await enter(openbao(tmp_path))
        issuer = {"ca_dir_url": ca.directory, "dns_challenge": "rfc2136", "contact": "admin@example.test"}
        running = await enter(node(tmp_path, bao=bao, issuers={"ca": issuer}, dns=dns))
        client = await enter(running.client())
        allowed = {"issuer": "ca", "domain": f"www.{ZONE}", "san": f"aliased.{ZONE}"}

        ok, findings = await check(client, allowed)
        assert ok is True, findings
        assert f'CAA 0 issue "ca.test" at {ZONE} allows this CA' in findings["caa"][0]["detail"]
        by_name = {finding["detail"].partition(":")[0]: finding for finding in findings["dns-01"]}
        assert (
            f"belongs in zone {ZONE}, which the DNS provider hosts (write access was not tested)"
            in by_name[f"www.{ZONE}"]["detail"]
        )
        assert "belongs at aliased.auth.test (CNAME), in zone auth.test" in by_name[f"aliased.{ZONE}"]["detail"]

        ok, findings = await check(client, {"issuer": "ca", "domain": "www.elsewhere.test"})
        assert ok is False
        assert findings["dns-01"][0]["ok"] is False
        assert "elsewhere.test does not exist in DNS" in findings["dns-01"][0]["detail"]

        request = {"issuer": "ca", "domain": f"other.{ZONE}", "san": ",".join(f"{label}.{ZONE}" for label in FORBIDDEN)}
        ok, findings = await check(client, request)
        assert ok is False
        assert len(findings["caa"]) == len(FORBIDDEN)
        for finding in findings["caa"]:
            host = finding["detail"].partition(".")[0]
            assert finding["ok"] is False
            assert FORBIDDEN[host] in finding["detail"]
            await apply_remedy(finding["remedy"], dns)
        ok, findings = await check(client, request)
        assert ok is True, findings
        assert dns.key.secret not in str(findings)
        assert await dns.txt(f"_acme-challenge.other.{ZONE}") == set()

        created = await client.post("/api/v1/certificate", json=request)
        assert created.status_code == 201, created.text


async def check(client: httpx.AsyncClient, body: dict[str, str]) -> tuple[bool, dict[str, list[dict[str, Any]]]]:
    """Run a preflight check. Return the overall result, and the findings by kind."""
    answer = await client.post("/api/v1/certificate/check", json=body)
    assert answer.status_code == 200, answer.text
    findings: dict[str, list[dict[str, Any]]] = {}
    for finding in answer.json()["findings"]:
        findings.setdefault(finding["check"], []).append(finding)
    return answer.json()["ok"], findings


async def apply_remedy(remedy: str, dns: DnsServer) -> None:
    """Add exactly the record that a remedy names."""
    record = ADD.fullmatch(remedy)
    assert record is not None, remedy
    await dns.add(ZONE, record["name"], "CAA", record["value"])
