"""Every command takes `[OWNER/]NAME`, and an installation with one owner never mentions that owner."""

from __future__ import annotations

import re
import shlex

import click
import pytest
from structlog.testing import capture_logs

from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.admin_cli.messages.errors import CliError
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.cli import SHOP, list_commands, list_options, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access import harness
from tests.unit.server.access.harness import DOMAIN, HOST
from tests.unit.server.api.socket_server import open_server

pytestmark = pytest.mark.exhaustive

UNWANTED_WORDS = re.compile(r"owner|\bteam\b|leader|default/|'default'", re.IGNORECASE)
NAME_BY_PLACEHOLDER = {"CERTIFICATE": DOMAIN, "HOST": HOST, "ENDPOINT": f"{DOMAIN}:8443", "TOKEN": "ci"}
REQUIRED_OPTIONS = {
    "certificate automate": "--new-issuer test",
    "certificate forget-copy": "--place NAS",
    "certificate move-key": "--to server",
    "certificate rename": "renamed",
    "certificate update": "--label a=1",
    "endpoint add-certificate": "--no-wait",
    "host update": "--no-allow-sync",
    "token update": "--purpose tests",
}


async def test_every_command_takes_a_name_with_or_without_its_owner(monkeypatch):
    """The first change that a command sends is recorded instead, and must not depend on the form of the name."""
    send = ApiClient.request

    def stop_at_change(client, method, path, **options):
        if method != "GET" and path != "/impact":
            raise CliError(f"sent {method} {path} {options.get('query')} {options.get('body')}")
        return send(client, method, path, **options)

    async with open_cli() as cli:
        await harness.given_endpoint(cli.scene)
        await cli.run("token create shop/ci --scope create,read")
        await cli.run("certificate request shop/gone.shop.example --issuer test")
        await cli.run("certificate delete gone.shop.example --yes")
        monkeypatch.setattr(ApiClient, "request", stop_at_change)
        environ = {"ACME_MANAGER_URL": cli.url, "ACME_MANAGER_API_KEY": "admin"}
        tested = []
        for title, command in list_commands():
            arguments = [item for item in command.params if isinstance(item, click.Argument)]
            name = arguments and NAME_BY_PLACEHOLDER.get(arguments[0].human_readable_name.strip("[]"))
            if not name or title == "approval cancel":  # needs a waiting request
                continue
            if title == "certificate restore":
                name = "gone.shop.example"
            options = REQUIRED_OPTIONS.get(title, "").split()
            if "--yes" in list_options(command):
                options.append("--yes")
            outcomes = set()
            for form in (name, f"shop/{name}"):
                result = await run_cli(*title.split(), form, *options, environ=environ)
                outcomes.add((result.exit_code, result.stderr.partition("Error: ")[2]))
            assert len(outcomes) == 1, (title, outcomes)
            assert result.exit_code == 0 or re.search("Error: sent|not an imported|are turned off", result.stderr), (
                title,
                result,
            )
            tested.append(title)
        assert len(tested) > 25


async def test_id_never_selects_another_certificate_with_that_domain():
    async with open_cli() as cli:
        await cli.run(f"certificate request other.shop.example --name shop/{DOMAIN} --issuer test")
        await cli.run(f"certificate delete shop/{DOMAIN} --yes")
        await cli.run(f"certificate delete shop/{DOMAIN} --yes", expect=1)
        assert (await cli.json(f"certificate show {DOMAIN}"))["id"] == f"shop/test/{DOMAIN}"


async def test_failed_first_order_is_found_by_its_domain():
    async with open_cli() as cli:
        await harness.given_failed_request(cli.scene)
        assert "the CA refuses" in await cli.text("certificate show failed.shop.example", expect=4)


async def test_only_a_terminal_omits_the_column_of_a_chosen_owner(monkeypatch):
    async with open_cli() as cli:
        assert "OWNER" in await cli.text("certificate list", SHOP)
        monkeypatch.setattr("acme_manager.admin_cli.api.session.is_terminal", lambda _stream: True)
        assert "OWNER" not in await cli.text("certificate list", SHOP)


async def test_unclear_owner_changes_nothing():
    async with open_cli() as cli:
        await cli.run("token create second/ci --scope read")
        before = cli.scene.snapshot()
        for line, exit_code in {
            "certificate request a.shop.example --issuer test": 1,
            "certificate request shop.example/www.example.com --issuer test": 1,
            "certificate request a.shop.example --issuer test --owner ''": 2,
            "certificate request shop/a.shop.example --owner second": 2,
            "certificate csr a.shop.example": 1,
            "endpoint add a.shop.example:443": 1,
            "token create ci --scope read": 1,
        }.items():
            await cli.run(line, expect=exit_code)
        assert cli.scene.snapshot() == before


async def test_sole_owner_is_never_needed_or_mentioned(tmp_path):
    with capture_logs():
        async with open_server() as server:
            environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
            transcript = []

            async def run(line, exit_codes=(0, 4)):
                result = await run_cli(*shlex.split(line), environ=environ)
                assert result.exit_code in exit_codes, (line, result)
                transcript.extend(f"{line}: {text}" for text in (result.stdout + result.stderr).splitlines())
                return result.stdout

            await run("get-started")
            assert "Last scheduled backup:" in await run("backup show")
            assert "Issued www.example.com," in await run("certificate request www.example.com --issuer test")
            csr = await run("certificate csr shop.example.com")
            assert await run("certificate csr shop.example.com") == csr
            (tmp_path / "shop.crt").write_bytes(sign_csr(csr) + CA_BUNDLE)
            undo = (await run("certificate delete www.example.com --yes")).partition("run: acme-manager ")[2]
            for line in (
                "certificate list-deleted",
                undo,
                "certificate csr mail --domain mail.example.com",
                "certificate list-csrs",
                "certificate cancel-csr mail --yes",
                "certificate import shop.crt --yes",
                "certificate automate shop.example.com --new-issuer test --yes",
                "certificate show shop.example.com --issuer imported",
                "certificate renew www.example.com",
                "certificate show www.example.com",
                "token create ci --scope read",
                "token show ci",
                "endpoint add 127.0.0.1:1 --server-name www.example.com --certificate www.example.com --agent vm",
                "endpoint show 127.0.0.1:1",
                "certificate revoke www.example.com --dry-run",
                *(f"{group} list" for group in ("certificate", "token", "endpoint", "host", "alert", "audit")),
                *(f"{group} --help" for group in ("certificate", "token", "endpoint", "host")),
                "audit list --history www.example.com --details",
                "operation renew --all --dry-run",
                "token revoke ci --yes",
                "report inventory",
                "search www.example.com",
                "health",
                "status",
            ):
                await run(line)
            await run("certificate show www", [1])
            await run("certificate request www.example.com --issuer test --key-type ec384", [1])
            mentions = [line for line in transcript if UNWANTED_WORDS.search(line)]
            assert not mentions, "\n".join(mentions)

            assert '"default/test/www.example.com"' in await run("certificate list --json")
            await run("token create web/ci --scope read")
            assert "OWNER" in await run("certificate list")
            assert "default/test/www.example.com" in await run("certificate show www.example.com")


async def test_top_level_help_mentions_teams_only_as_their_command():
    assert UNWANTED_WORDS.findall((await run_cli("--help")).stdout) == ["team"]
