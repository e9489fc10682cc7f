"""Everyday commands say what has happened and what to do next, in the words of a small installation."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from acme_manager.admin_cli.commands.local.context import describe_identity
from tests.support.admin_cli import run_cli
from tests.support.servers.mailbox import SECRET
from tests.unit.admin_cli.cli import open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access import harness
from tests.unit.server.api.socket_server import open_server

pytestmark = pytest.mark.exhaustive

REQUEST = "certificate request default/nas.example.com b.example.com --issuer test"


@pytest.mark.parametrize("is_manual", [True, False])
async def test_removed_name_is_an_outage_only_for_scripts(monkeypatch, is_manual):
    for module in ("api.client", "commands.certificates.download"):
        monkeypatch.setattr(f"acme_manager.admin_cli.{module}.can_prompt", lambda: is_manual, raising=False)
    async with open_cli() as cli:
        await cli.run(REQUEST)
        download = await cli.text("certificate download nas.example.com")
        await cli.scene.services.activity.fetches.flush()
        assert "In use" in await cli.text("certificate delete nas.example.com --dry-run")
        await cli.run("certificate update nas.example.com --remove-domain b.example.com --yes")
        titles = [alert["title"] for alert in await cli.json("alert list") if "removed" in alert["title"]]
        expected = "Names were removed from the certificate nas.example.com, which is in use"
        assert titles == ([] if is_manual else [expected])
        assert ("after each renewal" in download) is is_manual


async def test_install_command_comes_with_its_limits(monkeypatch):
    async with open_cli() as cli:
        result = await cli.run(f"host add {harness.DOMAIN}")
        assert "already have the agent" in result.stderr
        assert "only on the server itself" not in result.stderr
        monkeypatch.setattr(
            "acme_manager.server.http_server.endpoint.get_public_server_url", lambda: "https://localhost:8989"
        )
        assert "only on the server itself" in await cli.text(f"host add {harness.DOMAIN}")


async def test_webhook_gets_a_signing_secret_and_keeps_it(tmp_path: Path):
    (tmp_path / "url").write_text("http://127.0.0.1:1/hook")
    async with open_cli() as cli:
        created = await cli.json("receiver create generated --type webhook --url-file url")
        await cli.run("receiver update generated --url-file url")
        assert "is unchanged" in (await cli.run("receiver update generated")).stdout
        assert "whsec_" not in await cli.text("receiver create piped --type webhook --url-file url", stdin=SECRET)
        secrets = {
            receiver.name: receiver.signing_secret for receiver in cli.scene.services.monitoring.notifier.definitions
        }
        assert (secrets["generated"], secrets["piped"]) == (created["signing_secret"], SECRET)


async def test_missing_certificate_has_a_next_step():
    async with open_cli() as cli:
        await cli.run(f"certificate delete {harness.DOMAIN} --yes")
        await harness.given_failed_request(cli.scene)
        for line, verb in {f"show {harness.DOMAIN}": "restore", "delete failed.shop.example --yes": "dismiss"}.items():
            advice = (await cli.text(f"certificate {line}", expect=1)).partition("run: acme-manager ")[2]
            assert verb in advice
            await cli.run(advice)


async def test_revoked_token_is_explained():
    async with open_cli() as cli:
        token = await cli.json("token create shop/ci --scope read")
        await cli.run("token revoke ci --yes")
        result = await run_cli("whoami", environ={"ACME_MANAGER_URL": cli.url, "ACME_MANAGER_TOKEN": token["token"]})
        assert "was revoked" in result.stderr


async def test_plan_omits_the_default_owner(tmp_path: Path):
    (tmp_path / "a.yml").write_text(
        "version: 1\ncertificates:\n- {owner: default, name: nas, domain: a.example, issuer: test}\n"
    )
    async with open_cli() as cli:
        assert "+ certificate nas" in await cli.text("diff -f a.yml", expect=1)


async def test_search_omits_the_default_owner():
    async with open_cli() as cli:
        await cli.run(REQUEST)
        assert not re.search("'detail': '[^']*default", str(await cli.json("search nas.example.com")))


@pytest.mark.parametrize(
    "command",
    ["", "login", "search", "audit list", "host add", "endpoint add", "receiver update", "dns update"]
    + [f"certificate {verb}" for verb in ("request", "update", "download")]
    + [f"{group} create" for group in ("dns", "receiver", "token", "issuer")],
)
async def test_help_has_owners_and_teams_only_under_their_heading(command):
    text = (await run_cli(*shlex.split(command), "--help")).stdout
    text = re.sub(r"(?s)For larger installations:.*|Microsoft\s+Teams|\|teams\|", "", text)
    assert not re.findall("(?i)owner|team", text)


def test_read_only_key_is_called_a_viewer():
    assert describe_identity({"role": "auditor", "principal": "api_key", "name": "anna"}) == "viewer (anna)"


async def test_ambiguous_endpoints_are_listed_without_the_default_owner():
    async with open_server() as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
        for agent in ("first", "second"):
            await run_cli("endpoint", "add", "127.0.0.1:1", "--agent", agent, environ=environ)
        result = await run_cli("endpoint", "show", "127.0.0.1:1", environ=environ)
        assert "several endpoints match" in result.stderr
        assert "default" not in result.stderr
