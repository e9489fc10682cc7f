from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import pytest
import structlog.testing
from msgspec.structs import replace

from acme_manager import __version__
from acme_manager.agent.config.model import AgentConfig, CommonSection, ConfiguredCertificate
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.run.plan.model import FailedServerQuery, FileState, InstalledFilesState, PlanInput
from acme_manager.agent.run.report import HostReportSender, build_host_report
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts import host_report as told
from acme_manager.domain.hosts.report_limits import MAX_REASON_CHARACTERS, MAX_SERVICES, sanitize_report_text
from acme_manager.domain.hosts.report_validation import validate_host_report

HERE = InstalledFilesState(
    certificate=FileState.PRESENT, key=FileState.PRESENT, chain=FileState.PRESENT, fingerprint="new", serial="0a"
)
FILES_MISSING = InstalledFilesState(certificate=FileState.MISSING, key=FileState.PRESENT, chain=FileState.MISSING)
WWW = ConfiguredCertificate(domain="www.example.com", issuer="le", check="127.0.0.1:443")
PRESENT = Certificate(owner="web", issuer="le", domain="www.example.com", fingerprint="new", serial="0a")


def situation(**changes: Any) -> PlanInput:
    facts: dict[str, Any] = {
        "config": AgentConfig(common=CommonSection(certificate_dir=Path("/etc/ssl")), certificates=(WWW,)),
        "server": {WWW.identity: PRESENT},
        "disk": {WWW.identity: HERE},
        "record": {
            WWW.identity: CertificateStateEntry(issuer="le", domain="www.example.com", installed_at=1795521600.0)
        },
        "unix_now": 0.0,
    }
    return PlanInput(**{**facts, **changes})


class Server(ServerClient):
    """A fake client that records host reports, and optionally fails."""

    def __init__(self, error: Exception | None = None) -> None:
        self.taken: list[Mapping[str, Any]] = []
        self.error = error

    async def send_host_report(self, document: Mapping[str, Any]) -> None:
        self.taken.append(document)
        if self.error is not None:
            raise self.error


def test_report_has_installed_and_served_certificates() -> None:
    probe_result = TlsProbeResult(ok=False, message="shows\n" + "x" * 600, serial="09")
    report = build_host_report("web1", situation(), {WWW.identity: probe_result}, 1795521602.0)
    validate_host_report(report)
    assert (report.host, report.version) == ("web1", __version__)
    (installed,) = report.certificates
    assert installed.served is not None
    assert installed.served.why == "shows?" + "x" * 482 + " [truncated]"
    assert attrs.evolve(installed, served=None) == told.InstalledCertificate(
        issuer="le",
        domain="www.example.com",
        fingerprint="new",
        serial="0a",
        installed_at="2026-11-24T12:00:00Z",
        check="127.0.0.1:443",
        listed=True,
    )
    pull_only = replace(situation(), config=situation().config.as_pull_only())
    (pulled,) = build_host_report("web1", pull_only, {}, 0.0).certificates
    assert not pulled.listed
    assert (installed.served.ok, installed.served.serial, installed.served.at) == (False, "09", "2026-11-24T12:00:02Z")


@pytest.mark.parametrize(
    "server", [{}, FailedServerQuery("away"), {WWW.identity: replace(PRESENT, fingerprint="newer", serial="0b")}]
)
def test_installed_serial_is_reported_whatever_the_server_has(server: Any) -> None:
    (installed,) = build_host_report("web1", situation(server=server, record={}), {}, 0.0).certificates
    assert (installed.domain, installed.fingerprint, installed.serial) == ("www.example.com", "new", "0a")
    assert (installed.installed_at, installed.served) == ("", None)


def test_report_omits_missing_and_includes_pulled_certificates() -> None:
    pulled = replace(PRESENT, domain="b.example.com", name="b")
    report = build_host_report(
        "web1", situation(disk={WWW.identity: FILES_MISSING, "b": HERE}, server={"b": pulled}, record={}), {}, 0.0
    )
    assert [(certificate.name, certificate.domain) for certificate in report.certificates] == [("b", "b.example.com")]
    validate_host_report(report)


def test_report_is_truncated_to_the_server_limit() -> None:
    report = build_host_report("web1", situation(disk={f"n{number:04}": HERE for number in range(1001)}), {}, 0.0)
    validate_host_report(report)
    assert len(report.certificates) == 1000


def test_reported_host_name_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, expected in (("web1.example.com", "web1.example.com"), ("büro 1", "b-ro-1"), ("", "localhost")):
        monkeypatch.setattr("socket.gethostname", lambda name=name: name)
        assert get_reported_host_name() == expected
        validate_host_report(told.AgentHostReport(host=get_reported_host_name()))


async def test_report_is_sent_on_change_and_hourly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.agent.run.report.read_machine_id", lambda: "0123456789abcdef")
    server, reporter = Server(), HostReportSender()
    report = told.AgentHostReport(
        host="a",
        certificates=(told.InstalledCertificate(name="b", served=told.ServedCertificateProbe(ok=True, at="1")),),
    )
    later = attrs.evolve(
        report, certificates=(told.InstalledCertificate(name="b", served=told.ServedCertificateProbe(ok=True, at="2")),)
    )
    failed = attrs.evolve(
        report,
        certificates=(told.InstalledCertificate(name="b", served=told.ServedCertificateProbe(ok=False, at="3")),),
    )
    for now, offered, sent in ((0, report, 1), (60, later, 1), (120, failed, 2), (3719, failed, 2), (3720, failed, 3)):
        await reporter.send_report_if_due(server, offered, now)
        assert len(server.taken) == sent
    assert server.taken[0] == told.host_report_to_json(report) | {"machine_id": "0123456789abcdef"}


@pytest.mark.parametrize(
    ("error", "sent", "lines"),
    [
        (ServerUnavailable("away"), 2, 2),
        (ServerRejectedRequest("no such route", 404), 1, 0),  # a server of the Go original
        (ServerRejectedRequest("too many hosts", 400), 1, 1),
    ],
)
async def test_rejected_report_is_harmless(error: Exception, sent: int, lines: int) -> None:
    server, reporter = Server(error), HostReportSender()
    with structlog.testing.capture_logs() as logs:
        for now in (0, 60):
            await reporter.send_report_if_due(server, told.AgentHostReport(host="a"), now)
    assert (len(server.taken), len(logs)) == (sent, lines)


@pytest.mark.exhaustive
async def test_oversized_report_is_sent_without_services() -> None:
    for count, name_length, has_services in ((1, 250, True), (110, 250, False), (1000, 1, False)):
        services = [told.ReportedService(name="x" * name_length)] * MAX_SERVICES
        installed = told.InstalledCertificate(name="b").with_services(services)
        server = Server()
        report = told.AgentHostReport(host="a", certificates=(installed,) * count)
        await HostReportSender().send_report_if_due(server, report, 0)
        assert ["services" in entry for entry in server.taken[0]["certificates"]] == [has_services] * count


def test_long_reason_is_not_cut_within_a_command() -> None:
    reason = "x" * (MAX_REASON_CHARACTERS - 30)
    assert sanitize_report_text(f"{reason}; run: acme-manager-client delete www") == f"{reason} [truncated]"
    assert len(sanitize_report_text(f"Failed. {reason * 2}")) == MAX_REASON_CHARACTERS
