"""The limit on how often an owner may order the same certificate, across node restarts."""

from __future__ import annotations

from pathlib import Path

from tests.integration.site import open_site

CERTIFICATE_REQUEST = {"issuer": "pebble", "domain": "www.example.test"}


async def test_rate_limit_survives_restart_of_all_nodes(tmp_path: Path) -> None:
    limits = {"rate_limit_enabled": True, "rate_limit_max_requests": 1, "rate_limit_window": "1h"}
    async with open_site(tmp_path, common=limits) as site, site.node.client() as client:
        assert (await client.post("/api/v1/certificate", json=CERTIFICATE_REQUEST)).status_code == 201
        assert (await client.post("/api/v1/certificate/renew", json=CERTIFICATE_REQUEST)).status_code == 429
        await site.node.program.stop()
        await site.node.start()
        refused = await client.post("/api/v1/certificate/renew", json=CERTIFICATE_REQUEST)
        assert (refused.status_code, refused.json()["type"]) == (429, "/problems/rate-limited")
