"""The upgrade script installs only a newer, unaltered package, and the page Hosts marks outdated agents."""

from __future__ import annotations

import os
import subprocess

import pytest

from acme_manager.agent.cli.upgrade_agent import UpgradeRefused, fetch_upgrade_script
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.common.build import AgentPackageRepository, is_older_version
from acme_manager.common.observability.metrics import create_metrics_registry
from acme_manager.domain.hosts.host_report import AgentHostReport
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.hosts.migrating_host import MigratingHost
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator

OFFERED = "1.10.0"
PACKAGE = f"acme-manager-client_{OFFERED}_amd64.deb"
AGENT_STUB = r"""
case $* in
    -help) echo '  setup  Set up this host' ;;
    --version) echo "acme-manager-client, version $(grep . "${0%/*}/installed" || echo 0.5.0) (branch: main)" ;;
    *) echo "$*" ;;
esac"""


async def create_install_path(api):
    await api.harness.certificates.request(ALICE, certificate_params())
    certificate = {"issuer": "test", "domain": "example.com"}
    response = await api.client.post("/api/v1/enrollments?owner=alice", json=certificate, headers=ADMIN)
    return f"/install/{(await response.get_json())['enrollment_token']}"


async def create_migration_path(api):
    return f"/install/{(await MigratingHost.create(api.client)).code}"


async def run_upgrade(folder, installed, *flags, download="cat", installs=True, create_path=None):
    """Run the server's script on a host whose package manager and curl are stubs. The package contains its version."""
    (folder / "packages").mkdir()
    (folder / "packages" / PACKAGE).write_text(OFFERED)
    (folder / "installed").write_text(installed)
    stubs = {
        "id": "echo 0",
        "dpkg": "echo amd64",
        "dpkg-query": f'[ ! -s {folder}/installed ] || echo "installed $(cat {folder}/installed)"',
        "curl": f'while [ "$1" != -o ]; do shift; done; {download} <{folder}/packages/{PACKAGE} >"$2"',
        "apt-get": f'for file; do :; done; cp "$file" {folder}/installed' if installs else "",
        "acme-manager-client": AGENT_STUB,
    }
    for name, lines in stubs.items():
        (folder / name).write_text(f"#!/bin/sh\n{lines}\n")
        (folder / name).chmod(0o755)
    async with open_api(replaced={"agent_packages": AgentPackageRepository(str(folder / "packages"))}) as api:
        path = await create_path(api) if create_path else "/install/agent/upgrade"
        script = await (await api.client.get(path)).get_data(as_text=True)
    environ = {"PATH": f"{folder}:{os.environ['PATH']}"}
    result = subprocess.run(  # noqa: ASYNC221 nothing else runs
        ["sh", "-s", "--", *flags], input=script, env=environ, capture_output=True, text=True, timeout=60, check=False
    )
    return result.returncode, (result.stderr + result.stdout).splitlines()[-1], (folder / "installed").read_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("installed", "flags", "options", "exit_code", "message"),
    [
        (OFFERED, (), {}, 0, "is up to date"),
        ("1.10.0+4.gabc123", (), {}, 0, "is up to date"),
        ("1.9.0", ("--dry-run",), {}, 0, "would be upgraded from 1.9.0 to 1.10.0"),
        ("1.9.0", ("--dry-run=true",), {}, 0, "would be upgraded from 1.9.0 to 1.10.0"),
        ("1.9.0", ("-dryrun",), {}, 1, "has no flag -dryrun"),
        ("1.9.0", (), {"download": "tr 1 2"}, 1, "does not have the SHA-256 checksum"),
        ("1.9.0", (), {"download": "head -c 3"}, 1, "does not have the SHA-256 checksum"),
        ("1.9.0", (), {"installs": False}, 1, "held or excluded"),
        ("", (), {}, 1, "not installed as a package"),
    ],
)
async def test_skipped_upgrade_reports_the_reason(tmp_path, installed, flags, options, exit_code, message):
    code, output, version = await run_upgrade(tmp_path, installed, *flags, **options)
    assert (code, version) == (exit_code, installed)
    assert message in output


async def test_older_agent_is_upgraded(tmp_path):
    result = await run_upgrade(tmp_path, "1.9.0+12.gabc123")
    assert result == (0, "The agent was upgraded from 1.9.0+12.gabc123 to 1.10.0.", OFFERED)


@pytest.mark.exhaustive
@pytest.mark.parametrize("create_path", [create_install_path, create_migration_path])
@pytest.mark.parametrize(
    ("installed", "flags", "installs", "exit_code", "version", "message"),
    [
        ("0.6.0+9.gabc123", ("--yes",), True, 0, OFFERED, "--client.tls-pinned-key="),
        ("0.7.0", ("--yes",), True, 0, "0.7.0", "--client.tls-pinned-key="),
        ("0.5.0", ("--dry-run",), True, 0, "0.5.0", "would be upgraded"),
        ("0.5.0", (), False, 1, "0.5.0", "has not upgraded the agent"),
        ("", (), True, 1, "", "not installed as a package"),
    ],
)
async def test_install_command_upgrades_only_an_unsupported_agent(
    tmp_path, create_path, installed, flags, installs, exit_code, version, message
):
    code, output, new_version = await run_upgrade(
        tmp_path, installed, *flags, installs=installs, create_path=create_path
    )
    assert (code, new_version) == (exit_code, version)
    assert message in output
    assert ("--migrate" in output) == (create_path is create_migration_path and "--yes" in flags)


async def test_server_sends_no_upgrade_script_without_tls():
    async with open_api() as api:
        response = await api.client.get("/install/agent/upgrade", headers={"Host": "acme.test"})
        script = await response.get_data(as_text=True)
    assert "requires HTTPS" in script
    assert "install_package" not in script


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"manager_url": "https://acme.test/api/v1", "tls_skip_verify": True}, "server is unverified"),
        ({"manager_url": "https://acme.test/api/v1,http://other.test/api/v1"}, "use https:// for other.test"),
    ],
)
async def test_agent_accepts_the_script_only_from_a_verified_server(flags, message):
    runner = AgentRunner.from_flags(AgentFlags(manager_token="token", **flags), {}, create_metrics_registry("client"))
    with pytest.raises(UpgradeRefused, match=message):
        await fetch_upgrade_script(runner)


def test_versions_are_ordered_by_release_and_then_by_commits():
    ordered = ["0.9.0", "0.9.0+3.g999", "0.9.0+20.g111", "0.10.0", "1.0.0"]
    for index, version in enumerate(ordered):
        assert [other for other in ordered if is_older_version(version, other)] == ordered[index + 1 :]
    assert not any(is_older_version(unknown, "1.0.0") for unknown in ("", "dev", "9" * 5000))


@pytest.mark.exhaustive
async def test_hosts_page_marks_outdated_agents_and_shows_the_command(monkeypatch):
    monkeypatch.setattr(AgentPackageRepository, "get_upgrade_version", lambda _self: OFFERED)
    async with open_api() as api:
        for host, version in {"behind": "1.9.0", "current": OFFERED, "ahead": "2.0.0", "unknown": ""}.items():
            api.services.hosts.reports.accept_report("alice", AgentHostReport(host=host, version=version))
        admin = await administrator(api)
        page = await admin.get("hosts")
        (marked,) = (row.text for row in page.id("host-list").all("tr") if "Outdated agent" in row.text)
        assert marked.startswith("behind")
        assert "older than 1.10.0 on 1 host" in page.id("upgrade").text
        assert "can miss an outage" in page.id("upgrade").text
        assert page.id("upgrade").one("pre").text == "curl -fsS http://localhost/install/agent/upgrade | sudo sh"
        matches = (await admin.get("hosts?q=outdated+agent")).id("host-list")
        assert [row.text.split()[0] for row in matches.one("tbody").all("tr")] == ["behind"]
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="nas", version="1.9.0 on behind"))
        assert "older than 1.10.0 on 1 host" in (await admin.get("hosts")).id("upgrade").text
