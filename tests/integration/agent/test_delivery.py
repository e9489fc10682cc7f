"""A deployment is complete once the service presents the certificate, regardless of the command's exit code."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest

from acme_manager.agent.run.runner import INCOMPLETE, OK
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS, free_port
from tests.support.servers.nginx import nginx
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

NAME = "ca/www.example.com"


async def test_ineffective_command_is_retried_until_the_certificate_is_served(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hook_log, deaf, port = tmp_path / "told", tmp_path / "deaf", free_port()
    entry = {"domain": "www.example.com", "issuer": "ca", "check": f"{LOOPBACK}:{port}"}
    host.configure({**entry, "check": ""}, verify=False)
    await host.run()
    files = host.certificates / NAME
    block = f"listen {LOOPBACK}:{port} ssl; ssl_certificate {files}.crt; ssl_certificate_key {files}.key;"
    async with nginx(tmp_path, {"www.example.com": block}):
        command = f"sh -c 'echo x >> {hook_log}; test -e {deaf} || kill -HUP $(cat {tmp_path}/*/pid)'"
        host.configure(entry, verify=False, cmd_enabled=True, post_cmd_run=command)
        host.server.renew_by_itself(NAME)
        deaf.touch()
        monkeypatch.setattr("acme_manager.agent.verification.verifier.RELOAD_WAIT_SECONDS", 0.0)
        tries = []
        for _ in range(8):
            assert (outcome := await host.run()).exit_code == INCOMPLETE
            tries.append(hook_log.read_text().count("x"))
            host.clock.at += timedelta(minutes=4)
        assert tries == [1, 2, 2, 3, 3, 3, 3, 4]
        assert "serves a different certificate" in outcome.problems[0]
        served = host.server.reports[-1]["certificates"][0]["served"]
        assert "its configuration uses the new file" in served["why"]
        assert served["why"].endswith("post_cmd_run is retried after 01:00 UTC")
        deaf.unlink()
        monkeypatch.setattr("acme_manager.agent.verification.verifier.RELOAD_WAIT_SECONDS", WAIT_TIMEOUT_SECONDS)
        assert (await host.run(forced=True)).exit_code == OK
        await host.run()  # a worker of before may still answer
    assert hook_log.read_text().count("x") == 5
    assert host.server.calls == ["create"]


def end(pids: Path) -> None:
    for pid in pids.read_text().split() if pids.exists() else ():
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize("runs", [3, pytest.param(20, marks=pytest.mark.long)])
async def test_leftover_proxy_process_is_detected_and_the_command_is_retried(
    host: Host, tmp_path: Path, runs: int
) -> None:
    """Both processes listen on the port, so a handshake may reach either. A run makes a series of handshakes."""
    port, pids, hook_log = free_port(), tmp_path / "pids", tmp_path / "told"
    (tmp_path / "haproxy.cfg").write_text(
        "defaults\n mode http\n timeout connect 9s\n timeout client 9s\n timeout server 9s\n"
        f"frontend f\n bind {LOOPBACK}:{port} ssl crt {host.certificates}/{NAME}.combined.pem\n"
    )
    start = (
        f"PATH=$PATH:/usr/sbin haproxy -D -f {tmp_path}/haproxy.cfg -p {tmp_path}/pid && cat {tmp_path}/pid >> {pids}"
    )
    entry = {"domain": "www.example.com", "issuer": "ca", "formats": ["combined"], "check": f"{LOOPBACK}:{port}"}
    restart = f"echo x >> {hook_log}; test $(wc -l < {hook_log}) = 3 && kill $(cat {pids}); {start}"
    try:
        host.configure(entry, verify=False, cmd_enabled=True, post_cmd_run=f"sh -c '{restart}'")
        assert (await host.run()).exit_code == OK
        host.server.renew_by_itself(NAME)
        assert INCOMPLETE in [(await host.run()).exit_code for _ in range(runs)]
        assert hook_log.read_text().count("x") == 2
        host.clock.at += timedelta(minutes=4)
        codes = [(await host.run()).exit_code for _ in range(2 * runs)]
        assert (hook_log.read_text().count("x"), codes[-runs:]) == (3, [OK] * runs)
    finally:
        end(pids)
