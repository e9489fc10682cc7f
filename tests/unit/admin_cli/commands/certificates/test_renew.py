"""The dry run and the confirmation of `certificate renew`."""

import click
import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.admin_cli.cli import SHOP, Cli, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access.harness import DOMAIN
from tests.unit.server.services.orders.faulty_ca import STAGING_URL, reconfigure

RENEW = f"certificate renew {DOMAIN}"
LOST_NAME = "api.shop.example"


def report_newer_version(cli: Cli) -> None:
    installed = InstalledCertificate(issuer="test", domain=DOMAIN, fingerprint="f", extra_names=LOST_NAME)
    report = AgentHostReport(host="web9", certificates=(installed,))
    cli.scene.services.hosts.reports.accept_report("shop", report, sender="")


@pytest.mark.exhaustive
async def test_dry_run_changes_nothing():
    async with open_cli() as cli:
        before = cli.scene.snapshot(), len(cli.scene.harness.ca.placed)
        assert "No check failed" in await cli.text(f"{RENEW} --dry-run")
        report = await cli.json(f"{RENEW} --dry-run", SHOP)
        assert {"issuer", "challenge", "caa", "budget", "version"} <= {
            finding["check"] for finding in report["findings"]
        }
        await cli.run(f"{RENEW} --dry-run --allow-in-use", expect=2)
        await cli.run("certificate renew shop/missing --dry-run", expect=1)
        assert (cli.scene.snapshot(), len(cli.scene.harness.ca.placed)) == before


@pytest.mark.exhaustive
async def test_script_needs_allow_in_use_to_drop_a_name():
    async with open_cli() as cli:
        report_newer_version(cli)
        orders = len(cli.scene.harness.ca.placed)
        for option, exit_code in (("--dry-run", 4), ("", 1)):
            output = await cli.text(f"{RENEW} {option}", expect=exit_code)
            assert LOST_NAME in output
            assert "web9" in output
        assert len(cli.scene.harness.ca.placed) == orders
        assert "Renewed" in await cli.text(f"{RENEW} --allow-in-use", SHOP)


@pytest.mark.exhaustive
async def test_advised_option_accepts_another_ca_and_reports_no_removed_names():
    async with open_cli() as cli:
        await cli.run(RENEW)
        reconfigure(cli.scene.harness, "test", ca_dir_url="https://other.test/dir")
        assert "--allow-in-use" in (await cli.text(f"{RENEW} --dry-run", expect=4)).partition("Fix for version")[2]
        orders = len(cli.scene.harness.ca.placed)
        assert "add --allow-in-use" in await cli.text(RENEW, expect=1)
        assert len(cli.scene.harness.ca.placed) == orders
        output = await cli.text(f"{RENEW} --allow-in-use")
        assert "another directory URL" in output
        assert "removed" not in output


@pytest.mark.exhaustive
async def test_advised_command_keeps_the_name():
    async with open_cli() as cli:
        report_newer_version(cli)
        advice = (await cli.text(RENEW, expect=1)).partition("run: acme-manager ")[2].splitlines()[0]
        await cli.run(advice)
        assert LOST_NAME in (await cli.json(RENEW))["san"]


@pytest.mark.exhaustive
async def test_person_is_asked_on_a_terminal(monkeypatch):
    for module in ("local_io.output", "commands.certificates.renew"):
        monkeypatch.setattr(f"acme_manager.admin_cli.{module}.can_prompt", lambda: True)
    answers = [False, True]
    monkeypatch.setattr(click, "confirm", lambda *_, **__: answers.pop(0))
    async with open_cli() as cli:
        await cli.run(RENEW)
        reconfigure(cli.scene.harness, "test", ca_dir_url=STAGING_URL)
        assert "canceled" in await cli.text(RENEW, expect=1)
        assert "staging" in (await cli.json(RENEW))["ca"]
