"""A machine that was cloned with its agent: neither copy deletes a certificate that the other uses."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from cryptography import x509

from acme_manager.agent.run import inspection, records, runner
from acme_manager.agent.run.apply import hooks
from acme_manager.agent.server import client
from tests.integration.site import open_site
from tests.support.agent import agent_of

WWW, STAYS = ({"domain": f"{name}.example.test", "issuer": "pebble"} for name in ("www", "stays"))
OTHER = {**WWW, "san": "staging.example.test"}


async def test_a_certificate_is_revoked_once_neither_the_original_nor_the_clone_uses_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_site(tmp_path) as site:
        agent = agent_of(tmp_path, site.node.url, site.node.token)
        agent.folder.rename(tmp_path / "original")

        async def run_on(host: str, *certificates: dict[str, str]) -> str:
            """Run the agent on the original or the clone, which have identical paths, and return its errors."""
            agent.folder.unlink(missing_ok=True)
            agent.folder.symlink_to(tmp_path / host)
            for module in (hooks, client, runner, records, inspection):
                monkeypatch.setattr(module, "get_reported_host_name", lambda: host)
            agent.configure(*certificates, STAYS, revoke_on_delete=True, revoke_on_update=True)
            return "\n".join((await agent.once()).problems)

        def installed() -> int:
            text = (agent.certificates / "pebble/www.example.test.crt").read_bytes()
            return x509.load_pem_x509_certificate(text).serial_number

        assert await run_on("original", WWW) == ""
        first = installed()
        shutil.copytree(tmp_path / "original", tmp_path / "clone", symlinks=True)

        # One more name on the clone: the original gets that certificate, and the two don't order in turns.
        assert await run_on("clone", OTHER) == ""
        second = installed()
        assert await site.ca.status(first) == "Valid"
        assert (await run_on("original", WWW), installed()) == ("", second)
        assert "clone lists the same certificate, and san on the server now differs" in await run_on("original", WWW)
        assert (await run_on("clone", OTHER), installed()) == ("", second)
        assert await site.ca.status(first) == "Revoked"

        # The clone may not take the name away from the original.
        assert "set 'allow_in_use'" in await run_on("clone", WWW)
        assert installed() == second

        # Removed from the clone, then from the original.
        assert "the host original still lists it" in await run_on("clone")
        assert await run_on("original", OTHER) == ""
        assert await site.ca.status(second) == "Valid"
        assert await run_on("original") == ""
        assert await site.ca.status(second) == "Revoked"
        assert await run_on("clone") == ""
