"""`acme-manager` with a real server and its private CA."""

from __future__ import annotations

import shlex

from tests.support.admin_cli import run_cli
from tests.support.mutual_tls import CLIENT_ISSUER, mutual_tls
from tests.support.node import AS_ADMINISTRATOR

SPIFFE_ID = "spiffe://example.com/payments/worker"


async def test_client_certificate_from_request_to_revocation(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    environ = {"ACME_MANAGER_CONFIG_DIR": str(tmp_path / "contexts")}

    async def run(line: str, stdin: str = "") -> str:
        result = await run_cli(*shlex.split(line), environ=environ, stdin=stdin)
        assert result.exit_code == 0, (line, result)
        return result.stdout

    async with mutual_tls(tmp_path, embedded=True) as site:
        await run(f"login {site.node.url}", AS_ADMINISTRATOR["X-API-Key"])
        assert "private CA" in await run("issuer list")
        await run("login", await run(f"token create --owner pay --scope create,read --issuer {CLIENT_ISSUER}"))
        assert f"Issued pay/{CLIENT_ISSUER}/worker" in await run(f"certificate request worker {SPIFFE_ID}")
        shown = await run("certificate show worker")
        assert ("client auth" in shown, SPIFFE_ID in shown) == (True, True)
        assert "worker.key" in await run("certificate download worker")
        assert "revoked the old certificate" in await run("certificate replace-key worker --yes")
        assert "1 of 1" in await run("operation replace --name worker --revoke-old --yes")
        await run("certificate revoke worker --yes")
        assert "Already revoked" in await run(f"issuer revoke {CLIENT_ISSUER} --file worker.crt --yes")
