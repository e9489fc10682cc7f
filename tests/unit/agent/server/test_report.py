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
from acme_manager.agent.planning import FailedServerQuery, FileState, InstalledFilesState, PlanInput
from acme_manager.agent.server.client import ServerClient, ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.report import HostReportSender, build_host_report, get_reported_host_name
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.domain import host_report as told
from acme_manager.domain.certificate import Certificate

HERE = InstalledFilesState(
    certificate=FileState.PRESENT, key=FileState.PRESENT, chain=FileState.PRESENT, fingerprint="new"
)
GONE = InstalledFilesState(certificate=FileState.MISSING, key=FileState.PRESENT, chain=FileState.MISSING)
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
        "now": 0.0,
    }
    return PlanInput(**{**facts, **changes})


class Server(ServerClient):
    """Takes reports, or does not."""

    def __init__(self, trouble: Exception | None = None) -> None:
        self.taken: list[Mapping[str, Any]] = []
        self.trouble = trouble

    async def send_host_report(self, document: Mapping[str, Any]) -> None:
        self.taken.append(document)
        if self.trouble is not None:
            raise self.trouble


def test_what_is_on_disk_is_told_with_what_its_service_shows() -> None:
    look = TlsProbeResult(ok=False, message="shows\n" + "x" * 600, serial="09")
    found = build_host_report("web1", situation(), {WWW.identity: look}, 1795521602.0)
    told.validate_host_report(found)
    assert (found.host, found.version) == ("web1", __version__)
    (installed,) = found.certificates
    assert installed.served is not None
    assert installed.served.why == "shows?" + "x" * 494
    assert attrs.evolve(installed, served=None) == told.InstalledCertificate(
        issuer="le",
        domain="www.example.com",
        fingerprint="new",
        serial="0a",
        installed_at="2026-11-24T12:00:00Z",
        check="127.0.0.1:443",
        listed=True,
    )
    (pulled,) = build_host_report("web1", situation(), {}, 0.0, pull=True).certificates
    assert not pulled.listed
    assert (installed.served.ok, installed.served.serial, installed.served.at) == (False, "09", "2026-11-24T12:00:02Z")


@pytest.mark.parametrize(
    "server", [{}, FailedServerQuery("away"), {WWW.identity: replace(PRESENT, fingerprint="newer")}]
)
def test_the_serial_of_what_the_server_does_not_have_is_not_guessed(server: Any) -> None:
    (installed,) = build_host_report("web1", situation(server=server, record={}), {}, 0.0).certificates
    assert (installed.domain, installed.fingerprint, installed.serial) == ("www.example.com", "new", "")
    assert (installed.installed_at, installed.served) == ("", None)


def test_what_is_not_there_is_not_told_and_what_was_pulled_is() -> None:
    pulled = replace(PRESENT, domain="b.example.com", name="b")
    found = build_host_report(
        "web1", situation(disk={WWW.identity: GONE, "b": HERE}, server={"b": pulled}, record={}), {}, 0.0
    )
    assert [(one.name, one.domain) for one in found.certificates] == [("b", "b.example.com")]
    told.validate_host_report(found)


def test_no_more_is_told_than_the_server_takes() -> None:
    found = build_host_report("web1", situation(disk={f"n{number:04}": HERE for number in range(1001)}), {}, 0.0)
    told.validate_host_report(found)
    assert len(found.certificates) == 1000


def test_the_host_has_a_name_that_a_report_may_have(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, expected in (("web1.example.com", "web1.example.com"), ("büro 1", "b-ro-1"), ("", "localhost")):
        monkeypatch.setattr("socket.gethostname", lambda name=name: name)
        assert get_reported_host_name() == expected
        told.validate_host_report(told.AgentHostReport(host=get_reported_host_name()))


async def test_a_report_is_sent_when_it_is_new_and_once_an_hour() -> None:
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
    assert server.taken[0] == told.host_report_to_json(report)


@pytest.mark.parametrize(
    ("trouble", "sent", "lines"),
    [
        (ServerUnavailable("away"), 2, 2),
        (ServerRejectedRequest("no such route", 404), 1, 0),  # a server of the Go original
        (ServerRejectedRequest("too many hosts", 400), 1, 1),
    ],
)
async def test_a_report_that_is_not_taken_harms_nothing(trouble: Exception, sent: int, lines: int) -> None:
    server, reporter = Server(trouble), HostReportSender()
    with structlog.testing.capture_logs() as said:
        for now in (0, 60):
            await reporter.send_report_if_due(server, told.AgentHostReport(host="a"), now)
    assert (len(server.taken), len(said)) == (sent, lines)
