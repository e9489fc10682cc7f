"""Hosts follow a shared certificate through changes on a real server, and keep their file paths."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

from cryptography import x509

from acme_manager.agent.files.formats import key_matches_certificate
from acme_manager.agent.run.runner import OK
from tests.support.admin_cli import run_cli
from tests.support.agent import agent_of
from tests.support.mutual_tls import CLIENT_ISSUER, SERVER_ISSUER, mutual_tls
from tests.support.node import API_KEY, AS_ADMINISTRATOR
from tests.support.request_defaults import with_cli_defaults

OWN = {"issuer": SERVER_ISSUER, "domain": "own.example.test"}


async def test_host_with_both_kinds_of_entry_follows_a_shared_certificate(tmp_path: Path) -> None:
    async with mutual_tls(tmp_path, embedded=True) as site:

        async def run_command(line: str) -> str:
            environ = {"ACME_MANAGER_URL": site.node.url, "ACME_MANAGER_API_KEY": API_KEY}
            result = await run_cli(*shlex.split(line), environ=environ)
            assert result.exit_code == 0, (line, result)
            return result.stdout

        async def install_and_check(name_on_server: str) -> x509.Certificate:
            result = await agent.once()
            assert result.exit_code == OK, result.problems
            assert set((await agent.plan()).values()) == {"keep"}
            (report,) = (await site.api.get("/api/v1/certificate/reports", params={"name": name_on_server})).json()
            assert report["current"]
            pem = (agent.certificates / "shared.crt").read_text()
            assert key_matches_certificate((agent.certificates / "shared.key").read_text(), pem)
            leaf, *chain = x509.load_pem_x509_certificates(pem.encode())
            assert chain
            return leaf

        # The entry's `bundle` has to add the chain.
        request = with_cli_defaults(issuer=SERVER_ISSUER, name="shared", domain="www.example.test", bundle=False)
        (await site.api.post("/api/v1/certificate", json=request)).raise_for_status()
        rights = "--scope create --scope read --scope update --scope delete --domain own.example.test --install shared"
        token = json.loads(await run_command(f"token create --owner alice {rights} --json"))["token"]
        agent = agent_of(tmp_path, site.node.url, token)
        agent.configure(OWN, {"install": "shared", "bundle": True})
        first = await install_and_check("shared")

        await run_command("certificate update alice/shared --add-domain shop.example.test --yes")
        names = (await install_and_check("shared")).extensions.get_extension_for_class(x509.SubjectAlternativeName)
        assert x509.DNSName("shop.example.test") in names.value
        async with site.node.anonymous(**AS_ADMINISTRATOR) as api:
            rename = {"id": "alice/shared", "new_id": "alice/renamed"}
            (await api.post("/api/v1/certificate/rename", json=rename)).raise_for_status()
        await install_and_check("renamed")
        await run_command(
            f"certificate update alice/renamed --new-issuer {CLIENT_ISSUER} --key-type ec384 --yes --allow-in-use"
        )
        last = await install_and_check("renamed")
        assert last.public_key() != first.public_key()

        await run_command("certificate rename alice/renamed --no-name --yes")
        await run_command(f"certificate update www.example.test --issuer {SERVER_ISSUER} --allow-in-use")
        assert (await agent.once()).exit_code == OK
        assert x509.load_pem_x509_certificate((agent.certificates / "shared.crt").read_bytes()) != last
        await run_command("certificate update www.example.test --domain new.example.test --allow-in-use")
        last = await install_and_check("new.example.test")
        await run_command("certificate rename alice/new.example.test renamed --yes")

        shutil.rmtree(agent.certificates)
        assert await install_and_check("renamed") == last

        agent.configure(OWN)
        assert (await agent.once()).exit_code == OK
        assert not list(agent.certificates.glob("*.crt"))
        await run_command("certificate show alice/renamed")
