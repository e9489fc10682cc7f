"""The audit log of a real node in real storage: it survives stops and kills, and verification detects tampering."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.integration.site import Site, eventually, open_site
from tests.support.node import API_KEY, AS_ADMINISTRATOR

CERTIFICATE_REQUEST = {"issuer": "pebble", "domain": "www.example.test"}
SEGMENTS = "certificates/.acme-manager/audit/000000"
DONE = ["certificate.delete", "token.create", "certificate.request", "token.create"]


async def test_audit_log_survives_restarts_and_detects_tampering(tmp_path: Path) -> None:
    async with open_site(tmp_path) as site:
        async with site.node.client() as client:
            assert (await client.post("/api/v1/certificate", json=CERTIFICATE_REQUEST)).status_code == 201
            bearer = await site.node.new_token("bob")
            assert (await client.delete("/api/v1/certificate/pebble/www.example.test")).status_code == 204
        assert await actions(site) == DONE
        (requested,) = (await get_audit(site, "?action=certificate.request"))["entries"]
        assert requested["object"] == "alice/pebble/www.example.test"
        assert requested["actor"].startswith("token ")
        assert (requested["source"], requested["status"]) == ("127.0.0.1", 201)

        await site.node.program.stop()
        segments = [await site.bao.read(f"{SEGMENTS}/{key}") for key in await site.bao.keys(SEGMENTS)]
        assert [entry["action"] for record in segments for entry in (record or {})["entries"]] == DONE[::-1]
        for secret in (API_KEY, bearer, "PRIVATE KEY"):
            assert secret not in f"{segments} {site.node.program.log()}"

        await site.node.start()
        assert await actions(site) == DONE
        await site.bao.seal()
        assert await actions(site) == DONE, "the newest are shown without the store"
        async with site.node.anonymous() as client:
            assert (await client.post("/api/v1/token")).status_code == 401
        assert (await get_audit(site))["entries"][0]["status"] == 401
        site.node.program.kill()
        await site.bao.unseal()
        await site.node.start()

        async def all_stored() -> bool:
            return bool((await get_audit(site, "/verify"))["entries"] == 5)

        await eventually(all_stored)
        verdict = await get_audit(site, "/verify")
        assert (verdict["ok"], verdict["breaks"], verdict["next"]) == (True, [], 0)

        first = await site.bao.read(f"{SEGMENTS}/000000001")
        assert first is not None
        first["entries"][0]["actor"] = "token of-somebody-else"
        await site.bao.write(f"{SEGMENTS}/000000001", first)
        verdict = await get_audit(site, "/verify")
        assert (verdict["ok"], [chain_break["segment"] for chain_break in verdict["breaks"]]) == (False, [2])


async def get_audit(site: Site, path: str = "") -> dict[str, Any]:
    async with site.node.anonymous(**AS_ADMINISTRATOR) as client:
        body: dict[str, Any] = (await client.get(f"/api/v1/audit{path}")).raise_for_status().json()
    return body


async def actions(site: Site) -> list[str]:
    return [entry["action"] for entry in (await get_audit(site))["entries"]]
