"""After a restore, the commands that a pull-only agent advises bring back each lost change."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from cryptography import x509

from acme_manager.agent.run.runner import OK
from tests.integration.issuance.recovery import back_up, lose_everything_and_restore
from tests.integration.site import eventually
from tests.support.admin_cli import run_cli
from tests.support.agent import agent_of
from tests.support.mutual_tls import CLIENT_ISSUER, SERVER_ISSUER, mutual_tls
from tests.support.node import API_KEY
from tests.support.request_defaults import with_cli_defaults

LOST_CHANGES = {
    "renewed": ["certificate renew alice/renewed"],
    "names": ["certificate update alice/names --add-domain '*.api.example.test' --remove-domain old.example.test"],
    "revoked": ["certificate update alice/revoked --add-domain late.example.test"],
    "primary": ["certificate update alice/primary --domain new.example.test --key-type ec384"],
    "issuer": [f"certificate update alice/issuer --new-issuer {CLIENT_ISSUER} --allow-in-use"],
    "moved": [f"operation move --name moved --new-issuer {CLIENT_ISSUER} --allow-in-use"],
    "both": [
        f"operation move --name both --new-issuer {CLIENT_ISSUER} --allow-in-use",
        "certificate update alice/both --add-domain api.example.test",
    ],
}


async def test_advised_commands_bring_back_names_key_type_and_issuer(tmp_path: Path) -> None:
    async with mutual_tls(tmp_path, embedded=True) as site:
        token = site.node.token
        agent = agent_of(tmp_path, site.node.url, token)
        agent.configure(verify=False)

        async def run_command(line: str, *, check: bool = True) -> str:
            environ = {"ACME_MANAGER_URL": site.node.url, "ACME_MANAGER_TOKEN": token, "ACME_MANAGER_API_KEY": API_KEY}
            confirmation = [] if line.startswith("certificate renew") else ["--yes"]
            result = await run_cli(*shlex.split(line), *confirmation, environ=environ)
            assert result.exit_code == 0 or not check, (line, result)
            return result.stdout + result.stderr

        async def is_up_to_date() -> bool:
            return (await agent.once("--client.pull-only")).exit_code == OK

        def describe_installed(name: str) -> object:
            leaf = x509.load_pem_x509_certificate((agent.certificates / f"{name}.crt").read_bytes())
            names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            purposes = leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value  # differ between issuers
            return set(names), set(purposes), leaf.public_key().key_size

        for name in LOST_CHANGES:
            request = with_cli_defaults(name=name, domain=f"{name}.example.test", san="old.example.test")
            (await site.api.post("/api/v1/certificate", json={"issuer": SERVER_ISSUER, **request})).raise_for_status()
        await back_up(site)
        for lines in LOST_CHANGES.values():
            for line in lines:
                await run_command(line)
        assert await is_up_to_date()
        before = {name: describe_installed(name) for name in LOST_CHANGES}

        await lose_everything_and_restore(site)
        problems = (await agent.once("--client.pull-only")).problems
        assert len(problems) == len(LOST_CHANGES), problems
        await run_command("cluster review-restore --complete")
        assert "*.api.example.test" in await run_command("certificate renew alice/names --dry-run", check=False)
        for name in ("names", "revoked"):  # against the advice
            (await site.api.post("/api/v1/certificate/renew", json={"name": name})).raise_for_status()
        await run_command(f"issuer revoke {SERVER_ISSUER} --file {agent.certificates / 'revoked.crt'}")
        problems = (await agent.once("--client.pull-only")).problems
        assert describe_installed("names") == before["names"]
        assert describe_installed("revoked") != before.pop("revoked")
        assert any("lacks *.api.example.test" in problem for problem in problems)
        for line in re.findall(r"`acme-manager ([^`]+)`", "\n".join(problems)):
            await run_command(line)
        await eventually(is_up_to_date)
        assert {name: describe_installed(name) for name in before} == before
