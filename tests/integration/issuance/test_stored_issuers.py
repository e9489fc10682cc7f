"""A server without an issuer gets an ACME CA, DNS credentials and the private CA through its API."""

from __future__ import annotations

import base64
import os
import signal
from pathlib import Path

import httpx

from tests.integration.dev.processes import list_process_tree, until_gone
from tests.integration.site import ZONES, names
from tests.support.node import AS_ADMINISTRATOR, dns_environment, node
from tests.support.program import free_port
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import TsigKey
from tests.support.servers.pebble import Pebble, pebble

HMAC = base64.urlsafe_b64encode(b"an EAB key of thirty-three bytes.").decode()


async def save_and_test(admin: httpx.AsyncClient, path: str, settings: dict) -> str:
    """Save an entry, and return the error of its test."""
    response = await admin.put(f"/api/v1{path}", json=settings)
    assert response.is_success, response.text
    return (await admin.post(f"/api/v1{path}/test")).raise_for_status().json()["error"]


async def add_issuers(admin: httpx.AsyncClient, ca: Pebble) -> None:
    issuer = {"ca_dir_url": ca.directory, "kid": "one", "hmac": HMAC}
    error = await save_and_test(admin, "/issuers/public", issuer)
    assert "not trusted" in error
    assert "config.yml" not in error
    issuer["ca_bundle"] = ca.ca_pem.read_text()
    assert await save_and_test(admin, "/issuers/public", issuer) == ""
    for hmac, is_untested in ((HMAC, False), (HMAC.swapcase(), True)):
        saved = (await admin.put("/api/v1/issuers/public", json=issuer | {"hmac": hmac})).json()
        assert ("can't be tested" in saved["warning"]) is is_untested
    assert await save_and_test(admin, "/issuers/private", {"type": "vault-pki", "role": "servers"}) == ""
    assert (await admin.get("/api/v1/issuers/private")).json()["restricted"]


async def add_dns_credentials(admin: httpx.AsyncClient, fields: dict[str, str]) -> None:
    for secret, is_valid in ((TsigKey().secret, False), (fields["RFC2136_TSIG_SECRET"], True)):
        settings = {
            "provider": "rfc2136",
            "zones": ["example.test"],
            "fields": fields | {"RFC2136_TSIG_SECRET": secret},
        }
        error = await save_and_test(admin, "/dns/credentials/zone", settings)
        assert (await admin.get("/api/v1/dns/credentials/zone")).json()["last_test"]["ok"] is is_valid, error


async def read_dns_status(admin: httpx.AsyncClient) -> tuple[str, bool]:
    status = (await admin.get("/api/v1/dns/credentials/zone")).json()["status"]
    return status["source"], status["ok"]


async def check_status_after_rejected_key(admin: httpx.AsyncClient, fields: dict[str, str]) -> None:
    wrong_fields = fields | {"RFC2136_TSIG_SECRET": TsigKey().secret}
    settings = {"provider": "rfc2136", "zones": ["example.test"], "fields": wrong_fields}
    (await admin.put("/api/v1/dns/credentials/zone", json=settings)).raise_for_status()
    await admin.post("/api/v1/certificate?owner=alice", json={"issuer": "public", "domain": "a.b.example.test"})
    assert await read_dns_status(admin) == ("order", False)
    assert "Failed in last order" in (await admin.get("/ui/dns")).text
    assert "dns-credentials-edit?edited=zone" in (await admin.get("/ui/")).text
    await admin.post("/api/v1/dns/credentials/zone/test")
    assert await read_dns_status(admin) == ("test", False)


async def test_empty_server_issues_wildcards_without_a_restart(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(base64.b64encode(bytes(range(32))))
    embedded = {"path": str(tmp_path / "storage"), "secret_file": str(tmp_path / "secret"), "port": free_port()}
    async with bind(tmp_path, ZONES) as dns, pebble(tmp_path, dns=dns.at, eab={"one": HMAC}, chain_length=1) as ca:
        fields = {name: value for name, value in dns_environment(dns).items() if name.startswith("RFC2136_")}
        environ = {name: value for name, value in dns_environment(dns).items() if name not in fields}
        async with (
            node(tmp_path, issuers={}, storage={"embedded": embedded}, environ=environ) as running,
            running.anonymous(**AS_ADMINISTRATOR) as admin,
        ):

            async def order(issuer: str) -> httpx.Response:
                return await admin.post(
                    "/api/v1/certificate?owner=alice", json={"issuer": issuer, "domain": "*.example.test"}
                )

            assert "no issuer yet" in (await order("public")).text
            await add_issuers(admin, ca)
            assert "Add DNS credentials for the zone" in (await order("public")).text
            assert "zones=example.test" in (await admin.get("/ui/")).text
            await add_dns_credentials(admin, fields)
            for issuer in ("public", "private"):
                response = await order(issuer)
                assert response.is_success, response.text
                assert names(response.json()) == {"*.example.test"}
            assert await read_dns_status(admin) == ("order", True)
            await check_status_after_rejected_key(admin, fields)
            for secret in (HMAC, dns.key.secret):
                assert secret not in running.program.log()
            processes = list_process_tree(running.program.pid)
            os.kill(running.program.pid, signal.SIGKILL)
            await until_gone(*processes)
