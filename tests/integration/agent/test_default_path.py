"""A certificate with the CLI's defaults reaches an SSH server by the printed command, and stays healthy."""

from __future__ import annotations

import os
import ssl
import sys
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
import trio
from cryptography import x509

from acme_manager.domain.certificates.keys import compute_public_key_pin, extract_leaf_public_key
from tests.integration.agent.remote_targets import open_ssh_host
from tests.integration.agent.web_host import CLIENT, IMPORTS, TLS, WebHost
from tests.integration.site import case, open_site
from tests.support.admin_cli import CliResult, run_cli
from tests.support.node import API_KEY, COMMAND
from tests.support.preloaded_script import preloaded
from tests.support.program import Program, new_folder
from tests.support.servers.sshd import sshd

DOMAIN = "www.example.test"
PAST_DEPLOYMENT_GRACE_PERIOD = timedelta(hours=2)
PAST_EVERY_GRACE_PERIOD = timedelta(days=8)  # also past the ages at which a report is unverified and a host is offline
CLOCK_ALERT = "This node's clock differs from other clocks"  # storage and the CA keep the real time
SHIFT_CLOCK = """
import datetime, os, time
from acme_manager.common.util.clock import SystemClock

read_real_time = time.time
time.time = lambda: read_real_time() + os.stat({file!r}).st_mtime
SystemClock.now = lambda self: datetime.datetime.fromtimestamp(time.time(), datetime.UTC)
"""
"""Moves a program's clock ahead by a file's modification time, which the test can change atomically."""
RUN_SERVER = "import runpy; runpy.run_module('acme_manager', run_name='__main__')"


def with_shifted_clock(server: Program, shift_clock: str) -> Program:
    """Return the same server in a new Python, which runs the code `shift_clock` first."""
    argv = (sys.executable, "-c", shift_clock + RUN_SERVER, *server.argv[len(COMMAND) :])
    return Program(argv=argv, folder=server.folder, env=server.env, niceness=server.niceness)


@pytest.mark.parametrize(
    "clock_offsets",
    [
        pytest.param([PAST_EVERY_GRACE_PERIOD], id="one step"),
        pytest.param([PAST_DEPLOYMENT_GRACE_PERIOD, PAST_EVERY_GRACE_PERIOD], id="two steps", marks=pytest.mark.long),
    ],
)
async def test_default_certificate_is_delivered_renewed_and_healthy_after_every_grace_period(
    tmp_path: Path, clock_offsets: list[timedelta]
) -> None:
    clock_file = tmp_path / "clock-offset"
    clock_file.touch()
    os.utime(clock_file, (0, 0))
    shift_clock = SHIFT_CLOCK.format(file=str(clock_file))

    async def administer(*arguments: str) -> CliResult:
        result = await run_cli(*arguments, environ=environ)
        assert result.exit_code == 0, result
        return result

    async with open_site(tmp_path, sections=TLS) as site, sshd(tmp_path) as login:
        url = httpx.URL(site.node.url)
        server_certificate = await trio.to_thread.run_sync(ssl.get_server_certificate, (url.host, url.port))
        environ = {
            "ACME_MANAGER_URL": site.node.url,
            "ACME_MANAGER_API_KEY": API_KEY,
            "ACME_MANAGER_PINNED_KEY": compute_public_key_pin(extract_leaf_public_key(server_certificate)),
        }
        with preloaded(tmp_path, CLIENT, IMPORTS + shift_clock) as program, open_ssh_host(tmp_path, login) as target:
            host = WebHost(folder=new_folder(tmp_path, "host"), site=None, nginx=None)
            (host.folder / "bin").mkdir()
            (host.folder / "bin/acme-manager-client").symlink_to(program)

            await administer("certificate", "request", DOMAIN, "--owner=alice", "--issuer=pebble")
            command = (await administer("host", "add", DOMAIN, "--target=ssh")).stdout.strip()
            answers = [f"--{name}={value}" for name, value in target.flags.items() if name != "target"]
            installation = await host.enter(command, "--yes", *answers)
            assert installation.returncode == 0, installation.stdout
            first_version = target.read_certificate()

            await administer("certificate", "renew", DOMAIN)
            assert await host.run_agent() == 0
            assert target.read_certificate() != first_version
            served = x509.load_pem_x509_certificate(target.read_certificate().encode())

            for offset in clock_offsets:
                with case(offset):
                    await site.node.program.stop()  # a step fires no timers, so running workers would be overdue
                    os.utime(clock_file, (0, offset.total_seconds()))
                    site.node.program = with_shifted_clock(site.node.program, shift_clock)
                    await site.node.start()
                    assert await host.run_agent() == 0
                    [certificate] = (await administer("certificate", "list", "--json")).json()
                    alerts = (await administer("alert", "list", "--json")).json()
                    alerts = [alert for alert in alerts if alert["title"] != CLOCK_ALERT]
                    assert not alerts, "\n".join(f"{alert['title']}: {alert['detail']}" for alert in alerts)
                    assert certificate["health"]["level"] == "healthy", str(certificate["health"])
                    assert int(certificate["serial"], 16) == served.serial_number
                    destination = (await administer("host", "show", "ssh-127.0.0.1", "--json")).json()
                    assert [deployment["status"] for deployment in destination["deployments"]] == ["current"]
