"""Early renewal of an imported certificate, to verify that renewal works."""

from __future__ import annotations

import pytest

from acme_manager.agent.cli.import_command import run_import_command
from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.operations.renewal import ImportedRenewalFailed
from acme_manager.agent.run.runner import OK
from tests.unit.agent.certbot_files import NEW, NOW, certbot
from tests.unit.agent.fake_server import START
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW = {"domain": "example.com", "san": "www.example.com", "issuer": "ca"}


@pytest.fixture
async def moved(host: Host) -> Host:
    """Return a host with a certificate imported from certbot."""
    host.clock.at = NOW
    host.server.ahead = NOW - START
    host.configure(WWW, cmd_enabled=True, post_cmd_run=f"touch {host.folder}/reloaded")
    certbot(host.folder / "letsencrypt")
    assert (await run_import_command(host.runner(), host.folder / "letsencrypt"))[0] == OK
    return host


async def renew(host: Host, *, yes: bool = False) -> int:
    return await AgentSubcommands(runner=host.runner(yes=yes)).renew(["example.com"])


async def test_imported_certificate_is_ordered_installed_and_then_managed_normally(
    moved: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    assert await renew(moved) == OK
    assert "\nca/example.com renewed: expires" in capsys.readouterr().out
    assert moved.text("ca/example.com.crt") == moved.server.stored["ca/example.com"].cert
    assert (moved.folder / "reloaded").exists()
    assert await renew(moved) == OK
    assert moved.server.calls == ["create", "renew"]


async def test_preflight_failure_requires_yes(moved: Host) -> None:
    moved.server.refusing = True
    with pytest.raises(ImportedRenewalFailed, match="preflight check failed: example"):
        await renew(moved)
    assert moved.server.calls == []
    assert await renew(moved, yes=True) == OK


@pytest.mark.parametrize(("fault", "words"), [("failing", "the CA is away"), ("slow", "still issuing")])
async def test_failed_trial_changes_nothing_and_is_not_retried(moved: Host, fault: str, words: str) -> None:
    setattr(moved.server, fault, True)
    with pytest.raises(ImportedRenewalFailed, match=words):
        await renew(moved)
    assert moved.text("ca/example.com.crt") == NEW
    setattr(moved.server, fault, False)
    assert (await moved.run()).exit_code == OK
    assert moved.server.calls == ["create"]
