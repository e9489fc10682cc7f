"""Verification results in the run result, the metrics and the host report."""

from __future__ import annotations

import shlex
from datetime import timedelta
from typing import Any
from unittest.mock import AsyncMock

import pytest
from cryptography import x509

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.agent.verification import services, verifier
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from tests.unit.agent.harness import Host, host
from tests.unit.agent.verification.scripted_server import context, server
from tests.unit.domain.discovery.samples import make_certificate

__all__ = ["host"]


@pytest.mark.exhaustive
async def test_unverifiable_certificate_is_neither_served_nor_unserved(host: Host) -> None:
    async def verify(greeting: bytes) -> tuple[int, dict[str, Any]]:
        async with server(context(), [(b"", greeting)]) as at:
            host.configure({"domain": "mail.example.com", "issuer": "ca", "check": f"{at}/smtp"})
            code = (await host.run()).exit_code
        return code, host.server.reports[-1]["certificates"][0]

    def metric(name: str) -> float | None:
        labels = {"issuer": "ca", "name": "", "domain": "mail.example.com"}
        return host.registry.get_sample_value(f"acme_manager_local_certificate_{name}", labels)

    for _ in range(2):
        code, reported = await verify(b"no such command\r\n")
        assert (code, metric("served"), metric("served_unseen")) == (INCOMPLETE, 0, 0)
        assert "no such command" in reported["served"]["why"]
        code, reported = await verify(b"421 too many connections\r\n")
        assert (code, metric("served"), metric("served_unseen")) == (OK, None, 1)
        assert "served" not in reported
        assert "421 too many connections" in reported["unseen"]


@pytest.mark.exhaustive
async def test_outdated_service_is_reported_in_every_output(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    place = TcpListener(LocalServiceId(session=7), "dovecot", "127.0.0.1", 993, frozenset())
    served: list[str] = []

    async def fetch_served(*_: object) -> LeafCertificate:
        return LeafCertificate.from_pem_chain(served[-1] + host.text("ca/mail.example.com.ca.crt"))

    def metric() -> float | None:
        labels = {"issuer": "ca", "name": "", "domain": "mail.example.com"}
        return host.registry.get_sample_value("acme_manager_local_certificate_served", labels)

    host.configure({"domain": "mail.example.com", "issuer": "ca"})
    assert (await host.run()).exit_code == OK
    served.append(host.text("ca/mail.example.com.crt"))
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [place])
    monkeypatch.setattr(sampling, "fetch_served_certificate", fetch_served)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    host.server.ahead += timedelta(days=60)
    host.server.renew_by_itself("ca/mail.example.com")
    ran = await host.run()
    assert (ran.exit_code, metric()) == (INCOMPLETE, 0)
    assert "dovecot serves an outdated certificate for mail.example.com" in ran.problems[0]
    assert "reload or restart dovecot" in host.server.reports[-1]["certificates"][0]["served"]["why"]
    served.append(host.text("ca/mail.example.com.crt"))
    assert ((await host.run()).exit_code, metric()) == (OK, 1)


@pytest.mark.exhaustive
async def test_missing_chain_is_reported_until_the_service_sends_it(host: Host) -> None:
    results = []
    for bundle in (False, True):
        host.configure({"domain": "www.example.com", "issuer": "ca", "bundle": bundle})
        await host.run()
        tls = context()
        tls.load_cert_chain(*(host.certificates / f"ca/www.example.com.{extension}" for extension in ("crt", "key")))
        async with server(tls) as at:
            host.configure({"domain": "www.example.com", "issuer": "ca", "bundle": bundle, "check": str(at)})
            ran = await host.run()
            assert host.counted("local_certificate_served", issuer="ca", name="", domain="www.example.com") == bundle
            assert await AgentSubcommands(runner=host.runner()).run("status", ()) == (OK if bundle else INCOMPLETE)
        report = host.server.reports[-1]
        assert (ran.exit_code, report["certificates"][0]["served"]["ok"]) == (OK, True), ran.problems
        results.append(report.get("undone", []))
    assert ["bundle: true" in result for result in results[0]] == [True]
    assert not results[1]


async def test_agent_without_certificates_reports_discoveries_until_disabled(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = TcpListener(LocalServiceId(unit="nginx"), "nginx", "127.0.0.1", 443, frozenset())

    async def fetch_served(*_: object) -> LeafCertificate:
        return LeafCertificate.from_certificate(make_certificate("blog", "blog"))

    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [place])
    monkeypatch.setattr(sampling, "fetch_served_certificate", fetch_served)
    for common, number in (("{look: false}", 0), ("{cmd_enabled: true}", 1)):
        host.write(f"common: {common}\n")
        ran = await host.run()
        assert ran.exit_code == OK, ran.problems
        assert len(host.server.discovery_report.get("found", ())) == number
    assert [discovered["program"] for discovered in host.server.discovery_report["found"]] == ["nginx"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("settings", "verifies", "discovers"),
    [
        ({"look": True}, True, True),
        ({"look": False}, False, False),
        ({"verify": False}, False, True),
        ({"discover": False}, True, False),
        ({"verify": False, "discover": False}, False, False),
        ({"look": False, "verify": True}, True, False),
        ({"look": False, "discover": True}, False, True),
    ],
)
async def test_verification_and_discovery_are_switched_separately(
    host: Host, monkeypatch: pytest.MonkeyPatch, settings: dict[str, bool], verifies: bool, discovers: bool
) -> None:
    dovecot = TcpListener(LocalServiceId(session=7), "dovecot", "127.0.0.1", 993, frozenset())
    nginx = TcpListener(LocalServiceId(session=8), "nginx", "127.0.0.1", 443, frozenset())
    unmanaged = LeafCertificate.from_certificate(make_certificate("blog", "blog"))
    probed_ports = set()

    async def fetch_served(place, *_):
        probed_ports.add(place.port)
        return (
            LeafCertificate.from_pem_chain(
                host.text("ca/mail.example.com.crt") + host.text("ca/mail.example.com.ca.crt")
            )
            if place.port == dovecot.port
            else unmanaged
        )

    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [dovecot, nginx])
    monkeypatch.setattr(sampling, "fetch_served_certificate", fetch_served)
    host.configure({"domain": "mail.example.com", "issuer": "ca"}, **settings)
    result = await host.run()

    assert result.exit_code == OK, result.problems
    report = host.server.reports[-1]
    assert ("served" in report["certificates"][0]) is verifies
    assert bool(report.get("foreign")) is discovers
    assert [discovered["program"] for discovered in host.server.discovery_report.get("found", ())] == (
        ["nginx"] if discovers else []
    )
    assert bool(probed_ports) is (verifies or discovers)


async def test_failed_discovery_without_verification_marks_no_certificate(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        services.LocalServiceProber, "probe_services", AsyncMock(side_effect=OSError("/proc is not mounted"))
    )
    host.configure({"domain": "mail.example.com", "issuer": "ca"}, verify=False)

    assert (await host.run()).exit_code == OK
    assert host.counted("client_optional_failures_total", task="discovery", reason="error") == 1
    assert not host.server.reports[-1]["certificates"][0].get("unseen")
    assert not host.server.discovery_report, "an incomplete list would make the server forget certificates"


async def test_suggested_reload_command_is_quoted_for_any_unit_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")  # no systemctl
    listener = TcpListener(LocalServiceId(unit=r"web@a\x2db"), "web", "127.0.0.1", 443, frozenset())
    remedy = await verifier.get_reload_instruction(listener)
    assert shlex.split(remedy) == ["systemctl", "restart", r"web@a\x2db"]


@pytest.mark.exhaustive
async def test_failed_reload_is_retried(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    place = TcpListener(LocalServiceId(unit="dovecot"), "dovecot", "127.0.0.1", 993, frozenset())
    file, answers = host.certificates / "ca/mail.example.com.crt", ["its configuration has a typo", ""]

    async def fetch_served(*_: object) -> LeafCertificate:
        return LeafCertificate.from_certificate(
            x509.load_pem_x509_certificate(served if answers else file.read_bytes())
        )

    async def reload(*_: object) -> str:
        return answers.pop(0)

    host.configure({"domain": "mail.example.com", "issuer": "ca"}, cmd_enabled=True, reload=True)
    runner = host.runner()
    await runner.plan_and_apply()
    served = file.read_bytes()
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [place])
    monkeypatch.setattr(sampling, "fetch_served_certificate", fetch_served)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    monkeypatch.setattr(verifier, "run_hook_command", reload)
    monkeypatch.setattr(verifier, "get_reload_instruction", AsyncMock(return_value="systemctl reload dovecot"))
    host.server.ahead += timedelta(days=60)
    host.server.renew_by_itself("ca/mail.example.com")
    assert [(await runner.plan_and_apply()).exit_code for _ in range(3)] == [INCOMPLETE, OK, OK]
    assert answers == []
