"""Upgrades a host that release 0.5.0 has migrated from certbot, as the manual says, and adds a name with `sync`."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from pathlib import Path

import attrs
import pytest
import trio

from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine
from tests.integration.migration.lab import ZONE, Lab, open_lab, run_on
from tests.integration.migration.site_owner import (
    SYNC,
    UNDO,
    enroll,
    expect_current_certificates,
    expect_nothing_changed,
    find_certificate,
    observe,
    renew_and_wait,
    set_site_names,
    set_up_certbot_site,
    sync_as_script,
)
from tests.integration.site import eventually
from tests.support import closing_check
from tests.support.earlier_releases import extract_release, upgrade_node
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program
from tests.support.source_tree import THIS_CHECKOUT, SourceTree

pytestmark = pytest.mark.starts_first

RELEASE_0_5_0 = "879bad2886429fb78bb7f0f133d389c105eb83b6"
PAGE = THIS_CHECKOUT.folder / "docs/operations/upgrade.md"
SECTION = "## Upgrade an older installation\n"
BLOG, SHOP, OUTLET = (f"{label}.{ZONE}" for label in ("blog", "shop", "outlet"))
AGENT_PROGRAM = "/usr/bin/acme-manager-client"
OLD_AGENT_FOLDER = Path("/usr/lib/acme-manager-client")
OLD_ROUTE_MARK = "# Names: "


async def test_host_that_0_5_0_has_migrated_adds_a_name_after_the_upgrade(tmp_path: Path) -> None:
    for program in ("systemd-nspawn", "certbot", "nginx"):
        find_program(program)
    if reason := why_no_hosts():
        pytest.skip(reason)
    release = extract_release(RELEASE_0_5_0, tmp_path / "release")
    async with open_lab(tmp_path, ["web"], server_command=release.server_command, saves_cpu_time=True) as lab:
        (machine,) = lab.machines.values()
        install_old_agent(machine, release)
        for name in (BLOG, SHOP):
            await set_up_certbot_site(lab, machine, name)
        certbot_configuration = read_nginx_configuration(machine)
        visitor = observe(lab, machine, BLOG, SHOP)
        certbot_serials = visitor.read_serials()

        with visitor.expect_no_failed_handshake():
            await enroll(attrs.evolve(lab, cli_command=release.cli_command), machine)
            expect_current_certificates(lab, machine, BLOG, SHOP)
            assert list_stopped_renewals(machine) == {BLOG, SHOP}
            assert machine.run("nginx -T").count(OLD_ROUTE_MARK) >= 2

            await upgrade_node(lab.server)  # stops the old server first, and converts its storage
            await expect_renewal_test_to_pass(lab, BLOG)  # through the old route and the old relay
            await upgrade_agent(machine)
            await follow_upgrade_steps(lab, machine)

            await add_name(lab, machine)
            with observe(lab, machine, OUTLET).expect_no_failed_handshake():
                await renew_and_wait(lab, machine, [BLOG, SHOP, OUTLET])
                await expect_renewal_test_to_pass(lab, BLOG)
                await expect_renewal_test_to_pass(lab, OUTLET)
                await closing_check.run_now()
                assert [alert for alert in lab.server.read_api("/alerts") if alert["severity"] != "info"] == []
            assert list_stopped_renewals(machine) == {BLOG, SHOP}

            set_site_names(machine, SHOP, SHOP)
            await run_on(machine, UNDO)
            assert find_certificate(lab, SHOP)["names"] == [SHOP]
            await expect_renewal_test_to_pass(lab, BLOG)
            await run_on(machine, f"{UNDO} --all")
        assert read_nginx_configuration(machine) == certbot_configuration
        assert visitor.read_serials() == certbot_serials
        assert not list_stopped_renewals(machine)
        assert lab.server.read_api("/certificates") == []


def install_old_agent(machine: Machine, release: SourceTree) -> None:
    """Make the agent's command, and so its services, run the release. The machine keeps the current agent's link."""
    shutil.copytree(release.folder / "acme_manager", machine.file(OLD_AGENT_FOLDER / "acme_manager"))
    command = shlex.join(release.agent_command).replace(str(release.folder), str(OLD_AGENT_FOLDER))
    program = machine.file(AGENT_PROGRAM)
    program.rename(machine.file(f"{AGENT_PROGRAM}.current"))
    program.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    program.chmod(0o755)


async def upgrade_agent(machine: Machine) -> None:
    """Switch to the agent of this checkout, and restart its services as the package does."""
    script = f"""
mv {AGENT_PROGRAM}.current {AGENT_PROGRAM}
rm -r {OLD_AGENT_FOLDER}
systemctl restart acme-manager-client
systemctl try-restart acme-manager-client-relay.service
"""
    await run_on(machine, script)


def find_documented_command(flag: str) -> str:
    """Return the command with this flag from the checklist for older installations, without `sudo`."""
    section = PAGE.read_text().split(SECTION)[1].partition("\n## ")[0]
    command, *_ = re.findall(rf"`(?:sudo )?(acme-manager[^`]* {flag}\b[^`]*)`", section)
    return command


async def follow_upgrade_steps(lab: Lab, machine: Machine) -> None:
    """Grant the permission for `sync`, and copy certbot's TLS options, about which the new agent warns."""
    grant_permission = find_documented_command("--allow-sync").replace("HOST", machine.name)
    await lab.run_admin_cli(*grant_permission.split()[1:])

    copy_tls_options = find_documented_command("--copy-tls-options")
    await wait_for_alert(lab, copy_tls_options)
    await trio.to_thread.run_sync(machine.run_on_terminal, copy_tls_options, abandon_on_cancel=True)
    assert "/etc/letsencrypt" not in machine.run("nginx -T")

    with expect_nothing_changed(lab, machine):
        assert not (await sync_as_script(machine))["changed"]


async def add_name(lab: Lab, machine: Machine) -> None:
    """Add a name that the old route does not list. Nobody confirms a proposal."""
    certificate_id = find_certificate(lab, SHOP)["id"]
    await lab.publish(machine, OUTLET)
    set_site_names(machine, SHOP, SHOP, OUTLET)
    output = await trio.to_thread.run_sync(machine.run_on_terminal, f"{SYNC} --no-wait", abandon_on_cancel=True)
    assert f"add {OUTLET}" in output, output
    assert find_certificate(lab, OUTLET)["id"] == certificate_id
    expect_current_certificates(lab, machine, BLOG, SHOP, OUTLET)
    assert OLD_ROUTE_MARK not in machine.run("nginx -T")


async def wait_for_alert(lab: Lab, text: str) -> None:
    async def is_raised() -> bool:
        return text in json.dumps(lab.server.read_api("/alerts"))

    await eventually(is_raised, SETTLE_TIMEOUT_SECONDS)


async def expect_renewal_test_to_pass(lab: Lab, name: str) -> None:
    """Test a certificate's renewal until no result is `unknown`. On a busy machine, the relay starts too slowly."""
    certificate_id = find_certificate(lab, name)["id"]

    async def have_all_checks_passed() -> bool:
        result = await lab.run_admin_cli("certificate", "renew", certificate_id, "--dry-run", "--json")
        findings = json.loads(result.stdout)["findings"]
        assert "http-01" in {finding["check"] for finding in findings}
        return all(finding["ok"] for finding in findings)

    await eventually(have_all_checks_passed, SETTLE_TIMEOUT_SECONDS)


def read_nginx_configuration(machine: Machine) -> dict[str, str]:
    """Return the text of nginx's files, without the copies of the TLS options, which an undo keeps."""
    folder = machine.file("/etc/nginx")
    files = (file for file in folder.rglob("*") if not file.is_symlink() and file.is_file())
    return {str(file.relative_to(folder)): file.read_text() for file in files if file.parent.name != "acme-manager"}


def list_stopped_renewals(machine: Machine) -> set[str]:
    """Return the certificates that certbot no longer renews."""
    files = machine.file("/etc/letsencrypt/renewal").glob("*.conf")
    return {file.stem for file in files if "autorenew = False" in file.read_text()}
