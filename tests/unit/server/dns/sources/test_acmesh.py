"""Tests the acme.sh plugin on a fake installation that has only the structure of acme.sh."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import ConfigInvalid, DnsFailed
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner, locate_shipped_plugin
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.sources.acmesh import AcmeShProviderSource

MAIN = """
keep() { echo "$1=$2" >>"$ACCOUNT_CONF_PATH"; }
[ -z "$1" ] || { echo "acme.sh was run, not read"; exit 9; }
"""
SCRIPT = """
dns_pretend_add() {
    [ "$PRETEND_TOKEN" = "the token" ] || { echo "no access with '$PRETEND_TOKEN'"; return 1; }
    keep PRETEND_TOKEN "$PRETEND_TOKEN"
    env >"$PRETEND_ZONE.env"
    echo "$1 $2" >>"$PRETEND_ZONE"
}
dns_pretend_rm() { grep -v "^$1 $2$" "$PRETEND_ZONE" >"$PRETEND_ZONE.new"; mv "$PRETEND_ZONE.new" "$PRETEND_ZONE"; }
"""
NAME = "_acme-challenge.example.test"


@pytest.fixture
def environ(tmp_path: Path) -> dict[str, str]:
    home = tmp_path / "installed"
    (home / "dnsapi").mkdir(parents=True)
    (home / "acme.sh").write_text(MAIN)
    (home / "dnsapi" / "dns_pretend.sh").write_text(SCRIPT)
    return {
        "ACMESH_HOME": str(home),
        "ACMESH_PROVIDER": "dns_pretend",
        "ACMESH_VARIABLES": "PRETEND_TOKEN, PRETEND_ZONE",
        "PRETEND_TOKEN": "the token",
        "PRETEND_ZONE": str(tmp_path / "zone"),
        "VAULT_TOKEN": "not for you",
    }


def provider(environ: dict[str, str]) -> PluginDnsProvider:
    source = AcmeShProviderSource(PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock()))
    lookup = DnsLookup(DnsConfig(resolvers=(("127.0.0.1", 9),), timeout=0.1))
    created = source.create_provider("acmesh", environ, lookup)
    assert isinstance(created, PluginDnsProvider)
    return created


@pytest.mark.exhaustive
async def test_script_writes_and_removes_records_without_changing_installation(
    environ: dict[str, str], tmp_path: Path
) -> None:
    before = sorted((tmp_path / "installed").rglob("*"))
    script = provider(environ)
    await script.put_txt(NAME, "one")
    await script.put_txt(NAME, "two")
    await script.remove_txt(NAME, "one")
    assert (tmp_path / "zone").read_text() == f"{NAME} two\n"
    assert sorted((tmp_path / "installed").rglob("*")) == before
    assert "not for you" not in (tmp_path / "zone.env").read_text()


@pytest.mark.exhaustive
async def test_error_quotes_script_output_with_secret_masked(environ: dict[str, str]) -> None:
    with pytest.raises(DnsFailed, match=r"dns_pretend failed with exit code 1: no access with '\*\*\*\*'"):
        await provider({**environ, "PRETEND_TOKEN": "a wrong one"}).put_txt(NAME, "one")


def test_missing_variables_are_reported_before_running(environ: dict[str, str]) -> None:
    with pytest.raises(ConfigInvalid) as caught:
        provider({"ACMESH_PROVIDER": "dns_pretend", "ACMESH_VARIABLES": "PRETEND_TOKEN"})
    assert [error.where for error in caught.value.validation_errors] == ["ACMESH_HOME", "PRETEND_TOKEN"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"ACMESH_HOME": "installed"}, "ACMESH_HOME: 'installed' must be the absolute path"),
        ({"ACMESH_PROVIDER": "../../bin/x"}, "must be the name of a script in dnsapi"),
        ({"ACMESH_PROVIDER": "dns_absent"}, "does not exist"),
        ({"ACMESH_VARIABLES": "PRETEND_TOKEN;reboot"}, "is not a valid variable name"),
        ({"ACMESH_VARIABLES": "ABSENT"}, "ABSENT is not set"),
        ({"PATH": "/nonexistent"}, "acme.sh needs a shell"),
    ],
)
def test_plugin_run_manually_reports_invalid_settings(
    environ: dict[str, str], change: dict[str, str], error: str
) -> None:
    command = [sys.executable, "-I", str(locate_shipped_plugin("acmesh")), "present", f"{NAME}.", "one"]
    env = {"PATH": os.defpath, **environ, **change}
    done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert error in json.loads(done.stdout)["error"]
