"""An error or a hang in discovery, verification or reporting never changes the result of a run."""

from __future__ import annotations

import json
import threading

import pytest
import structlog
import trio

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.host.listeners import CertificateFileAccessMonitor
from acme_manager.agent.host.service_config import UnmanagedCertificateScanner
from acme_manager.agent.run import runner as runner_module
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.agent.verification import services, verifier
from tests.unit.agent.fake_server import Server
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

NAME = "ca/www.example.com"
WWW = {"domain": "www.example.com", "issuer": "ca"}


def crash(*_arguments, **_options):
    raise ZeroDivisionError("a bug")


async def hang(*_arguments, **_options):
    await trio.sleep_forever()


async def assert_main_job_succeeds(host: Host, **entry) -> None:
    reloaded = host.folder / "reloaded"
    host.configure(WWW | entry, cmd_enabled=True, post_cmd_run=f"touch {reloaded}")
    result = await host.run()
    assert (result.exit_code, result.problems) == (OK, [])
    assert host.server.stored[NAME].cert in host.text(f"{NAME}.crt")
    assert reloaded.exists()


def failures(host: Host, task: str, reason: str) -> float:
    return host.counted("client_optional_failures_total", task=task, reason=reason)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("target", "replacement", "entry", "reason"),
    [
        ("services.find_tcp_listeners", crash, {}, "error"),
        ("services.LocalServiceProber.probe_services", hang, {}, "timeout"),
        ("verifier.verify_served_certificate", crash, {"check": "127.0.0.1:1"}, "error"),
        ("verifier.verify_served_certificate", hang, {"check": "127.0.0.1:1"}, "timeout"),
    ],
)
async def test_failed_verification_is_reported_as_not_verified(
    host: Host, monkeypatch, capsys, autojump_clock, target, replacement, entry, reason
) -> None:
    monkeypatch.setattr(f"acme_manager.agent.verification.{target}", replacement)
    host.configure(WWW | entry)
    assert (await host.run()).exit_code == OK
    assert failures(host, "verification", reason) == 1
    (reported,) = host.server.reports[-1]["certificates"]
    assert "served" not in reported
    assert reported["unseen"].startswith("verification timed out" if reason == "timeout" else "verification failed")
    assert host.counted("local_certificate_served_unseen", issuer="ca", name="", domain=WWW["domain"]) == 1
    capsys.readouterr()
    assert await AgentSubcommands(runner=host.runner(json=True)).run("status", ()) == OK
    output = capsys.readouterr().out
    assert json.loads(output[output.index("[\n") :])[0]["verification"] == "not_verified"


async def test_blocked_thread_does_not_hold_up_the_run(host: Host, monkeypatch) -> None:
    release = threading.Event()
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: release.wait(60))
    monkeypatch.setattr(verifier, "_HOST_TIMEOUT_SECONDS", 0.05)
    try:
        await assert_main_job_succeeds(host)
    finally:
        release.set()
    assert failures(host, "verification", "timeout") == 1


async def test_failed_discovery_neither_stops_verification_nor_empties_the_inventory(host: Host, monkeypatch) -> None:
    monkeypatch.setattr(UnmanagedCertificateScanner, "scan_config_files", crash)
    with structlog.testing.capture_logs() as logged:
        await assert_main_job_succeeds(host)
    assert (failures(host, "discovery", "error"), failures(host, "verification", "error")) == (1, 0)
    assert [line["err"] for line in logged if line["event"].startswith("discovery failed")] == [
        "ZeroDivisionError: a bug"
    ]
    assert host.server.discovery_report == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("replacement", "reason"), [(crash, "error"), (hang, "timeout")])
async def test_failed_report_does_not_fail_the_run(host: Host, monkeypatch, replacement, reason) -> None:
    monkeypatch.setattr(Server, "send_host_report", replacement)
    if reason == "timeout":
        monkeypatch.setattr(runner_module, "REPORT_TIMEOUT_SECONDS", 0.05)
    await assert_main_job_succeeds(host)
    assert failures(host, "reporting", reason) == 1


async def test_crash_of_the_file_watcher_does_not_end_the_service(host: Host, monkeypatch) -> None:
    monkeypatch.setattr(CertificateFileAccessMonitor, "run", crash)
    await host.runner().verifier.monitor_file_reads(lambda: None)
    assert failures(host, "discovery", "error") == 1


@pytest.mark.exhaustive
async def test_nothing_is_deleted_while_its_users_are_unknown(host: Host, monkeypatch) -> None:
    other = {"domain": "other.test", "issuer": "ca"}
    host.configure(WWW, other)
    await host.run()
    host.configure(other)
    with monkeypatch.context() as broken:
        broken.setattr(services, "find_tcp_listeners", crash)
        result = await host.run()
    assert (result.exit_code, NAME in host.server.stored) == (INCOMPLETE, True)
    assert "a service may still use the certificate" in result.problems[0]
    assert (await host.run()).exit_code == OK
    assert NAME not in host.server.stored
