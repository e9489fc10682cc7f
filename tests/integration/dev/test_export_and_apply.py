"""`export` followed by `apply` reproduces a server, with real storage and a real CA."""

from __future__ import annotations

import json

import httpx
import trio

from tests.integration.dev.server import READY, dev_server
from tests.support.admin_cli import run_cli

TEAM = {"names": ["*.shop.example"], "issuers": ["dev"], "max_certificates": 5, "protected_names": ["pay.shop.example"]}
TOKEN = {"username": "shop", "token_name": "ci", "scope": ["create", "read"], "duration": "9d", "renewable_for": "1y"}
CERTIFICATES = (
    {"issuer": "dev", "domain": "*.shop.example", "san": "b.shop.example, a.shop.example", "labels": "on=1e3,tier=no"},
    {"issuer": "dev", "domain": "bücher.shop.example", "name": "books", "key_type": "EC384", "reuse_key": True},
)


async def run_on(server, *arguments, stdin=""):
    environ = {"ACME_MANAGER_URL": server.variables["URL"], "ACME_MANAGER_API_KEY": server.variables["API_KEY"]}
    result = await run_cli(*arguments, environ=environ, stdin=stdin)
    assert result.exit_code == 0, result
    return result


async def test_export_of_one_server_reproduces_it_on_another(tmp_path):
    async with dev_server(tmp_path / "first") as first, dev_server(tmp_path / "second") as second:
        await first.listen(until=READY)
        await second.listen(until=READY)
        async with httpx.AsyncClient(base_url=f"{first.variables['URL']}/api/v1", trust_env=False, timeout=60) as api:
            admin = {"X-API-Key": first.variables["API_KEY"]}
            (await api.put("/team/shop", json=TEAM, headers=admin)).raise_for_status()
            token = (await api.post("/token", json=TOKEN, headers=admin)).raise_for_status().json()["token"]
            for certificate in CERTIFICATES:
                response = await api.post(
                    "/certificate", json=certificate, headers={"Authorization": f"Bearer {token}"}
                )
                response.raise_for_status()
        exported = (await run_on(first, "export")).stdout
        await run_on(first, "diff", "-f", "-", "--prune", stdin=exported)

        plan = str(tmp_path / "plan.json")
        renamed = exported.replace("name: books", "name: novels\n    moved_from: shop/books")
        await run_on(first, "apply", "-f", "-", "--dry-run", "--out", plan, stdin=renamed)
        assert json.loads(await trio.Path(plan).read_text())["cluster_id"]
        await run_on(first, "apply", "--plan", plan, "--yes")
        await run_on(first, "diff", "-f", "-", "--prune", stdin=renamed)

        applied = await run_on(second, "apply", "-f", "-", "--prune", "--yes", "--json", stdin=exported)

        assert (await run_on(second, "export")).stdout == exported
        await run_on(second, "diff", "-f", "-", "--prune", stdin=exported)
        (secret,) = (change["token"] for change in applied.json()["changes"] if change["name"] == "shop/ci")
        async with httpx.AsyncClient(base_url=f"{second.variables['URL']}/api/v1", trust_env=False, timeout=60) as api:
            books = await api.get("/certificate/books", headers={"Authorization": f"Bearer {secret}"})
        assert "PRIVATE KEY" in books.json()["private_key"]
        await first.stop()
        await second.stop()
